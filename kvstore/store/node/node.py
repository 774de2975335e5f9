"""`Node`, the interface of a running member to the API front ends.

It is a facade over the core and the loop, with one call per kind of request. All methods must be
called on the event loop that ran `start`.

Linearizable reads are retried after a leader change, except those of etcd's Range and Txn, which
fail as they do in etcd.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from kvstore import errors
from kvstore.base.metrics import FastHistogram, Metrics
from kvstore.base.protobuf_wire import varint
from kvstore.errors import LEADER_CHANGED, TOO_MANY_REQUESTS, Code, EtcdError
from kvstore.pb import rpc_pb2
from kvstore.store.node.callbacks import Done, awaited, converted
from kvstore.store.node.config import NodeConfig
from kvstore.store.node.data.backups import Pack, Warn
from kvstore.store.node.data.repair_history import RepairHistory
from kvstore.store.node.errors import ConfigurationError, StopKind, StopReason
from kvstore.store.node.history_hashes import HistoryHashes
from kvstore.store.node.host import Host, OsHost
from kvstore.store.node.interfaces import Overlay, StateReader
from kvstore.store.node.leases.calls import LeaseCalls, Renewal
from kvstore.store.node.leases.pending import PendingRenewals
from kvstore.store.node.lifecycle import MemberRuntime, launch
from kvstore.store.node.limits import (
    FIRST_STREAM_CHUNK_KEYS,
    LARGE_RESPONSE_BYTES,
    MAX_RESPONSES_IN_THREAD_BYTES,
    MAX_STREAM_CHUNK_KEYS,
)
from kvstore.store.node.maintenance import BackgroundTasks
from kvstore.store.node.member_changes import MemberChanges
from kvstore.store.node.peer_rpc import Handler, PeerRpcClient
from kvstore.store.node.read_queue import Caller, Read, Reading
from kvstore.store.node.results import (
    BatchResult,
    HashResult,
    LeaseTimes,
    NodeStatus,
    ReadResult,
    decode_batch_result,
    encode_header,
)
from kvstore.store.node.status import KeyCount, status_of
from kvstore.store.node.threads import Worker
from kvstore.store.node.transport import PeerNetwork
from kvstore.store.node.users import Users, is_denied
from kvstore.store.statemachine import MEMBER, ApplyResult, Job, Principal, StateMachine, StateView
from kvstore.store.statemachine.batch import largest, with_final_ttls
from kvstore.store.statemachine.command import BatchItem, CommandKind, batch_payload
from kvstore.store.statemachine.leases import with_final_ttl
from kvstore.store.statemachine.membership import Member
from kvstore.store.statemachine.quota import batch_cost
from kvstore.store.statemachine.ranges import RangeResult
from kvstore.store.watch.hub import WatchHub

__all__ = ("CommandKind", "ElectionRetry", "LargeResponses", "Node")

T = TypeVar("T")
_Page = tuple[int, RangeResult]
"""The result of a range read, after the store's revision."""


