"""The Lease service: grants and revocations are writes, keep-alives are not."""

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
"""A keep-alive that has nothing but the id of its lease is no longer than this."""


class LeaseService:
    """Answers all calls about leases."""

    def __init__(self, node: Node, guard: Guard) -> None:
        self._node = node
        self._guard = guard

    def register(self, table: MethodTable) -> None:
        """Adds the service's methods."""
        guard = self._guard
        guard.unary(table, _SERVICE + "LeaseGrant", after_alarm(self._node, self.grant))
        guard.unary(table, _SERVICE + "LeaseRevoke", self.revoke)
        guard.unary(table, _SERVICE + "LeaseTimeToLive", self.time_to_live)
        guard.unary(table, _SERVICE + "LeaseLeases", self.leases)
        guard.session(table, _SERVICE + "LeaseKeepAlive", self.keep_alive)

    def grant(self, call: Call) -> None:
        """Grants a lease. If the request has no id, it is chosen here, because every member must
        apply the same one."""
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
        """Says how long a lease lives. If it does not exist, the TTL is −1, which is no error."""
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
        """Lists the leases that this member knows. On the leader, those that end soonest come
        first."""
        validation.parse(rpc_pb2.LeaseLeasesRequest, call.payload)
        response = rpc_pb2.LeaseLeasesResponse()
        found = self._node.lease_list()
        await self._permit(call, found)
        for lease_id in found:
            response.leases.add(ID=lease_id)
        return encoded(response, self._node.header(self._node.revision))

    async def _permit(self, call: Call, leases: Sequence[int] = ()) -> None:
        """Raises an error unless the caller may read all keys of these leases.

        If there are users, the cluster is asked: authentication may be on without this member
        knowing it yet.
        """
        if self._guard.identities.auth.revision > 1:
            await self._node.users.permit_leases(call.asker, leases, writing=False)

    def keep_alive(self, outlet: Outlet) -> _KeepAliveSession:
        """Opens a stream. Each request on it gets one response, in the same order."""
        return _KeepAliveSession(self._node, self._guard.identities, outlet)


class _Renewal(Answer):
    """A keep-alive that was asked for."""

    __slots__ = ("_header", "_lease_id", "_session")

    def __init__(self, session: _KeepAliveSession, header: bytes, lease_id: int) -> None:
        super().__init__()
        self._session = session
        self._header = header
        self._lease_id = lease_id

    def done(self, ttl_s: int | None, error: EtcdError | None) -> None:
        """Takes the answer of the lessor."""
        if error is not None and error != LEASE_NOT_FOUND:
            self._session.fail(error)
            return
        # If the lease is gone, the TTL is 0. This is no error, and the stream goes on.
        self.response = self._header + encode_renewal(self._lease_id, ttl_s or 0)
        self._session.answered(self)


class _KeepAliveSession(OrderedSession):
    """One stream of keep-alives."""

    def __init__(self, node: Node, identities: Identities, outlet: Outlet) -> None:
        super().__init__(identities, outlet)
        self._node = node
        # Most streams renew one lease again and again, so the last request and its answer are kept.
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
