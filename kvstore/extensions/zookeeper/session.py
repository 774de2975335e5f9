"""The state machine of one client connection: requests in, responses and events out.

Requests execute in order, one step at a time. A step is a run of consecutive reads on one view, a
run of consecutive writes in one log entry, or a single other request. Pipelined writes are thus
replicated together, but a leader change can neither reorder them nor lose one in the middle.

If the outcome of a step is unknown, the connection closes. Reconnecting gives the session a new
epoch, so an entry of the old connection that is still in flight has no effect afterwards.

A client can log in only after the handshake, and some send requests first. Until the login, any
connection is served as one without permissions. If it resumes a session, it renews nothing until
then, so that a client whose access was revoked loses its session. Because the client believes that
it holds the session, the connection closes before the lease can expire.

A request that exceeds a rate limit gets its turn or its rejection when it arrives, and keeps its
position in the queue. However many are pipelined, the limit therefore delays a ping or a deletion
by no more than one request's wait.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import logging
import math
import secrets
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import count, islice
from typing import Any, Final, Protocol

from kvstore.api.context import ExtensionContext
from kvstore.base.memory import MEMORY
from kvstore.errors import (
    DISK_SPACE_LOW,
    NO_SPACE,
    PERMISSION_DENIED,
    REQUEST_TOO_LARGE,
    USER_EMPTY,
    EtcdError,
    detach,
    is_over_quota,
)
from kvstore.extensions.zookeeper import jute
from kvstore.extensions.zookeeper.flags import ZooKeeperSettings
from kvstore.extensions.zookeeper.identities import SaslError, SaslExchange, digest_id
from kvstore.extensions.zookeeper.messages import (
    AddAuth,
    CheckWatches,
    CloseSession,
    ConnectRequest,
    GetChildren,
    Multi,
    OpCode,
    Ping,
    Request,
    Sasl,
    SetWatches,
    Sync,
    Unsupported,
    WhoAmI,
    Write,
)
from kvstore.extensions.zookeeper.pipeline import Client, Pipeline, Throttled
from kvstore.extensions.zookeeper.reads import (
    READS,
    SCANS,
    LongReadError,
    list_children,
    split_watches,
)
from kvstore.extensions.zookeeper.reaper import Reaper
from kvstore.extensions.zookeeper.tree import Tree
from kvstore.extensions.zookeeper.watches import CHILDREN, WatchTable
from kvstore.frontends.grpc.user_limits import UserLimits
from kvstore.store.member.limits import SLICE_S
from kvstore.store.statemachine.auth.principal import MEMBER
from kvstore.store.statemachine.auth.state import AuthState
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.reads.view import StateView
from kvstore.store.statemachine.results import ApplyResult
from kvstore.store.statemachine.znodes.acls import GATED_SCHEMES
from kvstore.store.statemachine.znodes.estimates import WriteEstimator
from kvstore.store.statemachine.znodes.paths import parent_of
from kvstore.store.statemachine.znodes.payloads import (
    Writes,
    acl_schemes,
    close_session_payload,
    decode_outcomes,
    encode_writes,
    move_session_payload,
    open_session_payload,
    read_outcome,
    write_cost,
)
from kvstore.store.statemachine.znodes.reads import TreeView
from kvstore.store.statemachine.znodes.types import (
    Acl,
    Code,
    EventType,
    Identity,
    Operation,
    Outcome,
    SessionRecord,
    ZnodeError,
)

MAX_STEP_REQUESTS: Final = 256
MAX_STEP_BYTES: Final = 128 * 1024
"""The limit for the writes that share an entry. A larger write has an entry of its own."""
MAX_IDENTITIES: Final = 32
MAX_CREDENTIAL_BYTES: Final = 4096
_SLICE_PATHS: Final = 64
_SLICE_OPERATIONS: Final = 512
_RESULT_COPIES: Final = 3
"""A long read collects its result, joins it, and copies it into a frame."""
_PASSWORD_BYTES: Final = 16
_RENEWAL_DELAY_S: Final = 0.5
"""The time that a request may take to renew the lease, by which the TTL exceeds the timeout."""
_LOGIN_MARGIN_S: Final = 0.25
"""How long before its lease ends a connection without a login is due to close. It exceeds the
interval at which the server checks."""

_SESSION_REQUESTS: Final[frozenset[type]] = frozenset(
    (Ping, CloseSession, AddAuth, Sasl, SetWatches)
)
_DELETING_OPCODES: Final = frozenset((OpCode.DELETE, OpCode.CHECK))
_REJECTIONS: Final = {
    NO_SPACE.message: Code.QUOTA_EXCEEDED,
    DISK_SPACE_LOW.message: Code.QUOTA_EXCEEDED,
    REQUEST_TOO_LARGE.message: Code.BAD_ARGUMENTS,
    PERMISSION_DENIED.message: Code.NO_AUTH,
    USER_EMPTY.message: Code.NO_AUTH,
}
"""The store's errors that a client receives as a response. Any other closes the connection."""
_connection_numbers: Final = count(1)