class Node:
    """A cluster member. It can be started only once.

    Frequent operations take a callback (`done(value, error)`, called exactly once on the loop),
    which avoids a task and a future; infrequent ones are coroutines. If an operation has both
    forms, `x` takes the callback and `x_async` is the coroutine, which returns the value or raises
    the error: `write` and `write_async`. The registry follows the same rule.
    """

    runtime: MemberRuntime  # set by `start`

    def __init__(
        self,
        config: NodeConfig,
        metrics: Metrics | None = None,
        *,
        network: PeerNetwork,
        host: Host | None = None,
    ) -> None:
        """`network` connects the member to its peers (`peers.TcpNetwork` in a server).

        `host` provides files, threads and time, and defaults to the real host.
        """
        self.config = config
        self._network = network
        self.metrics = metrics or Metrics()
        self._host = host or OsHost(self.metrics.backend_commit_seconds.time)
        self.cluster_id = self.member_id = 0
        self.start_revision = 0  # the revision of the data directory at startup
        self.waits_for = ""  # what a slow startup is waiting for, for display
        self._stop_reason: asyncio.Future[StopReason] | None = None
        self._stopped = False
        self._header: tuple[int, int, bytes] = (-1, -1, b"")
        self._large_responses = LargeResponses(lambda: self.runtime.response_worker)
        self._keys = KeyCount(lambda: self.machine, self.range)
        self.users = Users(self, lambda name: self.background_tasks.features.demand(name))

    # ---- lifecycle -------------------------------------------------------------------------

    async def start(self) -> None:
        """Opens the data directory and joins the cluster. Raises StartupError.

        A failed or canceled start cleans up after itself.
        """
        assert not hasattr(self, "runtime"), "a node can be started only once"
        self._stop_reason = asyncio.get_running_loop().create_future()
        report_waiting = partial(setattr, self, "waits_for")
        runtime = self.runtime = await launch(
            self.config,
            self.metrics,
            self.header,
            self._host,
            self._network,
            self._fail,
            report_waiting,
        )
        self.cluster_id, self.member_id = runtime.cluster_id, runtime.member_id
        core, loop = runtime.core, runtime.loop
        self.start_revision = core.applier.machine.revision
        self.request_timeout_s = core.timing.request_s
        self._leases = LeaseCalls(self, core, loop, runtime.disk_monitor)
        self.renewals = PendingRenewals(self, self._leases, self.users)
        self._changes = MemberChanges(self, runtime)
        self._hashes = HistoryHashes(self)
        self.background_tasks = BackgroundTasks(self, runtime, self._changes.propagation)
        try:
            await runtime.start()
            self.background_tasks.start()
        except BaseException as error:
            self._stopped = True
            await self.background_tasks.stop()
            await runtime.stop(clean=True)
            if not isinstance(error, OSError):
                raise
            urls = ", ".join(self.config.listen_peer_urls)
            raise ConfigurationError(f"cannot listen for peers at {urls}: {error}") from error

    async def stop(self) -> None:
        """Transfers leadership, fails pending requests and closes the files. Idempotent."""
        if not hasattr(self, "runtime") or self._stopped:
            return
        self._stopped = True
        reason = StopReason(StopKind.REQUESTED, "shutdown requested")
        stop_reason = self._stop_reason
        assert stop_reason is not None
        clean = not stop_reason.done() or not stop_reason.result().fatal
        self.renewals.close()
        await self.background_tasks.stop()
        await self.runtime.stop(clean=clean)
        if not stop_reason.done():
            stop_reason.set_result(reason)

    def reject_leaderless_writes(self) -> None:
        """Rejects the writes that are waiting for a leader, ahead of a shutdown."""
        self.runtime.core.reject_leaderless_writes()

    async def wait_stopped(self) -> StopReason:
        """Waits until the member has stopped or must stop. The caller must then call `stop`."""
        assert self._stop_reason is not None, "the node was not started"
        return await asyncio.shield(self._stop_reason)

    def _fail(self, reason: StopReason) -> None:
        assert self._stop_reason is not None
        if not self._stop_reason.done():
            self._stop_reason.set_result(reason)

    # ---- state -----------------------------------------------------------------------------

    @property
    def machine(self) -> StateMachine:
        """The state machine as of the last commit."""
        return self.runtime.core.applier.machine

    @property
    def watches(self) -> WatchHub:
        return self.runtime.core.hub

    @property
    def peer_rpc(self) -> PeerRpcClient:
        """The client for RPCs to other members."""
        return self.runtime.peer_rpc

    @property
    def term(self) -> int:
        return self.runtime.core.term

    @property
    def leader_id(self) -> int:
        """The leader's ID, or 0 if it is unknown."""
        return self.runtime.core.leader_id

    @property
    def recently_lost_leader(self) -> bool:
        """Whether this member lost its leader less than an election timeout ago."""
        core = self.runtime.core
        lost_at = core.leader_lost_at
        return lost_at is not None and core.clock() - lost_at < self.config.election_ms / 1000

    @property
    def is_isolated(self) -> bool:
        """Whether this member has had no leader, or no connection to it, for an election timeout.

        A member that only receives its leader's heartbeats is isolated too: it applies no entries.
        """
        detector = self.runtime.core.lost_leader
        isolated_ms = detector.isolated_ticks * self.config.heartbeat_ms
        return isolated_ms >= self.config.election_ms and not detector.in_contact()

    @property
    def is_leader(self) -> bool:
        """Whether this member believes that it is the leader."""
        return self.runtime.core.is_leader

    @property
    def is_learner(self) -> bool:
        member = self.machine.members.get(self.member_id)
        return member is not None and member.is_learner

    @property
    def fenced(self) -> bool:
        """Whether this member is fenced because its disk is full or stalled."""
        return self.runtime.disk_monitor.fenced

    @property
    def fenced_error(self) -> EtcdError | None:
        """The error for clients while this member is fenced, or None."""
        disk_monitor = self.runtime.disk_monitor
        return disk_monitor.problem if disk_monitor.fenced else None

    @property
    def joined(self) -> bool:
        """Whether this member's state includes its own membership.

        False only for an added member that has not caught up with the entry that added it.
        """
        return self.member_id in self.machine.members

    @property
    def repairing(self) -> bool:
        """Whether this member has lost part of its log, and has not recovered it from its peers."""
        return self.runtime.repairing

    @property
    def repairs(self) -> RepairHistory:
        """The repairs of this member's files."""
        return self.runtime.opened.files.repairs

    @property
    def revision(self) -> int:
        return self.runtime.core.applier.machine.revision

    @property
    def compact_revision(self) -> int:
        """The last compacted revision, or -1 if there has been no compaction."""
        return self.machine.compact_revision

    @property
    def lease_count(self) -> int:
        return len(self.machine.leases)

    @property
    def key_count(self) -> int | None:
        """The number of keys, or None during the initial count."""
        return self._keys.read()

    @property
    def apply_durations(self) -> FastHistogram:
        return self.runtime.core.applier.durations

    @property
    def disk_problem(self) -> str:
        """The message of the current disk error, or ""."""
        problem = self.runtime.disk_monitor.problem
        return "" if problem is None else problem.message

    @property
    def pending_proposals(self) -> int:
        """The number of local proposals that have not been applied yet."""
        return len(self.runtime.core.proposals)

    @property
    def remote_members(self) -> list[int]:
        """The sorted IDs of all other members."""
        return sorted(self.machine.members.keys() - {self.member_id})

    @property
    def connected_members(self) -> list[int]:
        """The IDs of the other members that are connected."""
        return self.runtime.connected_members

    @property
    def stopped(self) -> bool:
        """Whether the member has stopped or must stop."""
        return self._stopped or (self._stop_reason is not None and self._stop_reason.done())

    @property
    def cluster_version(self) -> str:
        """The cluster version, such as "3.6.0", or "" if it has not been decided."""
        return self.machine.cluster_version

    def clock(self) -> float:
        """Returns the member's monotonic time in seconds."""
        return self.runtime.core.clock()

    def longest_stall_s(self, since: float, now: float) -> float:
        """Returns this leader's longest stall between two `clock` times (see `leases.stalls`)."""
        return self.runtime.core.stalls.longest_since(since, now)

    def wall_ms(self) -> int:
        """Returns Unix time in milliseconds. For display only, never for deadlines."""
        return int(self._host.wall_s() * 1000)

    def header(self, revision: int) -> bytes:
        """Returns the encoded `header` field of a response. A revision of 0 is omitted."""
        term = self.runtime.core.term
        cached = self._header
        if cached[0] == revision and cached[1] == term:
            return cached[2]
        encoded = encode_header(self.cluster_id, self.member_id, revision, term)
        self._header = (revision, term, encoded)
        return encoded

    def status(self) -> NodeStatus:
        """Returns this member's status, including any errors."""
        return status_of(self)

    # ---- writes and reads ------------------------------------------------------------------

    def write(
        self,
        kind: int,
        payload: bytes,
        done: Done[ApplyResult],
        principal: Principal | None = None,
        term: int = 0,
    ) -> None:
        """Replicates a command, and passes its Result or error to `done`.

        `principal` is the requesting principal. None means an anonymous client, which has almost no
        permissions once authentication is enabled. With a `term`, the command becomes an entry of
        that term or fails with PROPOSAL_DROPPED.
        """
        runtime = self.runtime
        if runtime.disk_monitor.write_error is not None:
            done(None, runtime.disk_monitor.write_error)
            return
        if kind == CommandKind.COMPACT:
            payload = self._hashes.compaction(payload)
        elif kind == CommandKind.LEASE_GRANT:
            payload = with_final_ttl(payload, self.machine.config.min_lease_ttl_s)
        runtime.core.write(kind, payload, done, principal, term)
        runtime.loop.wrote()

    async def write_async(
        self, kind: int, payload: bytes, principal: Principal | None = None
    ) -> ApplyResult:
        """Like `write`, but returns the result or raises the error."""
        return await awaited(lambda done: self.write(kind, payload, done, principal))

    def range(
        self, request: rpc_pb2.RangeRequest, done: Done[ReadResult], caller: Caller | None = None
    ) -> None:
        """Reads a range. The read is linearizable unless `request.serializable` is set."""
        self.read(
            partial(_read_range, request, caller),
            converted(_encode_page, done),
            linearizable=not request.serializable,
            caller=caller,
            short=not request.range_end,
        )

    def range_response(
        self, request: rpc_pb2.RangeRequest, done: Done[bytes], caller: Caller | None = None
    ) -> None:
        """Like `range`, but passes the encoded RangeResponse with its header to `done`."""

        def assemble(page: _Page | None, error: EtcdError | None) -> None:
            if page is None:
                done(None, error)
                return
            revision, result = page
            parts = (self.header(revision), *result.chunks)
            size = sum(map(len, parts))
            if size < LARGE_RESPONSE_BYTES:
                done(b"".join(parts), None)
            else:
                self._large_responses.join(parts, size, done)

        self.read(
            partial(_read_range, request, caller),
            assemble,
            linearizable=not request.serializable,
            caller=caller,
            short=not request.range_end,
            retry=False,
        )

    def read_txn(
        self,
        request: rpc_pb2.TxnRequest,
        serializable: bool,
        done: Done[ReadResult],
        caller: Caller | None = None,
    ) -> None:
        """Runs a read-only transaction."""

        def job(view: StateView) -> Job[ReadResult]:
            if caller is not None and view.auth.enabled:
                yield from view.permit_txn(caller.principal, request)
            body = yield from view.read_txn(request)
            return ReadResult(view.revision, body)

        self.read(job, done, linearizable=not serializable, caller=caller, retry=caller is None)

    def read(
        self,
        start: Reading[T],
        done: Done[T],
        *,
        linearizable: bool,
        caller: Caller | None = None,
        short: bool = False,
        retry: bool = True,
    ) -> None:
        """Runs an arbitrary read job on a view. See `Read` for `caller` and `short`. Without
        `retry`, a leader change fails the read."""
        if linearizable and retry:
            send = partial(
                self.read, start, linearizable=True, caller=caller, short=short, retry=False
            )
            ElectionRetry(send, done, self.request_timeout_s).start()
            return
        runtime = self.runtime
        if linearizable and runtime.disk_monitor.fenced:
            done(None, self.fenced_error)
            return
        read = Read(start, done, caller, short)
        if not linearizable and caller is not None and self.machine.auth.enabled:
            read = Read(start, partial(self._retry_denied, read), caller, short)
        self._queue_read(read, linearizable)

    def _queue_read(self, read: Read, linearizable: bool) -> None:
        self.runtime.core.read(read, linearizable=linearizable)
        self.runtime.loop.wake()

    def _retry_denied(self, read: Read, result: object, error: EtcdError | None) -> None:
        """Completes a local read, or runs it again after catching up if it was denied."""
        if error is None or not is_denied(error) or not self.leader_id:
            read.done(result, error)
        else:
            self.users.next_round().add_done_callback(lambda _round: self._queue_read(read, False))

    async def read_async(
        self, start: Reading[T], *, linearizable: bool, caller: Caller | None = None
    ) -> T:
        """Like `read`, but returns the result or raises the error."""
        return await awaited(
            lambda done: self.read(start, done, linearizable=linearizable, caller=caller)
        )

    def range_chunks(
        self, request: rpc_pb2.RangeRequest, max_bytes: int, caller: Caller | None = None
    ) -> AsyncIterator[tuple[int, bytes, bool]]:
        """Reads a range in chunks of (revision, RangeResponse without header, is last)."""
        return range_chunks(self, request, max_bytes, caller)

    async def linearize(self) -> None:
        """Waits until the local state includes everything that was committed before this call."""
        runtime = self.runtime
        if runtime.disk_monitor.fenced and (fenced_error := self.fenced_error) is not None:
            raise fenced_error
        await runtime.loop.linearize()

    def over_quota(self, cost_bytes: int) -> bool:
        """Returns whether a write of this cost exceeds the quota, and if so raises the NOSPACE
        alarm.

        Raises DISK_SPACE_LOW if disk space, not the quota, is exhausted.
        """
        if self.runtime.disk_monitor.low_on_space:
            raise errors.DISK_SPACE_LOW
        if not self.background_tasks.quota.is_full(cost_bytes):
            return False
        self.background_tasks.alarm_soon(rpc_pb2.NOSPACE)
        return True

    def write_batch(
        self,
        items: Sequence[BatchItem],
        done: Done[BatchResult],
        *,
        if_term: int = 0,
        principal: Principal | None = MEMBER,
    ) -> None:
        """Replicates independent single-key changes as one entry with one revision.

        `principal` is the requesting principal, by default the member itself. `done` receives the
        outcome of each item. With `if_term`, the batch applies only in that term. The whole batch
        is rejected if an item exceeds the request size limit, or if it adds data while the database
        is full.
        """
        assert all(item.key for item in items), "batch item without a key"
        if principal is not MEMBER and largest(items) > self.config.max_request_bytes:
            done(None, errors.REQUEST_TOO_LARGE)
            return
        cost = batch_cost(items)
        if cost and self.runtime.disk_monitor.low_on_space:
            done(None, errors.DISK_SPACE_LOW)
            return
        if cost and self.over_quota(cost):
            done(None, errors.NO_SPACE)
            return
        items = with_final_ttls(items, self.machine.config.min_lease_ttl_s)
        payload = batch_payload(self.wall_ms(), if_term, items, final_ttls=True)
        self.write(CommandKind.BATCH, payload, converted(decode_batch_result, done), principal)

    async def write_batch_async(
        self, items: Sequence[BatchItem], *, if_term: int = 0, principal: Principal | None = MEMBER
    ) -> BatchResult:
        """Like `write_batch`, but returns the result or raises the error."""
        return await awaited(
            lambda done: self.write_batch(items, done, if_term=if_term, principal=principal)
        )

    def enable_early_responses(self, flush_responses: Callable[[], None]) -> None:
        """Enables responding to an isolated simple put before it is applied.

        `flush_responses` must flush pending responses immediately. The put is applied before any
        other request is processed, so clients cannot observe the difference.
        """
        self.runtime.core.applier.flush_responses = flush_responses

    # ---- extensions ------------------------------------------------------------------------

    def attach_overlay(self, overlay: Overlay) -> None:
        """Subscribes `overlay` to this member's events. There can be only one overlay."""
        self.runtime.attach_overlay(overlay)

    def register_rpc(self, method: str, handler: Handler) -> None:
        """Registers the handler of a peer RPC, which other members call with `peer_rpc.call`."""
        self.runtime.register_rpc(method, handler)

    # ---- leases ----------------------------------------------------------------------------

    def new_lease_id(self) -> int:
        """Returns a positive 63-bit lease ID that is unique across members."""
        return self._leases.new_id()

    def lease_list(self) -> list[int]:
        """Returns all lease IDs. On the leader, they are ordered by remaining time."""
        return self._leases.ids()

    def lease_keep_alive(self, lease_id: int, done: Done[int], *, permitted: bool = False) -> None:
        """Renews a lease (see `Renewal`). `done` receives the TTL, or 0 if it is not found."""
        self._leases.keep_alive(lease_id, done, permitted=permitted)

    def try_renew(self, lease_id: int) -> int:
        """Renews a lease if that needs no waiting. Returns the TTL, or 0 if it was not renewed."""
        return self._leases.try_renew(lease_id)

    def renew_leases(
        self,
        lease_ids: Sequence[int],
        done: Done[list[int]],
        *,
        permitted: bool = False,
        wait: bool = True,
    ) -> None:
        """Renews up to MAX_RENEWALS_PER_CALL leases (see `Renewal`)."""
        self._leases.renew(Renewal(lease_ids, permitted, wait=wait), done)

    def mark_expiring(self, lease_ids: Sequence[int]) -> None:
        """Marks leases that their holder is about to revoke, so that they cannot be renewed."""
        core = self.runtime.core
        core.lessor.mark_expiring(lease_ids, core.clock())

    async def lease_time_to_live(self, lease_id: int, keys: bool) -> LeaseTimes:
        """Returns a lease's TTLs according to the leader. `ttl` is -1 if it does not exist."""
        return await self._leases.times(lease_id, keys)

    # ---- members ---------------------------------------------------------------------------

    async def members(self, linearizable: bool) -> list[Member]:
        """Returns all members, sorted by ID."""
        if linearizable:
            await self.linearize()
        return sorted(self.machine.members.values())

    async def member_add(
        self, peer_urls: list[str], is_learner: bool, principal: Principal | None = MEMBER
    ) -> tuple[Member, list[Member]]:
        """Adds a member that has not started yet. Returns it and the new member list."""
        return await self._changes.add(tuple(peer_urls), is_learner, principal)

    async def member_remove(
        self, member_id: int, principal: Principal | None = MEMBER
    ) -> list[Member]:
        """Removes a member permanently. Its ID cannot be reused."""
        return await self._changes.remove(member_id, principal)

    async def member_update(
        self, member_id: int, peer_urls: list[str], principal: Principal | None = MEMBER
    ) -> list[Member]:
        return await self._changes.update(member_id, tuple(peer_urls), principal)

    async def member_promote(
        self, member_id: int, principal: Principal | None = MEMBER
    ) -> list[Member]:
        """Promotes a learner that has caught up to a voter."""
        return await self._changes.promote(member_id, principal)

    async def move_leader(
        self, target: int, timeout_s: float, principal: Principal | None = MEMBER
    ) -> None:
        """Transfers leadership to a voter. Leader only."""
        await self._changes.move_leader(target, timeout_s, principal)

    # ---- maintenance -----------------------------------------------------------------------

    def alarms(self) -> list[tuple[int, int]]:
        """Returns the active alarms as (member ID, type)."""
        return sorted(self.machine.alarms)

    async def hash_kv(self, revision: int) -> HashResult:
        """Returns the hash of this member's history up to a revision (0: the current one)."""
        return await self._hashes.at(revision)

    async def hash(self) -> int:
        """Returns a hash of this member's entire state."""
        return await self.read_async(StateView.hash, linearizable=False)

    async def defragment(self) -> None:
        """Rewrites the store file without its free pages. Requests wait while it is swapped."""
        await self.runtime.swaps.defragment()

    def call_after_sweep(self, done: Callable[[], None]) -> None:
        """Calls `done` once all compacted revisions have been removed from the local store."""
        self.runtime.call_after_sweep(done)

    def backup(self, chunk: int, pack: Pack[T], warn: Warn | None = None) -> AsyncIterator[T]:
        """Streams a snapshot file as messages that `pack` builds from its chunks in a thread."""
        return self.runtime.backups.messages(chunk, pack, warn)

    def free_disk_bytes(self) -> int:
        """Returns the last measured free space on this member's fullest disk."""
        return self.runtime.disk_monitor.free_bytes


