"""Assembles, starts and stops the components of a member.

`launch` opens the files and builds the components, `MemberRuntime.start` starts them, and
`MemberRuntime.stop` stops them in reverse order. While the member runs, its loop delegates
everything outside the core to `MemberRuntime`: peers, snapshots and the background compaction
sweep.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from kvstore.base.memory import MEMORY
from kvstore.base.metrics import Metrics
from kvstore.base.supervisor import Supervisor
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.core import MemberCore
from kvstore.store.member.core_counters import CoreCounters
from kvstore.store.member.data.backups import Backups
from kvstore.store.member.data.bootstrap import OpenedMember, open_member
from kvstore.store.member.data.disk_monitor import DiskMonitor
from kvstore.store.member.data.disk_space import DiskSpace
from kvstore.store.member.data.empty_start import GENESIS
from kvstore.store.member.data.first_member import ConflictMarker
from kvstore.store.member.data.scrubber import Scrubber
from kvstore.store.member.data.snapshot_installer import SnapshotInstaller
from kvstore.store.member.data.snapshot_sender import SnapshotSender
from kvstore.store.member.data.snapshots import Snapshots
from kvstore.store.member.data.store_streams import StoreStreams
from kvstore.store.member.data.store_swaps import StoreSwaps
from kvstore.store.member.errors import StopKind, StopReason
from kvstore.store.member.host import Host
from kvstore.store.member.limits import STOP_TRANSFER_S
from kvstore.store.member.loop import MemberLoop
from kvstore.store.member.membership.peer_history import PeerHistoryCheck
from kvstore.store.member.membership.peer_version import version_rejection
from kvstore.store.member.peer_rpc import Handler, PeerRpcClient, serve_call
from kvstore.store.member.sweep_pacer import SweepPacer
from kvstore.store.member.timing import Timing
from kvstore.store.member.transport import (
    Cluster,
    JoinStatusLookup,
    LocalMember,
    PeerNetwork,
)
from kvstore.store.member.worker import Report, Worker
from kvstore.store.member.writes.proposals import RequestIds
from kvstore.store.statemachine import MemberRecord, StateMachine, StateView
from kvstore.store.storage.errors import StorageError
from kvstore.store.watch.hub import WatchHub
from raft.config import Config
from raft.errors import RaftError
from raft.messages import Message
from raft.node import Persist, RaftNode
from raft.types import Fetch, Role

_LOG = logging.getLogger(__name__)
_LEAVE_ELECTIONS = 3
"""The number of election timeouts for which a removed member stays connected."""
_REMOVED = "this member was removed from the cluster"
_WATCH_RESPONSE_SLACK_BYTES = 512 * 1024
"""The amount by which a watch response may exceed the request size limit, as in etcd."""


async def launch(
    config: MemberConfig,
    metrics: Metrics,
    header: Callable[[int], bytes],
    host: Host,
    network: PeerNetwork,
    supervisor: Supervisor,
    join_status: JoinStatusLookup,
    fail: Callable[[StopReason], None],
    report_waiting: Callable[[str], None],
) -> MemberRuntime:
    """Opens or creates the member's files and builds its components. Raises StartupError.

    `header` encodes the header of a watch response. `join_status` responds to members that have no
    data, and is not called before `MemberRuntime.start`. `fail` is called with the reason when the
    member must stop. `report_waiting` receives a description of what the startup is waiting for.
    """
    copies = host.worker("kvstore-copy")
    try:
        opened = await open_member(config, host, copies, network, report_waiting)
        try:
            return MemberRuntime(
                config,
                metrics,
                header,
                host,
                opened,
                copies,
                network,
                supervisor,
                join_status,
                fail,
            )
        except BaseException:
            await copies.run(opened.files.close)
            raise
    except BaseException:
        await copies.close()
        raise


class MemberRuntime:
    """The components of a started member."""

    def __init__(
        self,
        config: MemberConfig,
        metrics: Metrics,
        header: Callable[[int], bytes],
        host: Host,
        opened: OpenedMember,
        copies: Worker,
        network: PeerNetwork,
        supervisor: Supervisor,
        join_status: JoinStatusLookup,
        fail: Callable[[StopReason], None],
    ) -> None:
        # Settings, and threads for blocking work.
        self.config = config
        self.metrics = metrics
        self.opened = opened
        self.network = network
        self.copies = copies
        self.response_worker = host.worker("kvstore-answers")
        self.log_reads = host.worker("kvstore-log")
        self.cluster_id = opened.cluster_id
        self.member_id = opened.member_id
        self.timing = Timing(config.heartbeat_ms, max(2, config.election_ms // config.heartbeat_ms))
        self._supervisor = supervisor
        self._fail = fail
        self._loop = asyncio.get_running_loop()
        self._seeds = opened.seeds
        self._connected: dict[int, MemberRecord] = {}
        # The state of the membership and the lifecycle.
        self._leaving: dict[int, MemberRecord] = {}
        self._durable_members: Mapping[int, MemberRecord] = {}
        self._stopped = False
        self._discarded_because = ""
        self.muted_peers: set[int] = set()
        """The peers whose Raft messages are dropped instead of sent."""
        self.is_closing_files = False
        """Whether `stop` is waiting for the last writes and syncs, or was canceled meanwhile."""
        self._counters = CoreCounters(metrics)
        self._campaigns_first = opened.campaigns_first and config.initial_election_tick_advance
        self._tick_subscribers: list[Callable[[], None]] = []
        self._rpc_handlers: dict[str, Callable[[bytes], Awaitable[bytes]]] = {}
        # What the peer transport reports to.
        self.disk_monitor = DiskMonitor(self)
        self.removal_notified = asyncio.Event()
        """Set when this member has applied its own removal, or a peer has rejected it as
        removed."""
        # The core, its loop and the peer transport.
        own = self._local(opened, join_status)
        self.peers = network.connect(own)
        self.core = self._build_core(header, host, opened)
        self.loop = MemberLoop(
            self.core,
            opened.wal,
            host.worker("kvstore-wal"),
            self,
            metrics,
            fail=self._failed,
            fsync=not config.unsafe_no_fsync,
        )
        self.peer_rpc = PeerRpcClient(
            self.peers, own, lambda: self.core.leader_id, self.timing.request_s
        )
        self.space = DiskSpace(self, supervisor.scope("disk space"))
        self.snapshots = Snapshots(self, supervisor.scope("snapshots"))
        self.streams = StoreStreams(self, partial(host.worker, "kvstore-stream"))
        self.backups = Backups(self)
        self.swaps = StoreSwaps(self)
        self.sender = SnapshotSender(
            self, supervisor.scope("snapshot sender"), partial(host.worker, "kvstore-stream")
        )
        self.installer = SnapshotInstaller(self)
        self.scrubber = Scrubber(self)
        self.sweep = SweepPacer(config, self.core, self.loop, self.space.growth)
        marker = ConflictMarker(config, host, self.log_reads, self.member_id)
        self._peer_history = PeerHistoryCheck(self, supervisor.scope("peer history"), marker, fail)

    @property
    def repairing(self) -> bool:
        """Whether this member is getting lost entries from its peers, or has yet to apply them."""
        return self.core.machine.applied_term < self.opened.start.repair_term

    # ---- building --------------------------------------------------------------------------

    def _build_core(
        self, header: Callable[[int], bytes], host: Host, opened: OpenedMember
    ) -> MemberCore:
        config = self.config
        start = opened.start
        raft = RaftNode(
            Config(
                opened.member_id,
                election_ticks=self.timing.election_ticks,
                pre_vote=config.pre_vote,
                write_stall_timeouts=self.timing.disk_stall_timeouts,
                votes_from_term=start.votes_from_term,
                repair_term=start.repair_term,
                random=host.below,
            ),
            hard_state=start.hard_state,
            conf=start.conf,
            snapshot=start.base,
            entries=start.entries,
            applied=opened.machine.applied_index,
            unloaded=start.unloaded,
        )
        return MemberCore(
            member_id=opened.member_id,
            raft=raft,
            encode_log=opened.wal.encode,
            hard_state=start.hard_state,
            machine=opened.machine,
            hub=WatchHub(
                _History(self, opened),
                header,
                max_response_bytes=config.max_request_bytes + _WATCH_RESPONSE_SLACK_BYTES,
                random=host.below,
                on_behind=lambda: self.loop.wake(),
                memory=MEMORY,
            ),
            timing=self.timing,
            clock=self._loop.time,
            request_ids=RequestIds(opened.member_id, host.below(1 << 48)),
            connected_since=lambda peer_id: self.peers.active_since(peer_id),
            max_request_bytes=config.max_request_bytes,
            catchup_entries=config.snapshot_catchup_entries,
            wall_s=host.wall_s,
            lease_checkpoints=config.lease_checkpoints,
            on_members=self._update_peers,
            call_from_thread=lambda call: self.loop.call_from_thread(call),
        )

    def _local(self, opened: OpenedMember, join_status: JoinStatusLookup) -> LocalMember:
        for method, handler in self.disk_monitor.rpc_handlers().items():
            self.register_rpc(method, handler)

        return LocalMember(
            cluster_id=opened.cluster_id,
            member_id=opened.member_id,
            config=self.config,
            metrics=self.metrics,
            supervisor=self._supervisor.scope("peers"),
            snapshot_dir=opened.files.snapshot_dir,
            received_store=opened.files.received_store,
            on_messages=lambda arrived: self.loop.receive(self.disk_monitor.admitted(arrived)),
            on_unreachable=lambda peer_id: self.core.report_unreachable(peer_id),
            on_snapshot=lambda message, path: self.installer.received(message, path),
            prepare_snapshot=lambda meta, path: self.installer.prepare(meta, path),
            on_snapshot_offered=lambda size, transfer: self.installer.offered(size, transfer),
            rpc_handlers=self._rpc_handlers,
            cluster=self._cluster,
            removed=lambda member_id: member_id in self.core.machine.removed_members,
            on_removed=self.removal_notified.set,
            join_status=join_status,
            admits=lambda member_id, urls: self._peer_history.admits(member_id, urls),
            version_rejection=lambda peer_id: version_rejection(self.peer_rpc, peer_id),
            repairing=lambda: self.repairing,
            incarnation=lambda: self.core.machine.incarnation,
            directory_id=opened.directory_id,
        )

    def _cluster(self) -> Cluster:
        members = tuple(self.durable_members().values()) or self._seeds
        return Cluster(self.cluster_id, () if self.repairing else members)

    def register_rpc(self, method: str, handler: Handler) -> None:
        """Registers the handler of a peer RPC."""
        self._rpc_handlers[method] = lambda payload: serve_call(handler, payload)

    def subscribe_to_ticks(self, callback: Callable[[], None]) -> None:
        """Calls `callback` after every tick."""
        self._tick_subscribers.append(callback)

    # ---- lifecycle -------------------------------------------------------------------------

    async def start(self) -> None:
        """Starts the peer transport, the loop and periodic snapshots."""
        await self.peers.start()
        self._update_peers()
        self.loop.start()
        if self.config.initial_election_tick_advance:
            self._advance_election()
        self.snapshots.start()
        self.space.start()

    def _advance_election(self) -> None:
        """Starts the first election without waiting for a timeout.

        A sole voter campaigns immediately. In a new cluster, one initial member campaigns once a
        majority is connected. Its pre-vote is not binding and may be retried, because replies can
        be lost while connections are being established.

        Members that reached different peers at bootstrap may each expect to campaign. A second
        campaign could unseat the winner of the first, so a member defers to a connected voter with
        a lower ID, and stops once any election has begun.
        """
        voters = self.core.raft.conf.voters
        connected = [voter for voter in voters if self.peers.active_since(voter) is not None]
        if self.core.raft.term > GENESIS[1]:
            self._campaigns_first = False
        first = self._campaigns_first and all(self.member_id <= voter for voter in connected)
        ready = voters == (self.member_id,) or (first and len(connected) >= len(voters) // 2)
        if self.core.leader_changes:
            # A leadership transfer leaves the cluster briefly without a leader, which must not
            # trigger another campaign.
            self._campaigns_first = False
        elif ready and self.core.raft.role is not Role.CANDIDATE:
            self.core.raft.campaign()
            self.loop.wake()

    async def stop(self, *, clean: bool) -> None:
        """Stops all components in order. With `clean`, the store is marked as cleanly closed."""
        self._stopped = True
        self._peer_history.close()
        self.opened.files.end_bulk()
        if clean and self.core.is_leader:
            await self.hand_over(self.disk_monitor.leader_candidates)
        await self.snapshots.stop()
        await self.sender.stop()
        self.core.close()
        self.peer_rpc.close()
        await self.peers.stop()
        self.is_closing_files = True
        if clean:
            await self._drain()
        await self.swaps.close()
        await self.space.stop()
        await self.loop.stop()
        await self.log_reads.close()
        self.opened.files.freeze_sizes()
        await self.copies.run(lambda: self._close_files(clean))
        self.is_closing_files = False
        await self.copies.close()
        await self.response_worker.close()

    def discard_state(self, reason: StopReason) -> None:
        """Stops serving at once. `stop` then leaves the files for a repair from peers."""
        self._discarded_because = reason.message
        self._fail(reason)
        self.core.close()

    def _close_files(self, clean: bool) -> None:
        if self._discarded_because:
            self.opened.files.set_state_aside(self._discarded_because)
            self.opened.wal.mark_incomplete(self.core.raft.term)
        self.opened.wal.close()
        self.opened.files.close(clean=clean)

    async def hand_over(self, voters: Iterable[int]) -> None:
        """Transfers leadership to the most up-to-date of `voters`, to avoid an election timeout."""
        deadline = self._loop.time() + min(STOP_TRANSFER_S, 3 * self.timing.election_s)
        candidates = set(voters) - {self.member_id}
        while self.core.is_leader and (left_s := deadline - self._loop.time()) > 0:
            # Other members may be stopping too, so skip those that have disconnected.
            candidates = {
                candidate
                for candidate in candidates
                if self.peers.active_since(candidate) is not None
            }
            if not candidates:
                return
            progress = self.core.raft.progress()
            # Prefer recently active members, but do not require it, because every quorum check
            # resets that flag.
            target = max(candidates, key=lambda h: (progress[h].recent_active, progress[h].match))
            if await self.transfer(target, left_s):
                return
            candidates.remove(target)

    async def _drain(self) -> None:
        """Waits for the in-flight WAL write, apply and reads, and writes the final hard state."""
        deadline = self._loop.time() + STOP_TRANSFER_S
        core = self.core
        core.applier.pause()
        while self._loop.time() < deadline:
            if core.persisting is None and core.applier.idle and core.jobs.idle:
                break
            self.loop.wake()
            await asyncio.sleep(0.001)
        final_batch = core.final_batch() if core.persisting is None else None
        if final_batch is not None:
            await self.loop.write_last(final_batch)

    async def transfer(self, target: int, timeout_s: float) -> bool:
        """Transfers leadership to `target`, and returns whether that succeeded."""
        try:
            self.core.raft.transfer_leader(target)
        except RaftError as error:
            _LOG.info("cannot transfer leadership: %s", error)
            return False
        self.loop.wake()
        deadline = self._loop.time() + timeout_s
        core = self.core
        while self._loop.time() < deadline and self.peers.active_since(target) is not None:
            if core.leader_id == target:
                return True
            if core.is_leader and core.raft.transferee != target:
                return False  # Raft has aborted the transfer.
            await asyncio.sleep(self.timing.tick_s / 10)
        return False

    def _failed(self, reason: StopReason) -> None:
        """Handles a fatal loop error, and prepares the repair of a corrupt file."""
        if reason.kind is StopKind.LOG:
            mark = partial(self.opened.wal.mark_incomplete, self.core.raft.term)
            self.loop.disk.submit(mark, lambda _value, _error: None)
            reason = StopReason(reason.kind, f"{reason.message}. The next start repairs the log.")
        if reason.kind is StopKind.STORE:
            # A snapshot would copy the corruption, and the WAL would then be truncated up to it.
            self.snapshots.hold_copies()
            try:
                self.opened.files.quarantine_store(reason.message)
                what_next = "The store will be rebuilt at the next start."
            except (StorageError, OSError) as error:
                what_next = (
                    f"The store could not be moved away ({error}); move it before the next start."
                )
            reason = StopReason(reason.kind, f"{reason.message} {what_next}")
        self._fail(reason)

    # ---- callbacks of the loop -------------------------------------------------------------

    def send(self, peer_id: int, messages: list[Message]) -> None:
        """Sends messages to a peer. They may be dropped."""
        if peer_id not in self.muted_peers:
            self.peers.send(peer_id, messages)

    def send_snapshot(self, peer_id: int) -> None:
        """Sends a snapshot to a peer, creating one if necessary."""
        self.sender.send(peer_id)

    def fetch(self, fetch: Fetch) -> None:
        """Reads entries from the WAL in the background.

        A read error is fatal if this member needs the entries itself. If a follower needs them, it
        is sent a snapshot instead, because the state already reflects them. (Otherwise this member
        would crash whenever it became the leader.)
        """
        reader = self.opened.wal.reader

        def report(entries: Any, error: BaseException | None) -> None:
            if error is None:
                self.loop.fetched(fetch, entries)
            elif fetch.peer == self.member_id or not isinstance(error, StorageError):
                self.loop.fail(error)
            else:
                _LOG.error(
                    "sending a snapshot to %x because the WAL cannot be read: %s", fetch.peer, error
                )
                raft = self.core.raft
                raft.compact_log(min(fetch.last, raft.applied_index))
                self.loop.fetched(fetch, [])

        def skip() -> None:
            self.core.raft.prefer_snapshot(fetch.peer)
            self.loop.fetched(fetch, [])

        if self.sender.is_faster_than_log(fetch):
            self._loop.call_soon(skip)
            return
        self.log_reads.submit(lambda: reader.read(fetch.first, fetch.last, fetch.max_bytes), report)

    def begin_install(self, persist: Persist) -> None:
        """Installs a received snapshot in the background. A failure stops the member."""
        self._supervisor.start_once("snapshot installation", partial(self._install, persist))

    async def _install(self, persist: Persist) -> None:
        try:
            await self.installer.install(persist)
        except Exception as error:
            self.loop.fail(error)

    def reserve_segment(self, size_bytes: int, write: Callable[[], None]) -> None:
        """Calls `write` once there is disk space for another WAL segment."""
        self.space.reserve_segment(size_bytes, write)

    def background(self) -> bool:
        """Runs one slice of the compaction sweep. Returns whether more is due."""
        return self.sweep.run_slice()

    def after_tick(self) -> None:
        """Updates the metrics and the durable member list, and runs per-tick work."""
        self._counters.export(self.core)
        for callback in self._tick_subscribers:
            callback()
        self.durable_members()
        self.scrubber.tick()
        self.space.growth.tick()
        if self._campaigns_first:
            self._advance_election()

    def retire(self, *, immediately: bool = False) -> None:
        """Stops this removed member, by default after a delay that lets its last messages out."""
        delay_s = 0.0 if immediately else self.timing.election_s
        self._loop.call_later(delay_s, self._fail, StopReason(StopKind.REMOVED, _REMOVED))

    def _update_peers(self) -> None:
        """Updates the peer connections to the current membership and the seed members.

        A removed member stays connected briefly, so that it learns of its removal.
        """
        machine = self.core.machine
        if self.core.removed:
            self.removal_notified.set()
        members = {m.id: m for m in self._seeds if m.id not in machine.removed_members}
        members.update(machine.members)
        members.pop(self.member_id, None)
        for member_id in self._connected.keys() - members.keys() - self._leaving.keys():
            self._leaving[member_id] = self._connected[member_id]
            self._loop.call_later(
                _LEAVE_ELECTIONS * self.timing.election_s, self._disconnect_removed, member_id
            )
        self._connected = members
        self.peers.update([*members.values(), *self._leaving.values()])
        self.core.observers.members_changed()

    def durable_members(self) -> Mapping[int, MemberRecord]:
        """Returns the latest membership that is durable on this member. Only this is sent to
        peers."""
        if self.core.raft.conf_on_disk:
            self._durable_members = self.core.machine.members
        return self._durable_members

    @property
    def connected_members(self) -> list[int]:
        """The sorted IDs of the other members that are connected."""
        others = sorted(self.core.machine.members.keys() - {self.member_id})
        return [peer for peer in others if self.peers.active_since(peer) is not None]

    def _disconnect_removed(self, member_id: int) -> None:
        del self._leaving[member_id]
        if not self._stopped:
            self._update_peers()

    # ---- files -----------------------------------------------------------------------------

    def submit_disk_read(self, operation: Callable[[], object], report: Report) -> None:
        """Runs a disk operation in a thread, because it may block on a stalled disk."""
        self.log_reads.submit(operation, report)

    def scratch_dir(self) -> Path:
        """Returns the directory for large temporary files, on the data disk."""
        return self.opened.files.scratch_dir()


class _History:
    """The current state machine, adapted for the watch hub."""

    def __init__(self, runtime: MemberRuntime, opened: OpenedMember) -> None:
        self._runtime = runtime
        self._first = opened.machine

    def _machine(self) -> StateMachine:
        core = getattr(self._runtime, "core", None)
        return self._first if core is None else core.machine

    @property
    def revision(self) -> int:
        return self._machine().revision

    def view(self) -> StateView:
        return self._machine().view()

    def unswept_view(self) -> StateView:
        return self._machine().unswept_view()

    def peek(self) -> StateView:
        return self._machine().peek()