class WritePolicy(Protocol):
    """Denies writes that ACLs would allow. The registry bridge's `Ownership` implements it."""

    def forbids(self, user: str, operations: Sequence[Operation]) -> bool: ...

    def catch_up(self) -> Awaitable[None]: ...


class SessionHost(Protocol):
    """What the connections of one member share."""

    settings: ZooKeeperSettings
    tree: Tree
    reaper: Reaper
    write_policy: WritePolicy | None
    watches: WatchTable[Session]
    connections: dict[Session, None]
    sessions: dict[int, Session]
    disconnected: list[Session]

    @property
    def serving(self) -> bool: ...


def _secret(password: bytes) -> bytes:
    return hashlib.sha256(password).digest()


def _operations(request: Any) -> Sequence[Operation]:
    return (request.operation,) if type(request) is Write else request.operations


def _is_essential(request: Any) -> bool:
    """Returns whether no rate limit applies, because a request deletes or maintains the session."""
    kind = type(request)
    if kind is Write:
        return bool(request.opcode == OpCode.DELETE)
    if kind is Multi:
        return OpCode.DELETE in request.opcodes and _DELETING_OPCODES.issuperset(request.opcodes)
    return kind in _SESSION_REQUESTS or (kind is CheckWatches and bool(request.remove))


def _has_x509_acl(operations: Sequence[Operation], tree: TreeView) -> Job[bool]:
    """Returns whether an `x509` entry applies to one of the operations. `make-mirror` and
    `snapshot restore-prefix` copy such entries without enabling their feature."""
    paths = {path for each in operations for path in (each.path, parent_of(each.path))}
    for at, path in enumerate(paths, 1):
        node = tree.get(path)
        if node is not None and any(entry.scheme == "x509" for entry in node.acl):
            return True
        if at % _SLICE_PATHS == 0:
            yield
    return False