# ---- election retries ---------------------------------------------------------------------------
# Retries linearizable reads that a leader change interrupts.
#
# Only etcd's clients do that themselves. Writes and renewals need no retry here: `proposals`
# proposes lost entries again, and `leases.calls` forwards renewals to the new leader.


class ElectionRetry:
    """One read, which `start` sends again until it has a result that no election caused."""

    __slots__ = ("_deadline", "_done", "_send", "_timeout_s")

    def __init__(
        self, send: Callable[[Done[Any]], None], done: Done[Any], timeout_s: float
    ) -> None:
        """`timeout_s` limits the retries, counted from the first interruption."""
        self._send = send
        self._done = done
        self._timeout_s = timeout_s
        self._deadline = 0.0

    def start(self) -> None:
        """Sends the read."""
        self._send(self._finished)

    def _finished(self, value: Any, error: EtcdError | None) -> None:
        if error is not None and error == LEADER_CHANGED:
            loop = asyncio.get_running_loop()
            self._deadline = self._deadline or loop.time() + self._timeout_s
            if loop.time() < self._deadline:
                loop.call_soon(self.start)
                return
        self._done(value, error)


# ---- range responses ----------------------------------------------------------------------------
# Assembles the response to a range request from its chunks.


def _read_range(
    request: rpc_pb2.RangeRequest, caller: Caller | None, view: StateView
) -> Job[_Page]:
    if caller is not None and view.auth.enabled:
        view.permit_range(caller.principal, request)
    result = yield from view.range(request)
    return view.revision, result


