"""Keeps a store within its quota: compacts by size, trims the journal and clears NOSPACE.

With compaction by size, the quota counts the bytes in use. Part of them is history that the member
can free by itself, so it rejects writes only once it has measured that the rest fills the quota.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from kvstore.errors import EtcdError, detach
from kvstore.pb.rpc_pb2 import NOSPACE, AlarmRequest
from kvstore.store.node.interfaces import WritingMember
from kvstore.store.node.limits import (
    HISTORY_SLICE_CHANGES,
    JOURNAL_TRIM_RECORDS,
    SIZE_COMPACTION_CHECK_S,
    SPACE_CHECK_S,
    SPACE_WARNING_INTERVAL_S,
)
from kvstore.store.node.maintenance.features import FeatureNegotiator
from kvstore.store.node.maintenance.size_compaction import SizeCompaction
from kvstore.store.node.writes.quota_tracker import QuotaTracker
from kvstore.store.statemachine import MEMBER, Job, StateView
from kvstore.store.statemachine.alarms import automatic
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.features import KNOWN, SPACE_MANAGEMENT
from kvstore.store.statemachine.quota import (
    DEFAULT_QUOTA_BYTES,
    VERSION_OVERHEAD_BYTES,
    records_limit_bytes,
)
from kvstore.store.statemachine.tables import revision_key

_LOG = logging.getLogger(__name__)
_HISTORY_MARGIN: Final = 4
"""How many times its size the history can take in partly filled pages."""
_RESUME_SHARE: Final = 0.95
_WARNING_SHARE: Final = 0.7
"""The shares of the quota below which the alarm is cleared, and above which the member warns."""


def _journal_cut(size_bytes: int, view: StateView) -> Job[bytes]:
    """Returns the position of the oldest journal records that have about this size.

    It is the end of a revision, unless that has hundreds of records.
    """
    revision = sub = 0
    for count, record in enumerate(view.journal(0), 1):
        is_enough = size_bytes <= 0 or count > JOURNAL_TRIM_RECORDS // 2
        if (is_enough and record.revision != revision) or count > JOURNAL_TRIM_RECORDS:
            break
        revision, sub = record.revision, record.sub
        size_bytes -= len(record.key) + len(record.value) + VERSION_OVERHEAD_BYTES
        if count % HISTORY_SLICE_CHANGES == 0:
            yield
    return revision_key(revision, sub)


class SpaceManager:
    """Runs on followers too, because the quota of any member can raise the alarm."""

    def __init__(
        self,
        node: WritingMember,
        quota: QuotaTracker,
        features: FeatureNegotiator,
        compact: Callable[[int], Awaitable[None]],
        is_usable: Callable[[], bool],
        is_down: Callable[[int], bool],
    ) -> None:
        """`is_usable` returns whether the store is open and follows the leader, and `is_down`
        whether another member is disconnected or has a disk problem."""
        self._node, self._quota, self._features = node, quota, features
        self._compact, self._is_usable, self._is_down = compact, is_usable, is_down
        config = node.config
        self._quota_bytes = config.quota_bytes if config.quota_bytes > 0 else DEFAULT_QUOTA_BYTES
        self._by_size = config.auto_compaction_quota_percent > 0
        self._policy = SizeCompaction(self._quota_bytes, config.auto_compaction_quota_percent)
        self._journal_limit_bytes = records_limit_bytes(self._quota_bytes, self._by_size)
        self._demand_at = self._warn_at = self._warn_journal_at = 0.0
        self._interval_s = SIZE_COMPACTION_CHECK_S if self._by_size else SPACE_CHECK_S

    async def run(self) -> None:
        """Manages the space until it is canceled."""
        while True:
            await asyncio.sleep(self._interval_s)
            if self._is_usable() and not self._by_size and self._node.config.quota_bytes >= 0:
                self._warn(self._node.machine.used_bytes)
            elif self._is_usable() and self._by_size:
                await self._compact_by_size()

    async def watch_sparse_pages(self, measure: Callable[[], Awaitable[None]]) -> None:
        """Measures a nearly full store whenever a sixteenth of its versions has changed.

        Fewer writes can split many pages, so growth and a new alarm cause a measurement too.
        """
        puts = versions = measured_bytes = 0
        alarms = self._node.machine.alarms
        while True:
            await asyncio.sleep(self._interval_s)
            machine = self._node.machine
            if not (self._is_usable() and machine.swept):
                continue
            in_use_bytes = machine.occupied_bytes + (machine.sparse_bytes or 0)
            if in_use_bytes < self._quota_bytes * 3 // 4:
                machine.sparse_bytes = None
                continue
            changes = abs(machine.puts - puts) + abs(machine.versions - versions)
            if (
                machine.sparse_bytes is None
                or changes > versions // 16
                or in_use_bytes > measured_bytes + self._quota_bytes // 32
                or machine.alarms != alarms
            ):
                puts, versions = machine.puts, machine.versions
                measured_bytes, alarms = in_use_bytes, machine.alarms
                await measure()

    async def trim_journal(self) -> None:
        """Keeps the journal within its limit while this member is the leader."""
        node, limit = self._node, self._journal_limit_bytes
        while True:
            await asyncio.sleep(self._interval_s)
            if not (node.is_leader and self._is_usable()):
                continue
            if self._by_size or node.machine.journal_bytes > limit // 4:
                await self._enable_feature()
                self._warn_if_journal_is_unlimited()
            while self._is_usable() and (excess := self._journal_excess_bytes()):
                cut = partial(_journal_cut, excess + limit // 8)
                payload = await node.kv.read_async(cut, linearizable=False)
                await node.write_async(CommandKind.TRIM_JOURNAL, payload, MEMBER)

    def _warn_if_journal_is_unlimited(self) -> None:
        node, limit = self._node, self._journal_limit_bytes
        if SPACE_MANAGEMENT in node.machine.features or node.clock() < self._warn_journal_at:
            return
        if node.machine.journal_bytes > limit:
            self._warn_journal_at = node.clock() + SPACE_WARNING_INTERVAL_S
            _LOG.warning(
                "the service history exceeds its limit of %d KiB, but cannot be trimmed yet; "
                "start every member with kvstore %s or later, or remove those that are down",
                limit >> 10,
                KNOWN[SPACE_MANAGEMENT],
            )

    def _journal_excess_bytes(self) -> int:
        machine = self._node.machine
        if SPACE_MANAGEMENT not in machine.features:
            return 0
        return max(machine.journal_bytes - self._journal_limit_bytes, 0)

    async def _compact_by_size(self) -> None:
        """Measures the history, and compacts it if that is due."""
        node, policy = self._node, self._policy
        is_over = node.machine.over_quota(0)
        if is_over:
            await node.linearize()  # The state of a member that is catching up proves nothing.
        machine = node.machine
        if not (machine.swept and self._is_usable()):
            return  # Compacted versions would be taken for live data.
        revision, compacted, used = machine.revision, machine.compact_revision, machine.used_bytes
        kept = used - self._journal_excess_bytes()
        while policy.may_be_due(used) and policy.measured_revision < revision:
            if not is_over and policy.target(used, compacted):
                break
            await node.kv.read_async(policy.measure, linearizable=False)
            await asyncio.sleep(0)
        if node.machine.compact_revision != compacted:
            return
        history = policy.history_bytes(compacted)
        if not policy.may_be_due(used):
            self._quota.measured(0)
            await self._clear_alarms(kept)
        elif policy.measured_revision >= revision:
            is_known = machine.sparse_bytes is not None or not is_over
            if kept - history > self._quota_bytes // 2:
                await self._enable_feature()
                self._warn(kept - 2 * history)
            self._quota.measured(kept - _HISTORY_MARGIN * history if is_known else 0)
            await self._clear_alarms(kept - history)
        if target := policy.target(used, compacted):
            await self._compact(target)
            if node.machine.compact_revision < target:
                await asyncio.sleep(1.0)

    async def _clear_alarms(self, live_bytes: int) -> None:
        """Clears automatic alarms if the data that no compaction can free leaves enough space."""
        node = self._node
        if not node.machine.alarms or live_bytes >= self._quota_bytes * _RESUME_SHARE:
            return
        for member_id in await node.kv.read_async(StateView.automatic_alarms, linearizable=False):
            # A member that is down or removed cannot clear its alarm. It can raise it again.
            if member_id == node.member_id or (node.is_leader and self._is_down(member_id)):
                _LOG.warning("there is room again; clearing alarm NOSPACE of member %x", member_id)
                request = AlarmRequest(
                    action=AlarmRequest.DEACTIVATE, memberID=member_id, alarm=NOSPACE
                )
                await node.write_async(CommandKind.ALARM, automatic(request), MEMBER)

    async def _enable_feature(self) -> None:
        """Enables the feature before it is needed, because a member may be down by then."""
        node = self._node
        if SPACE_MANAGEMENT in node.machine.features or node.clock() < self._demand_at:
            return
        if node.cluster.connected_members == node.cluster.remote_members:
            try:
                await self._features.demand(SPACE_MANAGEMENT, SPACE_CHECK_S)
            except EtcdError as error:
                detach(error)
                self._demand_at = node.clock() + 10 * SPACE_CHECK_S
                _LOG.debug("cannot trim the service history or clear NOSPACE yet: %s", error)

    def _warn(self, used_bytes: int) -> None:
        now = self._node.clock()
        if used_bytes < self._quota_bytes * _WARNING_SHARE or now < self._warn_at:
            return
        self._warn_at = now + SPACE_WARNING_INTERVAL_S
        _LOG.warning(
            "%s %d%% of the quota of %d MiB, and writes fail at 100%%; %s",
            "live data uses" if self._by_size else "the store uses",
            100 * used_bytes // self._quota_bytes,
            self._quota_bytes >> 20,
            "delete keys, or raise --quota-backend-bytes"
            if self._by_size
            else "set --auto-compaction-quota-percent=50 to discard old revisions as needed",
        )
