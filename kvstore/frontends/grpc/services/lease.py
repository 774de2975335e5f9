"""The Lease service. Grants and revocations go through the Raft log; keep-alives do not."""

from __future__ import annotations

from functools import lru_cache, partial
from typing import Final

from kvstore.base.result_meter import reserve_for_task
from kvstore.errors import LEASE_NOT_FOUND, USER_EMPTY, EtcdError
from kvstore.frontends.grpc import limits, validation
from kvstore.frontends.grpc.authentication import Authenticator, LoginNotAppliedError
from kvstore.frontends.grpc.call import Call, MethodTable, StreamWriter, UnaryResult, reply_callback
from kvstore.frontends.grpc.delayed_calls import after_alarm, await_handler
from kvstore.frontends.grpc.encoding import serialize
from kvstore.frontends.grpc.interceptors import Interceptors
from kvstore.frontends.grpc.ordered_session import OrderedSession, ResponseSlot
from kvstore.pb import rpc_pb2
from kvstore.store.member.member import CommandKind, Member
from kvstore.store.member.results import encode_renewal
from kvstore.store.member.users import Principal

_SERVICE = "/etcdserverpb.Lease/"
_REQUEST_BYTES: Final = 11
"""Maximum size of a keep-alive request that contains only a lease ID."""
_LISTED_LEASE_BYTES: Final = 64
"""The memory that a lease takes while it is being listed."""


class LeaseService:
    """Implements etcdserverpb.Lease."""

    def __init__(self, member: Member, interceptors: Interceptors) -> None:
        self._member = member
        self._interceptors = interceptors

    def register(self, table: MethodTable) -> None:
        """Registers the service's methods in `table`."""
        interceptors = self._interceptors
        interceptors.unary(table, _SERVICE + "LeaseGrant", after_alarm(self._member, self.grant))
        interceptors.unary(table, _SERVICE + "LeaseRevoke", self.revoke)
        interceptors.unary(table, _SERVICE + "LeaseTimeToLive", self.time_to_live)
        interceptors.unary(table, _SERVICE + "LeaseLeases", self.leases)
        interceptors.session(table, _SERVICE + "LeaseKeepAlive", self.keep_alive)

    def grant(self, call: Call) -> UnaryResult:
        """Grants a lease. A missing ID is chosen before proposing, so that every member applies the
        same one."""
        if self._member.restored.delays_sessions:
            return self._grant_after_restore(call)
        request = validation.parse(rpc_pb2.LeaseGrantRequest, call.payload)
        validation.check_quota(self._member, validation.LEASE_COST_BYTES)
        payload = call.payload
        if not request.ID:
            request.ID = self._member.leases.new_id()
            payload = serialize(request)
        done = reply_callback(call, self._member.header)
        self._member.write(CommandKind.LEASE_GRANT, payload, done, call.principal, peer=call.peer)
        return None

    async def _grant_after_restore(self, call: Call) -> bytes:
        await self._member.restored.wait_for_sessions()
        return await await_handler(after_alarm(self._member, self.grant), call)

    def revoke(self, call: Call) -> None:
        """Removes the lease and every key attached to it."""
        validation.parse(rpc_pb2.LeaseRevokeRequest, call.payload)
        done = reply_callback(call, self._member.header)
        self._member.write(
            CommandKind.LEASE_REVOKE, call.payload, done, call.principal, peer=call.peer
        )

    async def time_to_live(self, call: Call) -> bytes:
        """Returns a lease's remaining TTL, or −1 (not an error) if the lease does not exist."""
        request = validation.parse(rpc_pb2.LeaseTimeToLiveRequest, call.payload)
        message = rpc_pb2.LeaseTimeToLiveResponse
        call.principal = self._interceptors.principal_of(call)
        # The leader's response may be newer than the first user that this member knows of.
        await self._member.users.permit_leases(call.principal, (), writing=False)
        try:
            times = await self._member.leases.times(request.ID, request.keys)
            await self._member.users.permit_keys(call.principal, times.keys)
        except EtcdError as error:
            if error != LEASE_NOT_FOUND:
                raise
            return serialize(
                message(ID=request.ID, TTL=-1), self._member.header(self._member.revision)
            )
        response = message(ID=request.ID, TTL=times.ttl, grantedTTL=times.granted_ttl)
        # Concatenated messages merge. Encoding one large message allocates five times its size.
        batches = (times.keys[at : at + 16] for at in range(0, len(times.keys), 16))
        keys = (serialize(message(keys=each)) for each in batches)
        return b"".join((serialize(response, self._member.header(self._member.revision)), *keys))

    async def leases(self, call: Call) -> bytes:
        """Lists the leases known to this member. The leader sorts them by expiry, soonest first."""
        validation.parse(rpc_pb2.LeaseLeasesRequest, call.payload)
        response = rpc_pb2.LeaseLeasesResponse()
        await reserve_for_task(_LISTED_LEASE_BYTES * len(self._member.machine.leases), call.peer)
        lease_ids = self._member.leases.ids()
        # If any users exist, authentication may have been enabled without this member knowing yet.
        if self._interceptors.authenticator.auth.revision > 1:
            await self._member.users.permit_leases(call.principal, lease_ids, writing=False)
        for lease_id in lease_ids:
            response.leases.add(ID=lease_id)
        return serialize(response, self._member.header(self._member.revision))

    def keep_alive(self, writer: StreamWriter) -> _KeepAliveSession:
        """Opens a keep-alive stream, which returns one response per request, in order."""
        return _KeepAliveSession(self._member, self._interceptors.authenticator, writer)