def _encode_page(page: _Page) -> ReadResult:
    revision, result = page
    return ReadResult(revision, result.body)


class LargeResponses:
    """Joins large responses in a thread, because 200 MB would block the event loop for 0.1 s."""

    def __init__(self, worker: Callable[[], Worker]) -> None:
        self._worker = worker
        self._in_flight_bytes = 0

    def join(self, parts: tuple[bytes, ...], size: int, done: Done[bytes]) -> None:
        """Passes the joined parts to `done`, or an error if too many bytes are being joined."""
        if self._in_flight_bytes and self._in_flight_bytes + size > MAX_RESPONSES_IN_THREAD_BYTES:
            done(None, TOO_MANY_REQUESTS)
            return
        self._in_flight_bytes += size
        self._worker().submit(lambda: b"".join(parts), partial(self._joined, size, done))

    def _joined(
        self, size: int, done: Done[bytes], response: Any, failure: BaseException | None
    ) -> None:
        self._in_flight_bytes -= size
        if failure is None:
            done(response, None)
        else:  # The only possible failure is running out of memory.
            done(None, EtcdError(Code.RESOURCE_EXHAUSTED, f"etcdserver: {failure!r}"))


# ---- range streams ------------------------------------------------------------------------------
# Streams ranges that are too large for a single message.


