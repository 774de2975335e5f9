"""`Member.maintenance`: alarms, and background tasks such as auto-compaction and integrity checks.

Each task is an independent loop. Tasks make changes through the log like any client, so it is
harmless if one runs twice or on two members. Leader-only tasks are idle on other members.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from kvstore.base.backoff import Backoff
from kvstore.base.supervisor import Supervisor
from kvstore.errors import COMPACTED, DISK_SPACE_LOW, EtcdError, detach
from kvstore.pb import rpc_pb2
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.member.data.log_repair import how_to_salvage
from kvstore.store.member.data.sparse_pages import measure_sparse_bytes
from kvstore.store.member.limits import (
    CORRUPT_ALARM_CHECK_S,
    DEAD_SCAN_CHECK_S,
    DEAD_SCAN_DELAY_S,
    PUBLISH_RETRY_S,
    REPAIR_LOG_INTERVAL_S,
    REVISION_COMPACTION_CHECK_S,
    SNAPSHOT_RETRY_S,
    VERSION_CHECK_S,
)
from kvstore.store.member.maintenance.auto_defrag import AutoDefrag
from kvstore.store.member.maintenance.corruption_checker import CorruptionChecker
from kvstore.store.member.maintenance.feature_negotiator import FeatureNegotiator
from kvstore.store.member.maintenance.history_hashes import HistoryHashes
from kvstore.store.member.maintenance.space_manager import SpaceManager
from kvstore.store.member.maintenance.team_upkeep import TeamUpkeep
from kvstore.store.member.maintenance.wall_clocks import serve_clock
from kvstore.store.member.membership.join_checker import JoinChecker
from kvstore.store.member.membership.propagation import MembershipPropagation
from kvstore.store.member.membership.protection import PortProtection
from kvstore.store.member.membership.restored import RestoredStart
from kvstore.store.member.reads.staleness import StalenessLimit
from kvstore.store.member.replication.learner_relay import LearnerRelay
from kvstore.store.member.roles import WritingMember
from kvstore.store.member.runtime import MemberRuntime
from kvstore.store.statemachine import MEMBER, Job, StateView
from kvstore.store.statemachine.alarms import automatic
from kvstore.store.statemachine.command import CommandKind, member_attributes_payload
from kvstore.store.statemachine.limits import REVISION_GAPS_PREFIX
from kvstore.store.storage.errors import StorageError

_LOG = logging.getLogger(__name__)

CLUSTER_VERSION = "3.6.0"
"""The protocol version that a kvstore cluster agrees on."""


class PeriodicCompaction:
    """etcd's periodic compaction mode: compacts to the revision that was current one period ago.

    The revision is sampled every tenth of min(period, 1 h). The first compaction happens after one
    full period, and later ones every min(period, 1 h).
    """

    def __init__(self, period_s: float) -> None:
        assert period_s > 0, period_s
        self.interval_s = min(period_s, 3600.0) / 10
        self._history: deque[tuple[float, int]] = deque()
        self._period_s = period_s
        self.compacted_at: float | None = None

    def record(self, now: float, revision: int, *, may_compact: bool = True) -> int | None:
        """Records the current revision. Returns the revision to compact to, if a compaction is
        due."""
        self._history.append((now, revision))
        history, period_ago = self._history, now - self._period_s
        while len(history) > 1 and history[1][0] <= period_ago:
            history.popleft()
        sampled_at, target = history[0]
        if sampled_at > period_ago or not may_compact:
            return None
        since = None if self.compacted_at is None else now - self.compacted_at
        if since is not None and since < min(self._period_s, 3600.0):
            return None
        self.compacted_at = now
        return target


def _revision_before(count: int, view: StateView) -> Job[int]:
    """Returns the revision `count` writes ago, not counting those that were skipped."""
    gaps = [(first, first - last - 1) for last, first in view.lost_revisions]
    for key in (yield from view.keys(REVISION_GAPS_PREFIX)):
        gap = KeyValue.FromString(view.previous(key, view.revision) or b"")
        if gap.value.isdigit():
            gaps.append((gap.mod_revision, int(gap.value)))
    revision = view.revision - count
    for first_after, skipped in sorted(gaps, reverse=True):
        if first_after > revision:
            revision -= skipped
    return revision


class Maintenance:
    """Runs the background tasks of a member, and offers the maintenance of its files."""

    def __init__(
        self,
        member: WritingMember,
        runtime: MemberRuntime,
        supervisor: Supervisor,
        propagation: MembershipPropagation,
        restored: RestoredStart,
        protection: PortProtection,
    ) -> None:
        self._member = member
        self._runtime = runtime
        self._supervisor = supervisor
        self._propagation = propagation
        self._restored = restored
        self.protection = protection
        self.disk, self.backups = runtime.disk_monitor, runtime.backups
        self.hashes = HistoryHashes(member)
        self.corruption_checker = CorruptionChecker(member, runtime, self.raise_alarm)
        self.features = FeatureNegotiator(member)
        self.join_checker = JoinChecker(member, runtime)
        self.relay = LearnerRelay(member, runtime)
        self.staleness = StalenessLimit(member)
        serve_clock(member)
        self.quota = runtime.core.quota
        self.quota.subscribe_to_full(lambda: self.alarm_soon(rpc_pb2.NOSPACE))
        self._defrag = AutoDefrag(runtime)
        runtime.subscribe_to_ticks(self.check_quota)
        self._alarm_task: asyncio.Task[None] | None = None
        """The latest task of `alarm_soon`."""
        self._quota_checked_at = 0
        """The revision at the last quota check."""

    def start(self) -> None:
        """Starts all tasks that the configuration enables."""
        config, supervisor = self._member.config, self._supervisor
        self._quota_checked_at = self._member.revision
        supervisor.start("unstarted members", self.join_checker.warn_about_unstarted)
        supervisor.start("restore", self._restored.run)
        supervisor.start("port protection", self.protection.run)
        supervisor.start("publish", self._publish)
        supervisor.start("version", self._decide_version)
        supervisor.start("disk", self.disk.watch)
        supervisor.start("scrubber", self._runtime.scrubber.run)
        supervisor.start("repair", self._report_repair)
        supervisor.start("learner relay", self.relay.run)
        supervisor.start("features", self._decide_features)
        supervisor.start("teams", TeamUpkeep(self._member, self.features).run)
        if config.lease_checkpoints:
            needed = self._runtime.core.checkpointer.needs_feature
            supervisor.start("lease checkpoints", partial(self.features.enable_checkpoints, needed))
        if config.learner_max_staleness_s:
            supervisor.start("staleness limit", self.staleness.run)
        supervisor.start("removal", self._propagation.leave_when_removed)
        supervisor.start("membership propagation", self._propagation.resolve_without_leader)
        if config.auto_compaction_retention > 0:
            if config.auto_compaction_mode == "revision":
                supervisor.start("compaction", self._compact_by_revision)
            else:
                supervisor.start("compaction", self._compact_by_time)
        space = SpaceManager(
            self._member,
            self.quota,
            self.features,
            self._runtime.space.account,
            self._compact,
            self._is_store_usable,
            self._is_down,
            partial(measure_sparse_bytes, self._runtime.core),
        )
        supervisor.start("space", space.run)
        supervisor.start("sparse pages", space.watch_sparse_pages)
        supervisor.start("service history", space.trim_journal)
        supervisor.start("index of deleted keys", self._index_deleted_keys)
        supervisor.start("leadership transfer", self._defrag.hand_over_while_waiting)
        if config.auto_defrag:
            supervisor.start("defragmentation", self._defrag.run)
        if self._hash_check_s > 0:
            supervisor.start("hash check", self._compare)
            supervisor.start("CORRUPT alarm", self._resolve_corrupt_alarm)
        if config.watch_progress_interval_s > 0:
            supervisor.start("watch progress", self._progress)

    async def stop(self) -> None:
        """Cancels all tasks."""
        await self._supervisor.stop()

    async def defragment(self) -> None:
        """Rewrites the store file compactly. Raises EtcdError on failure or shutdown."""
        await self._runtime.swaps.defragment()

    def call_after_sweep(self, done: Callable[[], None]) -> None:
        """Calls `done` once all compacted revisions have been removed from the store."""
        self._runtime.sweep.call_after_sweep(done)

    async def _report_repair(self) -> None:
        """Logs what a repair from peers is waiting for, and its end."""
        runtime, logged_at = self._runtime, self._member.clock()
        if not runtime.opened.wal.has_repair_segments:
            return None
        while runtime.repairing:
            await asyncio.sleep(VERSION_CHECK_S)
            if (
                self._member.clock() - logged_at >= REPAIR_LOG_INTERVAL_S
                and not self._member.leader_id
            ):
                logged_at = self._member.clock()
                _LOG.error(
                    "cannot repair this member yet: it reaches no leader, and its lost entries "
                    "may exist only on members that are down or corrupt. Start them, and check "
                    "the network. Only if a majority of intact members is lost for good, use "
                    "--force-new-cluster on an intact one, or %s",
                    how_to_salvage(runtime.config),
                )
        _LOG.warning("this member has been repaired from its peers; check its disk")
        await runtime.copies.run(runtime.opened.files.trim_damaged)
        while True:
            try:
                return await runtime.snapshots.replace_log()
            except StorageError as error:
                _LOG.error("cannot replace the log of the repair with a snapshot yet: %s", error)
            await asyncio.sleep(SNAPSHOT_RETRY_S)

    # ---- publishing ------------------------------------------------------------------------

    @property
    def published(self) -> bool:
        """Whether the local member list has this member's configured name and client URLs."""
        member = self._member
        record = member.machine.members.get(member.member_id)
        return record is not None and (record.name, tuple(record.client_urls)) == self._attributes

    @property
    def _attributes(self) -> tuple[str, tuple[str, ...]]:
        config = self._member.config
        return config.name, tuple(config.advertise_client_urls)

    async def _publish(self) -> None:
        """Proposes this member's name and client URLs until they are applied.

        A proposal is lost if it is forwarded before the connection to the leader is up. The entry
        is idempotent, so it is retried with backoff instead of after the request timeout.
        """
        member = self._member
        payload = member_attributes_payload(member.member_id, *self._attributes)
        timeouts = Backoff(PUBLISH_RETRY_S, math.inf)
        retrying = False
        while not self.published:
            if (
                not member.cluster.joined
                or self._runtime.repairing
                or self._restored.must_join
                or self._runtime.core.is_applying_backlog
                or (retrying and not member.leader_id)
            ):
                await asyncio.sleep(0.05)
                continue
            retrying = True
            with suppress(TimeoutError):
                async with asyncio.timeout(timeouts.next_s()):
                    await member.write_async(CommandKind.MEMBER_ATTRIBUTES, payload)
        name, client_urls = self._attributes
        _LOG.info("published name %r and client URLs %s", name, ", ".join(client_urls))

    async def _decide_version(self) -> None:
        """Sets the cluster's protocol version while this member is the leader."""
        member = self._member
        while True:
            if member.is_leader and member.machine.cluster_version != CLUSTER_VERSION:
                await member.write_async(CommandKind.CLUSTER_VERSION, CLUSTER_VERSION.encode())
            await asyncio.sleep(VERSION_CHECK_S if member.machine.cluster_version else 0.1)

    async def _decide_features(self) -> None:
        """Enables the features that all members support while this member is the leader."""
        while True:
            if self._member.is_leader:
                await self.features.decide()
            await asyncio.sleep(VERSION_CHECK_S)

    async def _progress(self) -> None:
        while True:
            await asyncio.sleep(self._member.config.watch_progress_interval_s)
            self._runtime.core.hub.progress_tick()

    # ---- compaction ------------------------------------------------------------------------

    async def _compact_by_time(self) -> None:
        member = self._member
        schedule = PeriodicCompaction(member.config.auto_compaction_retention)
        while True:
            await asyncio.sleep(schedule.interval_s)
            # Followers take samples too, so that a new leader need not wait for a whole period.
            target = schedule.record(member.clock(), member.revision, may_compact=member.is_leader)
            if target is not None:
                await self._compact(target)
                if member.machine.compact_revision < target:
                    schedule.compacted_at = None  # Retry at the next sample, as etcd does.

    async def _compact_by_revision(self) -> None:
        member = self._member
        oldest = partial(_revision_before, int(member.config.auto_compaction_retention))
        while True:
            await asyncio.sleep(REVISION_COMPACTION_CHECK_S)
            if member.is_leader:
                await self._compact(await member.kv.read_async(oldest, linearizable=False))

    async def _index_deleted_keys(self) -> None:
        core = self._runtime.core
        while True:
            try:
                must_wait = core.jobs.paused or core.machine.is_mass_deletion_running()
                is_busy = not must_wait and core.machine.index_deleted_keys()
            except StorageError as error:
                self._runtime.loop.fail(error)
                return
            await asyncio.sleep(DEAD_SCAN_DELAY_S if is_busy else DEAD_SCAN_CHECK_S)

    def _is_store_usable(self) -> bool:
        member = self._member
        return bool(member.leader_id) and not (self.disk.fenced or self._runtime.core.jobs.paused)

    def _is_down(self, member_id: int) -> bool:
        is_connected = member_id in self._member.cluster.connected_members
        return not is_connected or self.disk.has_problem(member_id)

    async def _compact(self, revision: int) -> None:
        if revision <= max(self._member.machine.compact_revision, 0):
            return
        request = rpc_pb2.CompactionRequest(revision=revision)
        try:
            await self._member.write_async(CommandKind.COMPACT, request.SerializeToString(), MEMBER)
        except EtcdError as error:
            detach(error)
            if error != COMPACTED:
                _LOG.warning("auto-compaction to revision %d failed: %s", revision, error)
            return
        _LOG.info("auto-compaction to revision %d", revision)

    # ---- alarms ----------------------------------------------------------------------------

    def over_quota(self, cost_bytes: int) -> bool:
        """Returns whether a write of this cost exceeds the quota, and if so raises the NOSPACE
        alarm.

        Raises DISK_SPACE_LOW if disk space, not the quota, is exhausted.
        """
        if self.disk.low_on_space:
            self.quota.space_needed.set()
            raise DISK_SPACE_LOW
        if is_full := self.quota.is_full(cost_bytes):
            self.alarm_soon(rpc_pb2.NOSPACE)
        return is_full

    def check_quota(self) -> None:
        """Raises the NOSPACE alarm if writes accepted by other members have exceeded our quota."""
        member = self._member
        self.quota.update()
        revision = member.revision
        if revision == self._quota_checked_at or self.disk.fenced:
            return
        if (
            member.machine.over_quota(0)
            and (member.member_id, rpc_pb2.NOSPACE) not in member.machine.alarms
        ):
            if self.quota.is_full(0):
                self.alarm_soon(rpc_pb2.NOSPACE)
        elif not member.machine.holds:  # The store's size excludes held entries.
            self._quota_checked_at = revision

    def alarm_soon(self, alarm: rpc_pb2.AlarmType) -> None:
        """Raises an alarm for this member in the background, one at a time."""
        if self._alarm_task is None or self._alarm_task.done():
            self._alarm_task = self._supervisor.start_once("alarm", partial(self._try_alarm, alarm))

    async def _try_alarm(self, alarm: rpc_pb2.AlarmType) -> None:
        try:
            await self.raise_alarm(alarm, self._member.member_id)
        except EtcdError as error:
            detach(error)
            _LOG.warning("could not raise the alarm: %s", error)

    async def wait_for_alarm(self) -> None:
        """Waits until the pending alarm has been raised or has failed."""
        if self._alarm_task is not None and not self._alarm_task.done():
            await asyncio.wait((self._alarm_task,))

    async def raise_alarm(self, alarm: rpc_pb2.AlarmType, member_id: int) -> None:
        """Activates an alarm through the log, unless it is already active."""
        member = self._member
        if (member_id, alarm) in member.machine.alarms:
            return
        name = rpc_pb2.AlarmType.Name(alarm)
        _LOG.warning("raising alarm %s for member %x", name, member_id)
        request = rpc_pb2.AlarmRequest(
            action=rpc_pb2.AlarmRequest.ACTIVATE, memberID=member_id, alarm=alarm
        )
        # Only compaction by size clears such an alarm, but an operator may yet enable that.
        payload = automatic(request) if alarm == rpc_pb2.NOSPACE else request.SerializeToString()
        await member.write_async(CommandKind.ALARM, payload, MEMBER)

    # ---- corruption check ------------------------------------------------------------------

    @property
    def _hash_check_s(self) -> float:
        """The shorter of the two configured check intervals. One check serves both."""
        config = self._member.config
        intervals = (config.compact_hash_check_s, config.corrupt_check_s)
        return min((interval for interval in intervals if interval > 0), default=0.0)

    async def _compare(self) -> None:
        while True:
            await asyncio.sleep(self._hash_check_s)
            if self._member.is_leader:
                await self.corruption_checker.run()

    async def _resolve_corrupt_alarm(self) -> None:
        """Looks for a majority without waiting for the periodic check, because writes fail."""
        while True:
            await asyncio.sleep(CORRUPT_ALARM_CHECK_S)
            if self.corruption_checker.can_resolve_alarm:
                await self.corruption_checker.resolve()
                await asyncio.sleep(self._hash_check_s)