class Session(Pipeline):
    """One connection of a session."""

    def __init__(self, context: ExtensionContext, host: SessionHost, client: Client) -> None:
        super().__init__(host.tree, client)
        self.timeout_ms = 0
        self.epoch = 0
        """The revision at which this connection took over the session, or 0 before that."""
        self.identities = [Identity("ip", client.address)]
        self._admitted = not host.settings.required_schemes
        """Whether the client has satisfied --zookeeper-require-auth."""
        self._sasl = SaslExchange(host.settings.sasl_passwords)
        self.closing = False
        """Whether the client's closeSession is being replicated."""
        self.active_at = self.renewed_at = context.member.clock()
        self.renewal_due_at: float | None = None
        """The time of the oldest sign of life that has not renewed the lease yet."""
        self._host = host
        self._member = context.member
        self._store = context.store
        self._access = context.access
        self._step_bytes = min(MAX_STEP_BYTES, context.store.max_request_bytes // 4)
        self._resumes = False
        self._has_ephemerals = False
        """Whether a session that is resumed without write permission has ephemeral nodes."""
        self._login_deadline = math.inf
        """When a resumed connection must close, unless it has renewed the lease."""
        self._takeover = b""
        """The command that opens or moves the session."""
        self._peer = f"zookeeper:{client.address}:{next(_connection_numbers)}"
        """The name under which a client without a user gets its share of the member's work."""

    # ---- called by the transport -----------------------------------------------------------

    def connect(self, request: ConnectRequest) -> None:
        """Starts the handshake."""
        if not self._host.serving:
            self.close("this member is not serving")
        elif request.session_id and self._store.is_paused and not self._member.is_leader:
            # The password cannot be checked now, so the session could expire while it waits.
            self.close("this member is replacing its store")
        else:
            self._spawn(self._handshake(request))

    def process(self) -> None:
        """Executes queued requests, unless a resumed session may expire before its login."""
        awaits_login = self._resumes and self.timeout_ms and not self.epoch
        if awaits_login:
            now, has_ended = self._member.clock(), not self._store.has_lease(self.id)
            if has_ended or now >= self._login_deadline or self.is_overdue(now):
                self.close("the client has not logged in before its session could expire")
        super().process()

    def logged_in(self) -> None:
        """Takes over the session now, because the client's next request may be far away."""
        if self._may_hold_session() and not (self.epoch or self.closed or self._busy):
            self._take_over(lambda: None)

    def lost_write_permission(self) -> None:
        """Closes the connection if its session has ephemeral nodes, so that they expire."""

        def done(paths: list[str] | None, error: EtcdError | None) -> None:
            if paths or error is not None:
                self.close("the client may no longer write its ephemeral nodes")

        def find(view: StateView) -> Job[list[str]]:
            return TreeView(view, self._tree.prefix).ephemerals(self.id)

        if self.id:
            self._store.read(find, done, linearizable=False)

    def connection_lost(self) -> None:
        """Discards the connection's requests and watches. The session lives until its timeout,
        unless the client has sent closeSession."""
        wants_close = any(type(request) is CloseSession for _, request, _, _ in self._queue)
        super().connection_lost()
        if wants_close and self.epoch and not self.closing:
            self._close_session()
        host = self._host
        self._run(host.watches.remove_watcher(self))
        host.connections.pop(self, None)
        if host.sessions.get(self.id) is self:
            del host.sessions[self.id]
            owed = self.active or self.renewal_due_at is not None
            if owed and self.client.may_read and not self.closing:
                host.disconnected.append(self)

    # ---- watches ---------------------------------------------------------------------------

    def watch(self, path: str, mode: int) -> None:
        """Adds a watch. Raises ZnodeError if that would exceed a quota."""
        if not self._may_watch(path):
            raise ZnodeError(Code.QUOTA_EXCEEDED)
        self.restore_watch(path, mode)

    def _may_watch(self, path: str, *, is_restored: bool = False) -> bool:
        """Returns whether the user's quota admits a watch. If not, logs the reason."""
        if not self._host.watches.modes(self, path):
            try:
                self._limits().check_watch(is_restored)
            except EtcdError as error:
                self.client.warn(f"watch rejected: {error.explanation}")
                return False
        return True

    def restore_watch(self, path: str, mode: int) -> None:
        """Adds a watch that the client believes it has. If that is impossible, closes the
        connection, because the client could not otherwise learn that it will miss events."""
        if self.closed:
            return
        if not self._may_watch(path, is_restored=True):
            self.close("the client restores far more watches than its quota admits")
        elif not self._host.watches.add(self, path, mode, self.client.address, self._limits()):
            self.close(
                f"too many watches on this member (limit {MEMORY.state.limit_bytes} bytes); remove "
                "unused ones, or raise --max-client-memory-bytes",
                logging.WARNING,
            )

    def unwatch(self, path: str, modes: int, remove: bool) -> bool:
        """Returns whether there is a watch with one of `modes`, and with `remove` removes it."""
        found = bool(self._host.watches.modes(self, path) & modes)
        if remove:
            self._host.watches.remove(self, path, modes)
        return found

    # ---- the handshake ---------------------------------------------------------------------

    async def _handshake(self, request: ConnectRequest) -> None:
        settings, store, tree = self._host.settings, self._store, self._tree
        subject = self.client.certificate_name
        if subject:
            await self._add_identity(Identity("x509", subject))
        timeout_ms = min(max(request.timeout_ms, settings.min_timeout_ms), settings.max_timeout_ms)
        if request.session_id:
            record = await self._find_session(request)
            if record is not None and self._was_ended_by_restore(request, record):
                await tree.close_session(request.session_id)
                self._report_expiry(request)
                return
            if record is None and store.has_lease(request.session_id):
                # Reporting an expiry would make the client continue on a different tree.
                reason = (
                    f"lease {request.session_id:x} has no session under {tree.prefix!r}; give all "
                    "members the same --zookeeper-prefix"
                )
                self.close(reason, logging.WARNING)
                return
            if record is None:
                # The client's next session must not find this one's ephemeral nodes.
                await self._host.reaper.close_sessions({request.session_id})
            if record is None or not hmac.compare_digest(record.secret, _secret(request.password)):
                self._report_expiry(request)
                return
            await self._prepare_for_login(request.session_id)
            if not self._may_hold_session():
                # Only a write can raise the lease's TTL.
                self.timeout_ms = timeout_ms = min(timeout_ms, record.timeout_ms)
            self.id, password, self._resumes = request.session_id, request.password, True
            self._takeover = move_session_payload(
                tree.prefix, self.id, timeout_ms, self._ttl_s(timeout_ms)
            )
        else:
            await store.wait_for_sessions()
            if request.last_zxid > store.revision:
                await store.linearize()
            self.id, password = store.new_lease_id(), secrets.token_bytes(_PASSWORD_BYTES)
            self._takeover = open_session_payload(
                tree.prefix, self.id, timeout_ms, self._ttl_s(timeout_ms), _secret(password)
            )
        if request.last_zxid > store.revision:
            reason = (
                f"the client has seen zxid {request.last_zxid}, but the cluster is at revision "
                f"{store.revision}; restart the client"
            )
            self.close(reason, logging.WARNING)
            return

        def accept() -> None:
            self.timeout_ms = timeout_ms
            self.active = True
            self.client.send(jute.connect_response(request, timeout_ms, self.id, password))

        # A client can log in only after the handshake, and must not cause writes before that.
        if self._may_hold_session():
            self._take_over(accept)
        elif self._member.clock() >= self._login_deadline:
            self.client.warn(
                "resuming a session requires a user with permission for the whole prefix; "
                "check the client's credentials and roles"
            )
            self.close("the session has no time left for a login")
        else:
            self._complete(accept)

    def _was_ended_by_restore(self, request: ConnectRequest, record: SessionRecord) -> bool:
        """Returns whether the session's owner resumes it in a restored cluster."""
        is_owner = hmac.compare_digest(record.secret, _secret(request.password))
        return is_owner and self._store.was_ended_by_restore(request.session_id)

    def _report_expiry(self, request: ConnectRequest) -> None:
        self.client.send(jute.connect_response(request, 0, 0, bytes(_PASSWORD_BYTES)))
        self.close("the session has expired, or its password is wrong")

    async def _find_session(self, request: ConnectRequest) -> SessionRecord | None:
        """Returns the current record of a session that a client resumes. If the local record shows
        that a client with write permission owns it, keeps it alive while this member catches up."""

        def find(view: TreeView) -> SessionRecord | None:
            return view.session(request.session_id)

        local = await self._tree.read(find)
        renews = (
            local is not None
            and hmac.compare_digest(local.secret, _secret(request.password))
            and self.client.may_write
        )
        leases = [request.session_id] if renews else []
        with self._store.keeping_alive(leases, MEMBER):
            return await self._tree.read(find, linearizable=True)

    async def _prepare_for_login(self, session_id: int) -> None:
        """Finds out which permission a resumed session needs, and how long it can wait for that."""
        if not self.client.may_write:
            paths = await self._tree.scan(lambda view: view.ephemerals(session_id))
            self._has_ephemerals = bool(paths)
        if not self._may_hold_session():
            began = self._member.clock()
            ttl_s = await self._store.remaining_ttl_s(session_id)
            self._login_deadline = began + ttl_s - _LOGIN_MARGIN_S

    def _may_hold_session(self) -> bool:
        """Returns whether the client may take over and renew its session. Keeping ephemeral nodes,
        such as a lock, requires the permission to write them."""
        return self.client.may_read and (self.client.may_write or not self._has_ephemerals)

    def _take_over(self, then: Callable[[], None]) -> None:
        """Opens the session or moves it to this connection."""
        began = self._member.clock()

        def done(result: ApplyResult | None, error: EtcdError | None) -> None:
            if error is not None and is_over_quota(error):
                self.client.warn(f"session rejected: {error.explanation}")
                self._complete(self._reject_without_lease if self.timeout_ms else then)
            elif result is None or read_outcome(result.body).code:
                self.close(f"cannot open the session: {error or 'it has expired'}")
            elif not self.closed:
                if (previous := self._host.sessions.get(self.id)) is not None:
                    previous.close("the session has moved")
                self._host.sessions[self.id] = self
                self.epoch, self.renewed_at, self.renewal_due_at = result.revision, began, None
                self._complete(then)

        def propose() -> None:
            self._store.propose(
                CommandKind.ZNODES, self._takeover, done, self.client.principal, peer=self._peer
            )

        self._busy = True
        if self._resumes:
            self._spawn(self._renew(propose))
        else:
            propose()

    def _reject_without_lease(self) -> None:
        """Fails the oldest request of a session that exceeds a quota on leases. The handshake has
        no error for that, and usually precedes the login. The next request tries again."""
        kind = type(self._queue[0][1]) if self._queue else None
        if kind is CloseSession:
            self._close_session()
        elif kind is not None and kind is not AddAuth and kind is not Throttled:
            self._respond(Code.OK if kind is Ping else Code.QUOTA_EXCEEDED)

    # ---- the rate limit --------------------------------------------------------------------

    def _limits(self) -> UserLimits:
        return self._access.limits_of(self.client.principal)

    def _throttle(self, request: Request) -> Throttled | None:
        if _is_essential(request):
            self._limits().count(self._peer)
            return None
        wait_s, error = self._limits().reserve(self._peer)
        return Throttled(request, self._member.clock() + wait_s, error) if wait_s else None

    async def _wait_until_due(self, throttled: Throttled) -> None:
        await asyncio.sleep(throttled.due_at - self._member.clock())
        throttled.due_at = -math.inf  # A timer can fire slightly early.
        self._continue()

    def _end_throttling(self, throttled: Throttled) -> None:
        """Lets the oldest request run, or rejects it."""
        xid, _, size, received_at = self._queue[0]
        request = throttled.request
        self._queue[0] = xid, request, size, received_at
        if throttled.error is not None:
            self.client.warn(f"request rejected: {throttled.error.explanation}")
            if type(request) is Write or type(request) is Multi:
                self._audit([request], [Outcome(Code.THROTTLED, [])])
            self._respond(Code.THROTTLED)

    # ---- the lease -------------------------------------------------------------------------

    def _ttl_s(self, timeout_ms: int) -> int:
        ttl_s = math.ceil(timeout_ms / 1000 + _RENEWAL_DELAY_S)
        return max(ttl_s, self._store.min_lease_ttl_s)

    def is_overdue(self, now: float) -> bool:
        """Returns whether the last confirmed renewal is so old that the session may soon expire."""
        return now - self.renewed_at > self.timeout_ms / 1000 * 2 / 3

    async def _renew(self, then: Callable[[], None]) -> None:
        """Renews the lease without waiting for the server's next tick."""
        began = self._member.clock()
        if not await self._store.keep_alive_async(self.id):
            self.close("cannot renew the session: it has expired")
        elif not self.closed:
            self.renewed_at, self._login_deadline = max(self.renewed_at, began), math.inf
            then()

    def _continue(self) -> None:
        self._busy = False
        self.process()

    # ---- steps -----------------------------------------------------------------------------

    def _step(self) -> None:
        request = self._queue[0][1]
        kind, client = type(request), self.client
        if not self.epoch and self._may_hold_session() and kind not in (AddAuth, Throttled):
            self._take_over(lambda: None)
        elif (
            self.is_overdue(self._member.clock())
            and self.epoch
            and client.may_read
            and kind is not CloseSession
        ):
            # The client would conclude from a response that it has another timeout.
            self._spawn(self._renew(self._continue))
        elif kind is Throttled:
            if request.due_at > self._member.clock():
                self._spawn(self._wait_until_due(request))
            else:
                self._end_throttling(request)
        elif kind is AddAuth:
            self._spawn(self._add_auth(request))
        elif kind is Sasl:
            self._spawn(self._continue_sasl(request.token))
        elif not self._admitted:
            schemes = " or ".join(self._host.settings.required_schemes)
            client.warn(
                f"denied a request without {schemes} authentication; give the client credentials, "
                "or set --zookeeper-require-auth=none"
            )
            self._fail_auth(Code.SESSION_CLOSED_REQUIRE_SASL)
        elif kind is Write or kind is Multi:
            if not (client.may_write and self.epoch):
                self._spawn(self._deny(self._access.state))
            else:
                self._run(self._write())
        elif kind is Ping:
            self._respond()
        elif kind is WhoAmI:
            users = [
                Identity(scheme, {"digest": name.partition(":")[0], "super": ""}.get(scheme, name))
                for scheme, name in self.identities
            ]
            self._respond(body=jute.identities_body(users))
        elif kind is CloseSession:
            self._close_session()
        elif kind is Unsupported:
            self._reject(request.opcode)
        elif not client.may_read:
            self._spawn(self._deny(self._access.state))
        elif kind in SCANS:
            self._spawn(self._scan(request))
        else:
            self._read(synced=kind is Sync)

    async def _deny(self, auth: AuthState) -> None:
        """Denies the oldest request, or leaves it in the queue if `auth` was outdated."""
        outdated = await self._access.is_outdated(auth)
        if not outdated:
            self.client.log_denial()
        self._complete(lambda: None if outdated else self._respond(Code.NO_AUTH))

    def _is_forbidden(self, request: Request) -> Job[bool]:
        policy, principal = self._host.write_policy, self.client.principal
        if principal is None:
            return False
        operations = _operations(request)
        for at in range(0, len(operations), _SLICE_OPERATIONS):
            if at:
                yield
            some = operations[at : at + _SLICE_OPERATIONS]
            if any(map(self._has_masked_login, some)) or (
                policy is not None and policy.forbids(principal.user, some)
            ):
                return True
        return False

    async def _deny_write(self, request: Request) -> None:
        """Like `_deny`, for a write that the policy forbids."""
        assert self._host.write_policy is not None
        await self._host.write_policy.catch_up()
        forbidden = await self._tree.scan(lambda _: self._is_forbidden(request))
        self._complete(lambda: self._respond(Code.NO_AUTH) if forbidden else None)

    def _reject(self, opcode: int) -> None:
        if opcode == OpCode.RECONFIG:
            self._respond(Code.RECONFIG_DISABLED)
            return
        self._respond(Code.UNIMPLEMENTED, zxid=0)
        self.close(f"request type {opcode} is not supported")

    def _read(self, *, synced: bool) -> None:
        def execute(view: StateView) -> Job[bool]:
            yield from ()
            try:
                if not self._tree.behind and self.client.may_read:
                    self._execute_reads(TreeView(view, self._tree.prefix))
            except LongReadError:
                return False
            except Exception:
                self._crashed()
            return True

        def done(executed: bool | None, error: EtcdError | None) -> None:
            if error is not None:
                self.close(error.message)
                return
            if not executed and not self.closed:
                self._spawn(self._scan(self._queue[0][1]))
                return
            self._busy = False
            if self._queue:
                # Other clients' reads go first.
                asyncio.get_running_loop().call_soon(self.process)
            else:
                self.process()

        self._busy = True
        self._store.read(execute, done, linearizable=synced, short=True)

    def _execute_reads(self, tree: TreeView) -> None:
        queue, member = self._queue, self._member
        deadline = member.clock() + SLICE_S
        for position in range(MAX_STEP_REQUESTS):
            if not queue or self._writing_paused or (position and member.clock() > deadline):
                return
            request = queue[0][1]
            read = READS.get(type(request))
            if read is None or (position and type(request) is Sync):
                return
            if type(request) is SetWatches:
                request, rest = split_watches(request)
                if rest is not None:
                    xid, _, size, received_at = queue[0]
                    queue[0] = xid, rest, size, received_at
                    read(self, tree, request)
                    continue
            try:
                body = read(self, tree, request)
            except ZnodeError as error:
                self._respond(error.code)
            else:
                self._respond(0, body)

    async def _scan(self, request: Any) -> None:
        """Executes a read that yields to the event loop."""
        scan = SCANS.get(type(request), list_children)

        def job(view: TreeView) -> Job[tuple[int, bytes, int]]:
            try:
                result = yield from scan(self, view, request)
            except ZnodeError as error:
                return int(error.code), b"", view.revision
            return 0, result, view.revision

        self._ordering = self._scanning = True
        code, body, zxid = await self._tree.scan(job, copies=_RESULT_COPIES)
        is_watched = type(request) is GetChildren and request.watch and not code
        if is_watched and not self._may_watch(request.path):
            is_watched, code, body = False, int(Code.QUOTA_EXCEEDED), b""

        def set_watch() -> None:
            if is_watched and not self.closed:
                self._watch_children(request.path, zxid)

        self._audit_denial(code, zxid)
        self._complete_in_order([(zxid, code, body)], set_watch)

    def _watch_children(self, path: str, zxid: int) -> None:
        """Sets the watch of a listing at `zxid`, or triggers it if the listing is outdated."""
        with self._store.peek_view() as view:
            node = TreeView(view, self._tree.prefix).get(path)
        if node is None or node.stat.czxid > zxid:
            self.notify(jute.event(EventType.DELETED, path))
        elif node.stat.pzxid > zxid:
            self.notify(jute.event(EventType.CHILDREN_CHANGED, path))
        else:
            self.restore_watch(path, CHILDREN)

    def _write(self) -> Job[None]:
        self._busy = True
        writes: list[Request] = []
        batch: list[Sequence[Operation]] = []
        total_bytes = total_operations = cost = 0
        for _, request, size, _ in list(islice(self._queue, MAX_STEP_REQUESTS)):
            total_bytes += size
            if type(request) is not Write and type(request) is not Multi:
                break
            # Only the last write of an entry is stored in slices.
            if writes and (total_bytes > self._step_bytes or total_operations >= MAX_STEP_REQUESTS):
                break
            if self.client.principal and (yield from self._is_forbidden(request)):
                if writes:
                    break
                self._spawn(self._deny_write(request))
                return
            total_operations += len(operations := _operations(request))
            own_cost = 0
            for at in range(0, len(operations), _SLICE_OPERATIONS):
                if at:
                    yield
                own_cost += write_cost(operations[at : at + _SLICE_OPERATIONS])
            if own_cost and not cost and self._is_full(own_cost):
                # Deletes must still succeed, so they do not share an entry with this write.
                if writes:
                    break
                yield from self._finish_writes([request], [Outcome(Code.QUOTA_EXCEEDED, [])])
                return
            cost += own_cost
            writes.append(request)
            batch.append(operations)
        schemes = acl_schemes(batch)
        may_be_gated = bool(self.client.certificate_name) or not schemes.isdisjoint(GATED_SCHEMES)
        if may_be_gated and not self._tree.security_enabled:
            is_gated = not schemes.isdisjoint(("auth", *GATED_SCHEMES))
            self._spawn(self._negotiate(writes, batch, is_gated))
        else:
            yield from self._propose(writes, batch)

    async def _negotiate(
        self, writes: list[Request], batch: list[Sequence[Operation]], is_gated: bool
    ) -> None:
        """Enables the `sasl` and `x509` schemes before writes that need them."""
        if not is_gated:
            operations = [operation for each in batch for operation in each]
            is_gated = await self._tree.scan(partial(_has_x509_acl, operations))
        if is_gated:
            await self._tree.enable_security()
        self._run(self._propose(writes, batch))

    def _propose(self, writes: list[Request], batch: list[Sequence[Operation]]) -> Job[None]:
        """`batch` has the operations of each write."""
        store = self._store
        payload = yield from encode_writes(
            Writes(
                self._tree.prefix,
                self.id,
                self.epoch,
                self._member.wall_ms(),
                self.identities,
                batch,
            )
        )
        estimator = WriteEstimator(self._tree.keys, self.identities, store.is_cached, store.peek)
        estimate = yield from estimator.estimate(batch)
        if not self.closed:
            self._ordering = True
            done = partial(self._applied, writes)
            store.propose(
                CommandKind.ZNODES, payload, done, self.client.principal, estimate, self._peer
            )

    def _applied(
        self, writes: list[Request], result: ApplyResult | None, error: EtcdError | None
    ) -> None:
        if result is not None:
            self._run(self._finish_writes(writes, result.body))
        elif error is not None and error.message in _REJECTIONS:
            outcomes = [Outcome(_REJECTIONS[error.message], [])] * len(writes)
            self._run(self._finish_writes(writes, outcomes))
        else:
            self._audit(writes, [Outcome(Code.CONNECTION_LOSS, [])] * len(writes))
            self.close(f"cannot replicate a write: {error}")

    def _finish_writes(self, writes: list[Any], result: bytes | list[Outcome]) -> Job[None]:
        """Responds to writes, given their outcomes or the body that encodes them."""
        self._scanning = True
        outcomes = (yield from decode_outcomes(result)) if isinstance(result, bytes) else result
        # Writes without an outcome were not executed, and stay in the queue.
        self._audit(writes[: len(outcomes)], outcomes)
        responses: list[tuple[int, int, bytes]] = []
        for request, (code, results, zxid) in zip(writes, outcomes, strict=False):
            if type(request) is Multi and (results or not code):
                body = yield from jute.multi_body(request.opcodes, results)
                code = 0
            else:
                body = b"" if code else jute.write_body(request.opcode, results[0])
            responses.append((zxid, code, body))
        self._complete_in_order(responses)

    def _audit(self, writes: Sequence[Request], outcomes: Sequence[Outcome]) -> None:
        """Records writes, also if their client has disconnected meanwhile."""
        if (audit := self.client.audit) is not None:
            for request, (code, results, zxid) in zip(writes, outcomes, strict=True):
                paths = [result.path for result in results]
                audit(request, code, zxid or self._tree.revision, paths, self.id)

    def _is_full(self, cost: int) -> bool:
        try:
            self._store.check_quota(cost)
        except EtcdError as error:
            detach(error)
            return True
        return False

    def _close_session(self) -> None:
        def finish(code: int = 0) -> None:
            self._respond(code)
            self.close("the client closed the session")

        def done(result: ApplyResult | None, error: EtcdError | None) -> None:
            unknown = Outcome(Code.CONNECTION_LOSS, [])
            self._audit(
                [CloseSession()], [unknown if result is None else read_outcome(result.body)]
            )
            if result is None:
                self.close(f"cannot close the session: {error}")
            else:
                self._complete(lambda: finish(read_outcome(result.body).code))

        if not self.epoch:
            finish(Code.NO_AUTH if self._resumes else 0)
            return
        self._busy = self.closing = True
        payload = close_session_payload(self._tree.prefix, self.id, self.epoch)
        self._store.propose(CommandKind.ZNODES, payload, done, MEMBER)

    # ---- identities ------------------------------------------------------------------------

    def visible_acl(self, acl: tuple[Acl, ...]) -> tuple[Acl, ...]:
        """Masks the digests of other kvstore users, which can be unsalted password hashes."""
        if self.client.principal is None or any(each.scheme == "super" for each in self.identities):
            return acl
        return tuple(
            each._replace(id=each.id.partition(":")[0] + ":x")
            if self._is_login(each) and Identity(each.scheme, each.id) not in self.identities
            else each
            for each in acl
        )

    def _is_login(self, entry: Acl) -> bool:
        return entry.scheme == "digest" and entry.id.partition(":")[0] in self._access.state.users

    def _has_masked_login(self, operation: Operation) -> bool:
        """Returns whether a client writes back what `visible_acl` has masked, which would lock that
        user out."""
        acl: tuple[Acl, ...] = getattr(operation, "acl", ())
        return any(each.id.endswith(":x") and self._is_login(each) for each in acl)

    async def _add_auth(self, request: AddAuth) -> None:
        scheme, credentials = request
        accepted = scheme == "ip" or (scheme == "x509" and bool(self.client.certificate_name))
        fits = len(credentials) <= MAX_CREDENTIAL_BYTES and len(self.identities) < MAX_IDENTITIES
        if scheme == "digest" and fits:
            # The transport verifies a login before it passes on the next request of another type.
            await self._add_identity(Identity(scheme, digest_id(credentials)))
            accepted = True

        def finish() -> None:
            if accepted:
                self._respond(zxid=0)
                self.logged_in()
            else:
                self._fail_auth(Code.AUTH_FAILED)

        self._complete(finish)

    async def _continue_sasl(self, token: bytes) -> None:
        sasl = self._sasl
        response: bytes | None = None
        try:
            response = sasl.respond(token)
        except SaslError as error:
            self.client.warn(str(error))
        if response and sasl.complete:
            await self._add_identity(Identity("sasl", sasl.user))

        def finish() -> None:
            if response is None:
                self.client.sasl_finished(sasl.user, False)
                is_required = "sasl" in self._host.settings.required_schemes
                code = Code.SESSION_CLOSED_REQUIRE_SASL if is_required else Code.AUTH_FAILED
                self._fail_auth(code, jute.buffer_body(None))
                return
            self._respond(0, jute.buffer_body(response), 0)
            if sasl.complete:
                self.client.sasl_finished(sasl.user, True)
                self.logged_in()

        self._complete(finish)

    async def _add_identity(self, identity: Identity) -> None:
        """Adds a verified identity."""
        settings, added = self._host.settings, [identity]
        if identity in settings.super_users:
            added.append(Identity("super", identity.id if identity.scheme == "x509" else ""))
        if identity.scheme == "sasl" or identity in settings.super_users:
            await self._tree.enable_security()
        self.identities += [each for each in added if each not in self.identities]
        self._admitted = self._admitted or identity.scheme in settings.required_schemes

    def _fail_auth(self, code: int, body: bytes = b"") -> None:
        self._respond(code, body, 0)
        self.close("authentication failed")