def _without_totals(result: RangeResult) -> bytes:
    """Returns the encoded response without its trailing `more` and `count` fields."""
    tail = (b"\x18\x01" if result.more else b"") + (
        b"\x20" + varint(result.count) if result.count else b""
    )
    body = result.body
    assert body.endswith(tail), "a range's body does not end with its totals"
    return body[: len(body) - len(tail)]


async def range_chunks(
    node: StateReader, request: rpc_pb2.RangeRequest, max_bytes: int, caller: Caller | None
) -> AsyncIterator[tuple[int, bytes, bool]]:
    """Reads a range in chunks, in key order, at the revision of the first chunk.

    The concatenated chunks equal the response of `range`. Only the last one has `count` and `more`.
    No view stays pinned between chunks, so a slow reader holds no resources, but it fails with
    COMPACTED if its revision is compacted meanwhile.
    """
    if request.count_only:
        revision, result = await _page(node, request, caller, linearizable=not request.serializable)
        yield revision, result.body, True
        return
    part = rpc_pb2.RangeRequest()
    part.CopyFrom(request)
    limit = request.limit
    returned = 0
    size = FIRST_STREAM_CHUNK_KEYS
    total: int | None = None
    revision = 0
    while True:
        part.limit = min(size, limit - returned) if limit > 0 else size
        first = total is None
        linearizable = first and not request.serializable
        read_at, result = await _page(node, part, caller, linearizable=linearizable)
        if first:
            total = result.count
            revision = read_at
            part.revision = request.revision if request.revision > 0 else revision
        returned += result.returned
        if not result.more or (limit > 0 and returned >= limit):
            break
        yield revision, _without_totals(result), False
        part.key = result.last_key + b"\x00"
        size = _next_size(size, sum(map(len, result.chunks)), max_bytes)
    assert total is not None
    more = b"\x18\x01" if result.more else b""
    count = b"\x20" + varint(total) if total else b""
    yield revision, _without_totals(result) + more + count, True


def _next_size(size: int, body_bytes: int, max_bytes: int) -> int:
    """Returns the key count of the next chunk, doubled or halved to stay near `max_bytes`."""
    if body_bytes * 2 <= max_bytes:
        return min(size * 2, MAX_STREAM_CHUNK_KEYS)
    if body_bytes > max_bytes:
        return max(size // 2, 1)
    return size


async def _page(
    node: StateReader, request: rpc_pb2.RangeRequest, caller: Caller | None, *, linearizable: bool
) -> _Page:
    frozen = rpc_pb2.RangeRequest()
    frozen.CopyFrom(request)
    reading = partial(_read_range, frozen, caller)
    return await node.read_async(reading, linearizable=linearizable, caller=caller)
