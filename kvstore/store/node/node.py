"""One running member, as the front doors see it.

This is the facade over the core and the loop: whatever a request needs is one call here. The calls
that come often take a callback (`done(value, error)`, called exactly once, on the loop) and cost
neither a task nor a future; the rare ones are coroutines. Everything runs on the event loop on
which `start` ran.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import TypeVar

from kvstore import errors
from kvstore.base.metrics import Durations, Metrics
from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2
from kvstore.store.machine import MEMBER, Asker, Job, Machine, Result, View
from kvstore.store.machine.batch import largest, settled_items
from kvstore.store.machine.command import BatchItem, CommandKind, batch_payload
from kvstore.store.machine.leases import settled_grant
from kvstore.store.machine.membership import Member
from kvstore.store.machine.quota import batch_cost
from kvstore.store.node.answers import (
    Answer,
    BatchAnswer,
    HashAnswer,
    LeaseTimes,
    NodeStatus,
    batch_answer,
    encode_header,
)
from kvstore.store.node.callbacks import Done, awaited, converted
from kvstore.store.node.config import NodeConfig
from kvstore.store.node.data.backups import Pack, Warn
from kvstore.store.node.errors import BadConfiguration, StopKind, StopReason
from kvstore.store.node.history_hashes import HistoryHashes
from kvstore.store.node.host import Host, OsHost
from kvstore.store.node.lease_calls import LeaseCalls
from kvstore.store.node.lifecycle import Running, launch
from kvstore.store.node.limits import LARGE_ANSWER_BYTES
from kvstore.store.node.maintenance import Duties
from kvstore.store.node.member_calls import Handler, LeaderCalls
from kvstore.store.node.member_changes import MemberChanges
from kvstore.store.node.member_hooks import Overlay
from kvstore.store.node.pending_renewals import PendingRenewals
from kvstore.store.node.range_responses import LargeResponses
from kvstore.store.node.range_streams import range_chunks
from kvstore.store.node.read_queue import Caller, Read, Reading
from kvstore.store.node.status import KeyCount, status_of
from kvstore.store.node.transport import PeerNetwork
from kvstore.store.node.users import Users
from kvstore.store.watch.hub import WatchHub

__all__ = ("CommandKind", "Node")

_LOG = logging.getLogger(__name__)
T = TypeVar("T")


class Node:
    """One member of a cluster. `start` it, serve from it, `stop` it; it is not started twice."""

    running: Running  # the parts of the member, once it is started

    def __init__(
        self,
        config: NodeConfig,
        metrics: Metrics | None = None,
        *,
        network: PeerNetwork,
        host: Host | None = None,
    ) -> None:
        """`network`: how members reach each other (`peers.TcpNetwork` in a server).

        `host`: the machine underneath. By default that is the one on which this process runs.
        """
        self.config = config
        self._network = network
        self.metrics = metrics or Metrics()
        self._host = host or OsHost(self.metrics.backend_commit_seconds.time)
        self.cluster_id = self.member_id = 0
        self.began_at = 0  # the revision that its data directory had when it started
        self.waits_for = ""  # why a start takes long, in words: for whom a founder waits
        self._stop_reason: asyncio.Future[StopReason] | None = None
        self._stopped = False
        self._header: tuple[int, int, bytes] = (-1, -1, b"")
        self._large_responses = LargeResponses(lambda: self.running.answers)
        self._keys = KeyCount(lambda: self.machine, self.range)
        self.users = Users(self, lambda name: self.duties.features.demand(name))

    # ---- life ------------------------------------------------------------------------------

    async def start(self) -> None:
        """Opens the data directory and joins the cluster; raises StartupError with a sentence.

        A start that fails or is cancelled takes down by itself what it had put up.
        """
        assert not hasattr(self, "running"), "a node is started once"
        self._stop_reason = asyncio.get_running_loop().create_future()
        tell = partial(setattr, self, "waits_for")
        running = self.running = await launch(
            self.config, self.metrics, self.header, self._host, self._network, self._fail, tell
        )
        self.cluster_id, self.member_id = running.cluster_id, running.member_id
        core, loop = running.core, running.loop
        self.began_at = core.applier.machine.revision
        self._leases = LeaseCalls(self, core, loop, running.calls, running.space)
        self.renewals = PendingRenewals(running.calls, self._leases, self.users)
        self._changes = MemberChanges(self, running)
        self._hashes = HistoryHashes(running.calls, self.reading, lambda: self.connected_members)
        self.duties = Duties(self, running, self._changes.news)
        for part in (self._leases, self.renewals, self._changes, self._hashes, self.duties):
            running.answer_all(part.answer_table())
        try:
            await running.begin()
            self.duties.start()
        except BaseException as error:
            self._stopped = True
            await self.duties.stop()
            await running.end(clean=True)
            if not isinstance(error, OSError):
                raise
            urls = ", ".join(self.config.listen_peer_urls)
            raise BadConfiguration(f"cannot listen for peers at {urls}: {error}") from error

    async def stop(self) -> None:
        """Hands leadership over, answers what waits, and closes the files. May be called twice."""
        if not hasattr(self, "running") or self._stopped:
            return
        self._stopped = True
        reason = StopReason(StopKind.ASKED, "asked to stop")
        ended = self._stop_reason
        assert ended is not None
        clean = not ended.done() or not ended.result().fatal
        self.renewals.close()
        await self.duties.stop()
        await self.running.end(clean=clean)
        if not ended.done():
            ended.set_result(reason)

    def turn_away(self) -> None:
        """Refuses the writes that wait for a leader, because this member is about to stop."""
        self.running.core.turn_away()

    async def wait_stopped(self) -> StopReason:
        """Returns when the member has ended or must end. The caller then calls `stop`."""
        assert self._stop_reason is not None, "the node was not started"
        return await asyncio.shield(self._stop_reason)

    def _fail(self, reason: StopReason) -> None:
        assert self._stop_reason is not None
        if not self._stop_reason.done():
            self._stop_reason.set_result(reason)

    # ---- readings --------------------------------------------------------------------------

    @property
    def machine(self) -> Machine:
        """The state machine as of the last commit."""
        return self.running.core.applier.machine

    @property
    def watches(self) -> WatchHub:
        """The hub where watch streams are opened."""
        return self.running.core.hub

    @property
    def calls(self) -> LeaderCalls:
        """Questions to other members."""
        return self.running.calls

    @property
    def term(self) -> int:
        """The Raft term."""
        return self.running.core.term

    @property
    def leader_id(self) -> int:
        """The member that leads; 0 if none is known."""
        return self.running.core.leader_id

    @property
    def is_leader(self) -> bool:
        """True while this member believes that it leads."""
        return self.running.core.is_leader

    @property
    def is_learner(self) -> bool:
        """True while this member has no vote."""
        member = self.machine.members.get(self.member_id)
        return member is not None and member.is_learner

    @property
    def stands_aside(self) -> bool:
        """True while this member takes no part in the cluster because its disk is full or hangs."""
        return self.running.space.aside

    @property
    def aside_for(self) -> EtcdError | None:
        """The error that clients get from a member that stands aside; None while it takes part."""
        space = self.running.space
        return space.problem if space.aside else None

    @property
    def joined(self) -> bool:
        """False while the state is older than this member, which was added and has yet to catch up.

        A member that founded the cluster, or has once caught up, stays in its own state for good.
        """
        return self.member_id in self.machine.members

    @property
    def revision(self) -> int:
        """The store's revision."""
        return self.running.core.applier.machine.revision

    @property
    def compact_revision(self) -> int:
        """The newest compacted revision; -1 if nothing was ever compacted."""
        return self.machine.compact_revision

    @property
    def lease_count(self) -> int:
        """How many leases there are."""
        return len(self.machine.leases)

    @property
    def key_count(self) -> int | None:
        """How many keys there are. None while they are counted for the first time."""
        return self._keys.read()

    @property
    def apply_durations(self) -> Durations:
        """How long it took to apply batches."""
        return self.running.core.applier.durations

    @property
    def disk_problem(self) -> str:
        """What clients are told about trouble with the disk; empty if there is none."""
        problem = self.running.space.problem
        return "" if problem is None else problem.message

    @property
    def pending_proposals(self) -> int:
        """How many changes were handed in here and are not applied yet."""
        return len(self.running.core.proposals)

    @property
    def remote_members(self) -> list[int]:
        """Ids of all other members, ascending."""
        return sorted(self.machine.members.keys() - {self.member_id})

    @property
    def connected_members(self) -> list[int]:
        """Ids of the other members to which this one is connected."""
        return self.running.connected_members

    @property
    def stopped(self) -> bool:
        """True once the member has ended or must end."""
        return self._stopped or (self._stop_reason is not None and self._stop_reason.done())

    @property
    def cluster_version(self) -> str:
        """The agreed version, such as "3.6.0"; empty if it is not decided yet."""
        return self.machine.cluster_version

    def clock(self) -> float:
        """Seconds of the member's monotonic clock."""
        return self.running.core.clock()

    def lease_clock(self) -> float:
        """Seconds of the clock that leases expire by, which stops while this member is stalled."""
        core = self.running.core
        return core.lease_clock.at(core.clock())

    def wall_ms(self) -> int:
        """Unix time by this machine's clock, in milliseconds: for people, never for deadlines."""
        return int(self._host.wall_s() * 1000)

    def header(self, revision: int) -> bytes:
        """The encoded `header` field that goes in front of a response; revision 0 is left out."""
        term = self.running.core.term
        cached = self._header
        if cached[0] == revision and cached[1] == term:
            return cached[2]
        encoded = encode_header(self.cluster_id, self.member_id, revision, term)
        self._header = (revision, term, encoded)
        return encoded

    def status(self) -> NodeStatus:
        """How this member is doing, and what is wrong with it."""
        return status_of(self)

    # ---- writes and reads ------------------------------------------------------------------

    def write(
        self, kind: int, payload: bytes, done: Done[Result], asker: Asker | None = None
    ) -> None:
        """Replicates a command. `done` gets its Result (revision, body) or the error.

        `asker`: the client who wants it. None stands for an unknown one, who can do little
        once there are users.
        """
        running = self.running
        if running.space.refusal is not None:
            done(None, running.space.refusal)
            return
        if kind == CommandKind.COMPACT:
            payload = self._hashes.compaction(payload)
        elif kind == CommandKind.LEASE_GRANT:
            payload = settled_grant(payload, self.machine.config.min_lease_ttl_s)
        running.core.write(kind, payload, done, asker)
        running.loop.wrote()

    async def submit(self, kind: int, payload: bytes, asker: Asker | None = None) -> Result:
        """`write` for coroutines: returns the Result, raises the error."""
        return await awaited(lambda done: self.write(kind, payload, done, asker))

    def range(
        self, request: rpc_pb2.RangeRequest, done: Done[Answer], caller: Caller | None = None
    ) -> None:
        """Reads a range; `done` gets an Answer. Linearizable unless `request.serializable`."""

        def reading(view: View) -> Job[Answer]:
            if caller is not None and view.auth.enabled:
                view.permit_range(caller.asker, request)
            answer = yield from view.range(request)
            return Answer(view.revision, answer.body)

        self.read(
            reading,
            done,
            linearizable=not request.serializable,
            caller=caller,
            short=not request.range_end,
        )

    def range_response(
        self, request: rpc_pb2.RangeRequest, done: Done[bytes], caller: Caller | None = None
    ) -> None:
        """Like `range`, but `done` gets the whole RangeResponse with its header."""

        def reading(view: View) -> Job[tuple[int, list[bytes]]]:
            if caller is not None and view.auth.enabled:
                view.permit_range(caller.asker, request)
            answer = yield from view.range(request)
            return view.revision, answer.chunks

        def put_together(found: tuple[int, list[bytes]] | None, error: EtcdError | None) -> None:
            if found is None:
                done(None, error)
                return
            revision, chunks = found
            parts = (self.header(revision), *chunks)
            size = sum(map(len, parts))
            if size < LARGE_ANSWER_BYTES:
                done(b"".join(parts), None)
            else:
                self._large_responses.join(parts, size, done)

        self.read(
            reading,
            put_together,
            linearizable=not request.serializable,
            caller=caller,
            short=not request.range_end,
        )

    def read_txn(
        self,
        request: rpc_pb2.TxnRequest,
        serializable: bool,
        done: Done[Answer],
        caller: Caller | None = None,
    ) -> None:
        """Runs a transaction that only reads; `done` gets an Answer."""

        def reading(view: View) -> Job[Answer]:
            if caller is not None and view.auth.enabled:
                yield from view.permit_txn(caller.asker, request)
            body = yield from view.read_txn(request)
            return Answer(view.revision, body)

        self.read(reading, done, linearizable=not serializable, caller=caller)

    def read(
        self,
        start: Reading[T],
        done: Done[T],
        *,
        linearizable: bool,
        caller: Caller | None = None,
        short: bool = False,
    ) -> None:
        """Runs any reading of a view. `Read` explains `caller` and `short`."""
        running = self.running
        if linearizable and running.space.aside:
            done(None, self.aside_for)
            return
        running.core.read(Read(start, done, caller, short), linearizable=linearizable)
        running.loop.wake()

    async def reading(
        self, start: Reading[T], *, linearizable: bool, caller: Caller | None = None
    ) -> T:
        """`read` for coroutines."""
        return await awaited(
            lambda done: self.read(start, done, linearizable=linearizable, caller=caller)
        )

    def range_chunks(
        self, request: rpc_pb2.RangeRequest, max_bytes: int, caller: Caller | None = None
    ) -> AsyncIterator[tuple[int, bytes, bool]]:
        """Reads a range in pieces: (revision, RangeResponse without header,
        whether it is the last)."""
        return range_chunks(self, request, max_bytes, caller)

    async def linearize(self) -> None:
        """Returns when the state here is at least as new as the cluster's was at the call."""
        if (aside_for := self.aside_for) is not None:
            raise aside_for

        def confirm(done: Done[None]) -> None:
            self.running.core.confirm(lambda error: done(None, error))
            self.running.loop.wake()

        await awaited(confirm)

    def over_quota(self, cost_bytes: int) -> bool:
        """Whether a write of this cost does not fit. If so, the NOSPACE alarm is raised.

        Raises DISK_SPACE_LOW if it is not the quota but the disks that have no room.
        """
        if self.running.space.lacking:
            raise errors.DISK_SPACE_LOW
        if not self.machine.over_quota(cost_bytes):
            return False
        self.duties.alarm_soon(rpc_pb2.NOSPACE)
        return True

    def batch(
        self,
        items: Sequence[BatchItem],
        done: Done[BatchAnswer],
        *,
        if_term: int = 0,
        asker: Asker | None = MEMBER,
    ) -> None:
        """Replicates many independent changes of single keys as one entry, in one revision.

        `asker`: the client who wants it; by default it is the member's own work. `done` gets a
        BatchAnswer with the outcome of each item. With `if_term`, nothing is applied in any other
        term. The batch is refused as a whole if an item is too large for a client's request, or if
        it puts something while the database is full.
        """
        assert all(item.key for item in items), "an item without a key"
        if asker is not MEMBER and largest(items) > self.config.max_request_bytes:
            done(None, errors.REQUEST_TOO_LARGE)
            return
        cost = batch_cost(items)
        if cost and self.running.space.lacking:
            done(None, errors.DISK_SPACE_LOW)
            return
        if cost and self.over_quota(cost):
            done(None, errors.NO_SPACE)
            return
        items = settled_items(items, self.machine.config.min_lease_ttl_s)
        payload = batch_payload(self.wall_ms(), if_term, items, settled=True)
        self.write(CommandKind.BATCH, payload, converted(batch_answer, done), asker)

    async def submit_batch(
        self, items: Sequence[BatchItem], *, if_term: int = 0, asker: Asker | None = MEMBER
    ) -> BatchAnswer:
        """`batch` for coroutines: returns the answer, raises the error."""
        return await awaited(lambda done: self.batch(items, done, if_term=if_term, asker=asker))

    def answer_first(self, write_answers: Callable[[], None]) -> None:
        """From now on a plain put that is committed alone is answered before it is applied.

        `write_answers` sends at once what `done` was given. The apply follows before anything else
        is looked at, so nobody can tell the difference.
        """
        self.running.core.applier.write_answers = write_answers

    # ---- a layer on top --------------------------------------------------------------------

    def support(self, overlay: Overlay) -> None:
        """From now on `overlay` is told what happens in this member. There can be only one."""
        self.running.support(overlay)

    def answer(self, method: str, handler: Handler) -> None:
        """From now on `handler` answers members that ask `method` (by `calls.ask`)."""
        self.running.answer(method, handler)

    # ---- leases ----------------------------------------------------------------------------

    def new_lease_id(self) -> int:
        """A positive 63-bit lease id that no other member gives out."""
        return self._leases.new_id()

    def lease_list(self) -> list[int]:
        """Ids of all leases here; on the leader those that end soonest come first."""
        return self._leases.ids()

    def lease_keep_alive(self, lease_id: int, done: Done[int], permitted: bool = False) -> None:
        """Renews a lease (see `lease_calls`); `done` gets the TTL, 0 if there is none."""
        self._leases.keep_alive(lease_id, done, permitted)

    def renew_at_once(self, lease_id: int) -> int:
        """Renews a lease if that takes no waiting. Returns the TTL, or 0 if nothing was done."""
        return self._leases.renew_at_once(lease_id)

    def renew_leases(
        self, lease_ids: Sequence[int], done: Done[list[int]], permitted: bool = False
    ) -> None:
        """Renews MAX_RENEWALS_PER_CALL at most; `done` gets their TTLs, 0 where there is none."""
        self._leases.renew(lease_ids, done, permitted)

    def expiring(self, lease_ids: Sequence[int]) -> None:
        """The holder of these leases is ending them now, so the leader renews them no more."""
        core = self.running.core
        core.lessor.expiring(lease_ids, core.clock())

    async def lease_time_to_live(self, lease_id: int, keys: bool) -> LeaseTimes:
        """Remaining and granted time, as the leader counts them; ttl is -1 if there is no lease."""
        return await self._leases.times(lease_id, keys)

    # ---- members ---------------------------------------------------------------------------

    async def members(self, linearizable: bool) -> list[Member]:
        """All members by id; with `linearizable`, as of now or later."""
        if linearizable:
            await self.linearize()
        return sorted(self.machine.members.values())

    async def member_add(
        self, peer_urls: list[str], is_learner: bool
    ) -> tuple[Member, list[Member]]:
        """Adds a member that is about to be started. Returns it and all members."""
        return await self._changes.add(tuple(peer_urls), is_learner)

    async def member_remove(self, member_id: int) -> list[Member]:
        """Removes a member for good. Its id cannot come back."""
        return await self._changes.remove(member_id)

    async def member_update(self, member_id: int, peer_urls: list[str]) -> list[Member]:
        """Replaces a member's peer URLs."""
        return await self._changes.update(member_id, tuple(peer_urls))

    async def member_promote(self, member_id: int) -> list[Member]:
        """Gives a learner that has caught up a vote."""
        return await self._changes.promote(member_id)

    async def move_leader(self, target: int, timeout_s: float) -> None:
        """Hands leadership to a voter. Only the leader can do that."""
        await self._changes.move_leader(target, timeout_s)

    # ---- maintenance -----------------------------------------------------------------------

    def alarms(self) -> list[tuple[int, int]]:
        """Active alarms as (member id, type)."""
        return sorted(self.machine.alarms)

    async def hash_kv(self, revision: int) -> HashAnswer:
        """The hash of this member's history up to a revision (0: the present one)."""
        return await self._hashes.at(revision)

    async def hash(self) -> int:
        """A hash of this member's whole state."""
        return await self.reading(View.hash, linearizable=False)

    async def defragment(self) -> None:
        """Rewrites the store's file without its free space. Meanwhile nothing is applied."""
        await self.running.swaps.defragment()

    def when_swept(self, done: Callable[[], None]) -> None:
        """Calls `done` once this member's store holds nothing that was compacted."""
        self.running.when_swept(done)

    def backup(self, chunk: int, pack: Pack[T], warn: Warn | None = None) -> AsyncIterator[T]:
        """Streams a snapshot file as messages that `pack` builds from its chunks in a thread."""
        return self.running.backups.messages(chunk, pack, warn)

    def free_disk_bytes(self) -> int:
        """Space left on the fullest disk to which this member writes, as of a moment ago."""
        return self.running.space.free_bytes
