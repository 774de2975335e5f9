"""The Lease service. Grants and revocations go through the Raft log; keep-alives do not."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvstore.doors.grpc import validation
from kvstore.doors.grpc.call import Call, MethodTable, Outlet, replying
from kvstore.doors.grpc.delayed_calls import after_alarm
from kvstore.doors.grpc.encoding import encoded
from kvstore.doors.grpc.guard import Guard
from kvstore.doors.grpc.identities import Identities
from kvstore.doors.grpc.ordered_session import Answer, OrderedSession
from kvstore.errors import LEASE_NOT_FOUND, EtcdError
from kvstore.pb import rpc_pb2
from kvstore.store.node.answers import encode_renewal
from kvstore.store.node.node import CommandKind, Node
from kvstore.store.node.users import Asker

__all__ = ("LeaseService",)

_SERVICE = "/etcdserverpb.Lease/"
_REQUEST_BYTES: Final = 11
"""Maximum size of a keep-alive request that contains only a lease ID."""


class LeaseService:
    """Implements etcdserverpb.Lease."""

    def __init__(self, node: Node, guard: Guard) -> None:
        self._node = node
        self._guard = guard

    def register(self, table: MethodTable) -> None:
        """Registers the service's methods in `table`."""
        guard = self._guard
        guard.unary(table, _SERVICE + "LeaseGrant", after_alarm(self._node, self.grant))
        guard.unary(table, _SERVICE + "LeaseRevoke", self.revoke)
        guard.unary(table, _SERVICE + "LeaseTimeToLive", self.time_to_live)
        guard.unary(table, _SERVICE + "LeaseLeases", self.leases)
        guard.session(table, _SERVICE + "LeaseKeepAlive", self.keep_alive)

    def grant(self, call: Call) -> None:
        """Grants a lease. A missing ID is chosen before proposing, so that every member applies the
        same one."""
        request = validation.parse(rpc_pb2.LeaseGrantRequest, call.payload)
        validation.check_quota(self._node, validation.LEASE_COST_BYTES)
        payload = call.payload
        if not request.ID:
            request.ID = self._node.new_lease_id()
            payload = encoded(request)
        done = replying(call, self._node.header)
        self._node.write(CommandKind.LEASE_GRANT, payload, done, call.asker)

    def revoke(self, call: Call) -> None:
        """Removes the lease and every key attached to it."""
        validation.parse(rpc_pb2.LeaseRevokeRequest, call.payload)
        done = replying(call, self._node.header)
        self._node.write(CommandKind.LEASE_REVOKE, call.payload, done, call.asker)

    async def time_to_live(self, call: Call) -> bytes:
        """Returns a lease's remaining TTL, or −1 (not an error) if the lease does not exist."""
        request = validation.parse(rpc_pb2.LeaseTimeToLiveRequest, call.payload)
        response = rpc_pb2.LeaseTimeToLiveResponse(ID=request.ID)
        await self._permit(call)
        try:
            times = await self._node.lease_time_to_live(request.ID, request.keys)
            await self._node.users.permit_keys(call.asker, times.keys)
        except EtcdError as error:
            if error != LEASE_NOT_FOUND:
                raise
            response.TTL = -1
        else:
            response.TTL = times.ttl
            response.grantedTTL = times.granted_ttl
            response.keys.extend(times.keys)
        return encoded(response, self._node.header(self._node.revision))

    async def leases(self, call: Call) -> bytes:
        """Lists the leases known to this member. The leader sorts them by expiry, soonest first."""
        validation.parse(rpc_pb2.LeaseLeasesRequest, call.payload)
        response = rpc_pb2.LeaseLeasesResponse()
        found = self._node.lease_list()
        await self._permit(call, found)
        for lease_id in found:
            response.leases.add(ID=lease_id)
        return encoded(response, self._node.header(self._node.revision))

    async def _permit(self, call: Call, leases: Sequence[int] = ()) -> None:
        """Raises unless the caller may read all keys attached to these leases.

        If any users exist, this consults the cluster, because authentication may have been enabled
        without this member knowing yet.
        """
        if self._guard.identities.auth.revision > 1:
            await self._node.users.permit_leases(call.asker, leases, writing=False)

    def keep_alive(self, outlet: Outlet) -> _KeepAliveSession:
        """Opens a keep-alive stream, which returns one response per request, in order."""
        return _KeepAliveSession(self._node, self._guard.identities, outlet)


class _Renewal(Answer):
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
        self._session.answered(self)


class _KeepAliveSession(OrderedSession):
    """A LeaseKeepAlive stream."""

    def __init__(self, node: Node, identities: Identities, outlet: Outlet) -> None:
        super().__init__(identities, outlet)
        self._node = node
        # Most streams renew a single lease, so the last request and response are cached.
        self._request: bytes | None = None
        self._lease_id = 0
        self._ttl_s = 0
        self._answer = b""

    def received(self, payload: bytes) -> None:
        if payload != self._request:
            self._lease_id = validation.parse_streamed(rpc_pb2.LeaseKeepAliveRequest, payload).ID
            self._request = payload if len(payload) <= _REQUEST_BYTES else None
            self._ttl_s = 0
        node, lease_id = self._node, self._lease_id
        # As in etcd, the header has the revision from before the renewal.
        header = node.header(node.revision)
        checked = self._named or self._identities.auth.enabled
        ttl_s = 0 if checked else node.renew_at_once(lease_id)
        if ttl_s:
            if ttl_s != self._ttl_s:
                self._ttl_s, self._answer = ttl_s, encode_renewal(lease_id, ttl_s)
            response = header + self._answer
            if self._line or not self._outlet.offer(response):
                self._line.append(Answer(response))
                self._outlet.wake()
            return
        renewal = _Renewal(self, header, lease_id)
        self._line.append(renewal)
        if checked:
            self._renew_if_permitted(renewal, lease_id)
        else:
            node.lease_keep_alive(lease_id, renewal.done)

    def _renew_if_permitted(self, renewal: _Renewal, lease_id: int) -> None:
        node = self._node
        self.enter(
            lambda asker: self._authorize(asker, lease_id),
            lambda permitted: node.lease_keep_alive(lease_id, renewal.done, permitted),
        )

    async def _authorize(self, asker: Asker | None, lease_id: int) -> None:
        with self._node.renewals.keeping_alive((lease_id,), asker):
            await self._node.users.permit_leases(asker, (lease_id,), writing=True)
