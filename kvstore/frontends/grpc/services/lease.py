"""The Lease service. Grants and revocations go through the Raft log; keep-alives do not."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvstore.errors import LEASE_NOT_FOUND, EtcdError
from kvstore.frontends.grpc import validation
from kvstore.frontends.grpc.authentication import Authenticator
from kvstore.frontends.grpc.call import Call, MethodTable, StreamWriter, reply_callback
from kvstore.frontends.grpc.delayed_calls import after_alarm
from kvstore.frontends.grpc.encoding import serialize
from kvstore.frontends.grpc.interceptors import Interceptors
from kvstore.frontends.grpc.ordered_session import OrderedSession, ResponseSlot
from kvstore.pb import rpc_pb2
from kvstore.store.node.node import CommandKind, Node
from kvstore.store.node.results import encode_renewal
from kvstore.store.node.users import Principal

__all__ = ("LeaseService",)

_SERVICE = "/etcdserverpb.Lease/"
_REQUEST_BYTES: Final = 11
"""Maximum size of a keep-alive request that contains only a lease ID."""


class LeaseService:
    """Implements etcdserverpb.Lease."""

    def __init__(self, node: Node, interceptors: Interceptors) -> None:
        self._node = node
        self._interceptors = interceptors

    def register(self, table: MethodTable) -> None:
        """Registers the service's methods in `table`."""
        interceptors = self._interceptors
        interceptors.unary(table, _SERVICE + "LeaseGrant", after_alarm(self._node, self.grant))
        interceptors.unary(table, _SERVICE + "LeaseRevoke", self.revoke)
        interceptors.unary(table, _SERVICE + "LeaseTimeToLive", self.time_to_live)
        interceptors.unary(table, _SERVICE + "LeaseLeases", self.leases)
        interceptors.session(table, _SERVICE + "LeaseKeepAlive", self.keep_alive)

    def grant(self, call: Call) -> None:
        """Grants a lease. A missing ID is chosen before proposing, so that every member applies the
        same one."""
        request = validation.parse(rpc_pb2.LeaseGrantRequest, call.payload)
        validation.check_quota(self._node, validation.LEASE_COST_BYTES)
        payload = call.payload
        if not request.ID:
            request.ID = self._node.new_lease_id()
            payload = serialize(request)
        done = reply_callback(call, self._node.header)
        self._node.write(CommandKind.LEASE_GRANT, payload, done, call.principal)

    def revoke(self, call: Call) -> None:
        """Removes the lease and every key attached to it."""
        validation.parse(rpc_pb2.LeaseRevokeRequest, call.payload)
        done = reply_callback(call, self._node.header)
        self._node.write(CommandKind.LEASE_REVOKE, call.payload, done, call.principal)

    async def time_to_live(self, call: Call) -> bytes:
        """Returns a lease's remaining TTL, or −1 (not an error) if the lease does not exist."""
        request = validation.parse(rpc_pb2.LeaseTimeToLiveRequest, call.payload)
        response = rpc_pb2.LeaseTimeToLiveResponse(ID=request.ID)
        await self._permit(call)
        try:
            times = await self._node.lease_time_to_live(request.ID, request.keys)
            await self._node.users.permit_keys(call.principal, times.keys)
        except EtcdError as error:
            if error != LEASE_NOT_FOUND:
                raise
            response.TTL = -1
        else:
            response.TTL = times.ttl
            response.grantedTTL = times.granted_ttl
            response.keys.extend(times.keys)
        return serialize(response, self._node.header(self._node.revision))

    async def leases(self, call: Call) -> bytes:
        """Lists the leases known to this member. The leader sorts them by expiry, soonest first."""
        validation.parse(rpc_pb2.LeaseLeasesRequest, call.payload)
        response = rpc_pb2.LeaseLeasesResponse()
        lease_ids = self._node.lease_list()
        await self._permit(call, lease_ids)
        for lease_id in lease_ids:
            response.leases.add(ID=lease_id)
        return serialize(response, self._node.header(self._node.revision))

    async def _permit(self, call: Call, leases: Sequence[int] = ()) -> None:
        """Raises unless the caller may read all keys attached to these leases.

        If any users exist, this consults the cluster, because authentication may have been enabled
        without this member knowing yet.
        """
        if self._interceptors.authenticator.auth.revision > 1:
            await self._node.users.permit_leases(call.principal, leases, writing=False)

    def keep_alive(self, writer: StreamWriter) -> _KeepAliveSession:
        """Opens a keep-alive stream, which returns one response per request, in order."""
        return _KeepAliveSession(self._node, self._interceptors.authenticator, writer)


class _Renewal(ResponseSlot):
    """A pending lease renewal."""

    __slots__ = ("_header", "_lease_id", "_session")

    def __init__(self, session: _KeepAliveSession, header: bytes, lease_id: int) -> None:
        super().__init__()
        self._session = session
        self._header = header
        self._lease_id = lease_id

    def done(self, ttl_s: int | None, error: EtcdError | None) -> None:
        """Handles the lessor's result."""
        if error is not None and error != LEASE_NOT_FOUND:
            self._session.fail(error)
            return
        # A missing lease is reported as TTL 0, and the stream stays open.
        self.response = self._header + encode_renewal(self._lease_id, ttl_s or 0)
        self._session.complete(self)


class _KeepAliveSession(OrderedSession):
    """A LeaseKeepAlive stream."""

    def __init__(self, node: Node, authenticator: Authenticator, writer: StreamWriter) -> None:
        super().__init__(authenticator, writer)
        self._node = node
        # Most streams renew a single lease, so the last request and response are cached.
        self._request: bytes | None = None
        self._lease_id = 0
        self._ttl_s = 0
        self._encoded_renewal = b""

    def received(self, payload: bytes) -> None:
        if payload != self._request:
            self._lease_id = validation.parse_streamed(rpc_pb2.LeaseKeepAliveRequest, payload).ID
            self._request = payload if len(payload) <= _REQUEST_BYTES else None
            self._ttl_s = 0
        node, lease_id = self._node, self._lease_id
        # As in etcd, the header has the revision from before the renewal.
        header = node.header(node.revision)
        checked = self._has_token or self._authenticator.auth.enabled
        ttl_s = 0 if checked else node.try_renew(lease_id)
        if ttl_s:
            if ttl_s != self._ttl_s:
                self._ttl_s, self._encoded_renewal = ttl_s, encode_renewal(lease_id, ttl_s)
            response = header + self._encoded_renewal
            if self._queue or not self._writer.offer(response):
                self._queue.append(ResponseSlot(response))
                self._writer.wake()
            return
        renewal = _Renewal(self, header, lease_id)
        self._queue.append(renewal)
        if checked:
            self._renew_if_permitted(renewal, lease_id)
        else:
            node.lease_keep_alive(lease_id, renewal.done)

    def _renew_if_permitted(self, renewal: _Renewal, lease_id: int) -> None:
        node = self._node
        self.authorize(
            lambda principal: self._authorize(principal, lease_id),
            lambda permitted: node.lease_keep_alive(lease_id, renewal.done, permitted),
        )

    async def _authorize(self, principal: Principal | None, lease_id: int) -> None:
        with self._node.renewals.keeping_alive((lease_id,), principal):
            await self._node.users.permit_leases(principal, (lease_id,), writing=True)