class _Request:
    """A decoded keep-alive request. Streams that renew the same lease share one."""

    __slots__ = ("_response", "_ttl_s", "lease_id", "payload")

    def __init__(self, payload: bytes | None, lease_id: int) -> None:
        self.payload = payload
        """The encoded request, or None if it is too large to retain."""
        self.lease_id = lease_id
        self._ttl_s = -1
        self._response = b""

    def response(self, ttl_s: int) -> bytes:
        """Returns the encoded response without its header."""
        if ttl_s != self._ttl_s:
            self._ttl_s, self._response = ttl_s, encode_renewal(self.lease_id, ttl_s)
        return self._response


def _decode(payload: bytes) -> _Request:
    lease_id = validation.parse_streamed(rpc_pb2.LeaseKeepAliveRequest, payload).ID
    return _Request(payload if len(payload) <= _REQUEST_BYTES else None, lease_id)


@lru_cache(limits.KEEP_ALIVE_CACHE_ENTRIES)
def _decode_cached(payload: bytes) -> _Request:
    """Like `_decode`, but cached, for clients that open a new stream for each keep-alive."""
    return _decode(payload)


_NO_REQUEST: Final = _Request(None, 0)


class _Renewal(ResponseSlot):
    """A pending lease renewal. It is also the `Caller` of the read that authorizes it."""

    __slots__ = ("_header", "_session", "peer", "principal", "request")

    def __init__(
        self, session: _KeepAliveSession, peer: str, header: bytes, request: _Request
    ) -> None:
        super().__init__()
        self.principal: Principal | None = None
        self.peer = peer
        self._session = session
        self._header = header
        self.request = request

    @property
    def deliverable(self) -> bool:
        return self._session.is_open

    def done(self, ttl_s: int | None, error: EtcdError | None) -> None:
        """Handles the lessor's result."""
        if not self._session.is_open:
            return
        if error is not None and error != LEASE_NOT_FOUND:
            self._session.fail(error)
            return
        # A missing lease is reported as TTL 0, and the stream stays open.
        self.response = self._header + self.request.response(ttl_s or 0)
        self._session.complete(self)

    def unchecked_done(self, ttl_s: int | None, error: EtcdError | None) -> None:
        """Like `done`, for a renewal that was sent while authentication seemed to be disabled."""
        session = self._session
        if error is not None and error == USER_EMPTY and session.is_open:
            session.retry_checked(partial(session.authenticate_and_renew, self))
        else:
            self.done(ttl_s, error)


class _KeepAliveSession(OrderedSession):
    """A LeaseKeepAlive stream."""

    def __init__(self, member: Member, authenticator: Authenticator, writer: StreamWriter) -> None:
        super().__init__(authenticator, writer)
        self._member = member
        self._accounts = member.accounts
        self._request = _NO_REQUEST
        """The current request. Most streams renew a single lease, and so repeat it."""

    def received(self, payload: bytes) -> None:
        request = self._request
        if payload != request.payload:
            decode = _decode_cached if len(payload) <= _REQUEST_BYTES else _decode
            request = self._request = decode(payload)
        member = self._member
        # As in etcd, the header has the revision from before the renewal.
        header = member.header(member.revision)
        authenticator = self._authenticator
        principal: Principal | None = None
        if self._has_token or authenticator.auth.enabled:
            try:
                principal = authenticator.find(self._writer)
            except LoginNotAppliedError:
                self.authenticate_and_renew(self._enqueue(header))
                return
        self._accounts.of(principal).count()
        ttl_s = member.leases.try_renew(request.lease_id)
        if not ttl_s:
            self._renew(self._enqueue(header), principal)
            return
        response = header + request.response(ttl_s)
        if self._queue or not self._writer.offer(response):
            self._queue.append(ResponseSlot(response))
            self._writer.wake()

    def _enqueue(self, header: bytes) -> _Renewal:
        """Reserves the position of the current request's response."""
        renewal = _Renewal(self, self._writer.peer, header, self._request)
        self._queue.append(renewal)
        return renewal

    def _renew(self, renewal: _Renewal, principal: Principal | None) -> None:
        """Renews a lease that needs the leader, a quorum or a permission check."""
        lease_id = renewal.request.lease_id
        if self._authenticator.auth.enabled:
            renewal.principal = principal
            self._member.renewals.renew_if_permitted(lease_id, renewal, renewal.done)
        else:
            self._member.leases.keep_alive(lease_id, renewal.unchecked_done)

    def authenticate_and_renew(self, renewal: _Renewal) -> None:
        """Like `_renew`, but first identifies the caller, for which it may have to catch up."""
        self._start_task(self._renew_after_login(renewal))

    async def _renew_after_login(self, renewal: _Renewal) -> None:
        try:
            principal = await self._authenticator.wait(self._writer, is_renewal=True)
        except EtcdError as error:
            self.fail(error)
        else:
            self._renew(renewal, principal)
