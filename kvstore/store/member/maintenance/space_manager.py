"""Keeps a store within its quota: compacts by size, trims the journal and clears NOSPACE.

With compaction by size, the quota counts the bytes in use. Part of them is history that the member
can free by itself, so it rejects writes only once it has measured that the rest fills the quota.

By default, the history may fill the quota. The oldest part is then discarded in small steps, and
only while writes arrive, so a member that is merely running discards nothing. The history also
gives way if the disk would be full first (see `disk_headroom`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from kvstore.errors import EtcdError, detach
from kvstore.pb.rpc_pb2 import NOSPACE, AlarmRequest
from kvstore.store.member.data.disk_account import DiskAccount
from kvstore.store.member.limits import (
    HISTORY_SLICE_CHANGES,
    JOURNAL_TRIM_RECORDS,
    SIZE_COMPACTION_CHECK_S,
    SPACE_CHECK_S,
    SPACE_WARNING_INTERVAL_S,
)
from kvstore.store.member.maintenance.disk_headroom import KEPT_BYTES, DiskHeadroom
from kvstore.store.member.maintenance.feature_negotiator import FeatureNegotiator
from kvstore.store.member.maintenance.size_compaction import SizeCompaction
from kvstore.store.member.roles import WritingMember
from kvstore.store.member.writes.quota_tracker import QuotaTracker
from kvstore.store.statemachine import MEMBER, Job, StateView
from kvstore.store.statemachine.alarms import automatic
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.features import SPACE_MANAGEMENT
from kvstore.store.statemachine.quota import (
    DEFAULT_QUOTA_BYTES,
    VERSION_OVERHEAD_BYTES,
    WHEN_FULL_PERCENT,
    records_limit_bytes,
)
from kvstore.store.statemachine.tables import revision_key

_LOG = logging.getLogger(__name__)
_HISTORY_MARGIN: Final = 4
"""How many times its size the history can take in partly filled pages."""
_RESUME_SHARE: Final = 0.95
_WARNING_SHARE: Final = 0.7
"""The shares of the quota below which the alarm is cleared, and above which the member warns."""
_STEP_DIVISOR: Final = 16
"""A full store frees this fraction of its quota at a time, or a quarter of its history if that is
less."""
_GROWTH_DIVISOR: Final = 64
"""Growth of a full store by this fraction of the quota shows that other members accept writes."""
_RESERVED_JOURNAL_DIVISOR: Final = 8
"""The journal does not give way to writes below this fraction of the quota."""
_AMPLE_ROOM_BYTES: Final = 1024**3
"""More than writes can add within SPACE_CHECK_S."""
_MEASURING_S: Final = 0.5
"""How long the history is measured before the member acts on what it knows so far."""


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
        member: WritingMember,
        quota: QuotaTracker,
        features: FeatureNegotiator,
        disk: DiskAccount,
        compact: Callable[[int], Awaitable[None]],
        is_usable: Callable[[], bool],
        is_down: Callable[[int], bool],
        measure_gaps: Callable[[], Awaitable[None]],
    ) -> None:
        """`is_usable` returns whether the store is open and follows the leader, and `is_down`
        whether another member is disconnected or has a disk problem."""
        self._member, self._quota, self._features = member, quota, features
        self._compact, self._is_usable, self._is_down = compact, is_usable, is_down
        self._measure_gaps = measure_gaps
        self._disk, self._headroom = disk, DiskHeadroom()
        config = member.config
        self._quota_bytes = config.quota_bytes if config.quota_bytes > 0 else DEFAULT_QUOTA_BYTES
        percent = config.auto_compaction_quota_percent if config.quota_bytes >= 0 else 0
        self._by_size, self._only_when_full = percent > 0, percent == WHEN_FULL_PERCENT
        self._policy = SizeCompaction(self._quota_bytes, percent)
        self._journal_limit_bytes = records_limit_bytes(self._quota_bytes, percent)
        self._full_at_bytes: int | None = None
        """The size at which the store was first seen above its quota, as long as it stays there."""
        self._room_bytes = 0
        """How far the store was from its quota and from the disk's limit at the last check."""
        self._is_making_room = False
        self._before_compaction: tuple[int, int, int] | None = None
        """The compact revision, the used bytes and the history's size at the last check."""
        self._are_gaps_estimated = False
        self._confirmed_bytes: int | None = None
        """The used bytes directly after the last check has had the gaps measured, if it has."""
        self._unmarked_alarms: set[int] = set()
        """The members whose quota raised NOSPACE before alarms could be marked as automatic."""
        self._demand_at = self._warn_at = 0.0

    @property
    def _interval_s(self) -> float:
        """The time between checks. They are frequent only if writes could soon fill the store."""
        is_ample = self._only_when_full and self._room_bytes > _AMPLE_ROOM_BYTES
        return SIZE_COMPACTION_CHECK_S if self._by_size and not is_ample else SPACE_CHECK_S

    async def run(self) -> None:
        """Manages the space until it is canceled."""
        while True:
            await self._wait_for_next_check()
            if self._is_usable() and not self._by_size and self._member.config.quota_bytes >= 0:
                self._warn(self._member.machine.used_bytes)
            elif self._is_usable() and self._by_size:
                await self._compact_by_size()

    async def _wait_for_next_check(self) -> None:
        """Waits less while writes arrive at a full store, because they exceed its quota."""
        if not self._only_when_full or self._member.machine.alarms:
            await asyncio.sleep(self._interval_s)
        elif self._quota.space_needed.is_set():
            await asyncio.sleep(self._interval_s / 10)
        else:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._interval_s):
                    await self._quota.space_needed.wait()

    async def watch_sparse_pages(self) -> None:
        """Measures a nearly full store whenever a sixteenth of its versions has changed.

        Fewer writes can split many pages, so growth and a new alarm cause a measurement too.
        """
        puts = versions = measured_bytes = 0
        alarms = self._member.machine.alarms
        while True:
            await asyncio.sleep(self._interval_s)
            machine = self._member.machine
            if not (self._is_usable() and machine.swept):
                continue
            in_use_bytes = machine.occupied_bytes + (machine.sparse_bytes or 0)
            if in_use_bytes < self._quota_bytes * 3 // 4:
                machine.sparse_bytes = None
                continue
            changes = abs(machine.puts - puts) + abs(machine.versions - versions)
            if (
                machine.sparse_bytes is None
                or self._are_gaps_estimated
                or changes > versions // 16
                or in_use_bytes > measured_bytes + self._quota_bytes // 32
                or machine.alarms != alarms
            ):
                puts, versions = machine.puts, machine.versions
                measured_bytes, alarms = in_use_bytes, machine.alarms
                self._are_gaps_estimated = False
                await self._measure_gaps()

    async def trim_journal(self) -> None:
        """Keeps the journal within its limit while this member is the leader."""
        member, limit = self._member, self._journal_limit_bytes
        while True:
            await asyncio.sleep(self._interval_s)
            if not (member.is_leader and self._is_usable()):
                continue
            is_limit_small = self._by_size and not self._only_when_full
            if is_limit_small or member.machine.journal_bytes > limit // 4:
                await self._enable_feature()
            await self._trim_journal_to(limit, limit // 8)

    async def _trim_journal_to(self, limit_bytes: int, margin_bytes: int) -> None:
        member = self._member
        while self._is_usable() and (excess := self._journal_excess_bytes(limit_bytes)):
            cut = partial(_journal_cut, excess + margin_bytes)
            payload = await member.kv.read_async(cut, linearizable=False)
            await member.write_async(CommandKind.TRIM_JOURNAL, payload, MEMBER)

    def _journal_excess_bytes(self, limit_bytes: int) -> int:
        machine = self._member.machine
        if SPACE_MANAGEMENT not in machine.features:
            return 0
        return max(machine.journal_bytes - limit_bytes, 0)

    @property
    def _reserved_journal_bytes(self) -> int:
        return self._quota_bytes // _RESERVED_JOURNAL_DIVISOR

    async def _compact_by_size(self) -> None:
        """Measures the history, and compacts it if that is due."""
        member, policy = self._member, self._policy
        self._room_bytes = 0
        is_over = member.machine.over_quota(0)
        if is_over and member.machine.swept:
            await member.linearize()  # The state of a member that is catching up proves nothing.
        self._note_unmarked_alarms()
        if self._may_have_reached_quota:
            await self._enable_feature()  # From then on, an operator's alarm is distinguishable.
        machine = member.machine
        if not (machine.swept and self._is_usable()):
            return  # Compacted versions would be taken for live data.
        self._estimate_new_gaps()
        are_gaps_known = machine.sparse_bytes is not None  # Otherwise, they count as data.
        revision, compacted, used = machine.revision, machine.compact_revision, machine.used_bytes
        disk_limit_bytes = self._disk.data_limit_bytes
        self._headroom.update(used, disk_limit_bytes)
        if not (policy.may_be_due(used) or self._headroom.is_short):
            if not machine.alarms:
                self._room_bytes = min(self._quota_bytes, disk_limit_bytes) - used
            self._quota.history_bytes, self._quota.live_bytes = 0, used
            self._quota.space_needed.clear()
            self._full_at_bytes, self._is_making_room = None, False
            self._confirmed_bytes = None
            self._quota.measured(0)
            await self._clear_alarms(used)
            return
        spare_journal = self._journal_excess_bytes(self._reserved_journal_bytes)
        kept = used - spare_journal
        deadline = member.clock() + _MEASURING_S
        while policy.measured_revision < revision and member.clock() < deadline:
            if not (is_over or self._only_when_full) and policy.target(used, compacted):
                break
            await member.kv.read_async(policy.measure, linearizable=False)
            await asyncio.sleep(0)
        if member.machine.compact_revision != compacted:
            return
        history = policy.history_bytes(compacted)
        self._before_compaction = compacted, used, history
        self._quota.history_bytes = history + spare_journal
        if policy.measured_revision >= revision:
            self._quota.live_bytes = max(kept - history, 0)
            if kept - history > self._quota_bytes // 2:
                self._warn(kept - 2 * history)
            if not await self._report_live_data(used, spare_journal + _HISTORY_MARGIN * history):
                return
        await self._clear_alarms(kept - history)
        is_needed = self._is_space_needed(used)
        if not self._only_when_full:
            await self._compact_to(policy.target(used, compacted))
        elif is_needed and are_gaps_known and member.machine.compact_revision == compacted:
            await self._make_room(used, history, spare_journal)
        if member.machine.compact_revision == compacted:
            await self._relieve_disk(self._headroom.take_step(used, is_needed), history)

    async def _report_live_data(self, used_bytes: int, freeable_bytes: int) -> bool:
        """Reports a lower bound on the live data, which may raise the alarm.

        Updates split pages, and the new gaps count as data until they are measured. So before an
        alarm, this measures them and returns False, and the next check decides.
        """
        machine = self._member.machine
        confirmed_bytes, self._confirmed_bytes = self._confirmed_bytes, None
        if confirmed_bytes is not None:
            used_bytes = min(used_bytes, confirmed_bytes)
        elif used_bytes - freeable_bytes >= self._quota_bytes and (
            machine.sparse_bytes is None or not machine.alarms
        ):
            await self._measure_gaps()
            if self._is_usable() and self._member.machine is machine:
                self._confirmed_bytes = machine.used_bytes
            return False
        self._quota.measured(used_bytes - freeable_bytes)
        return True

    def _estimate_new_gaps(self) -> None:
        """Counts what a compaction has freed within pages, until the gaps are measured again.

        Removing small versions empties few pages. The store would seem as full as before, and
        further compactions would discard history for nothing.
        """
        machine, before = self._member.machine, self._before_compaction
        self._before_compaction = None
        if before is None or machine.sparse_bytes is None or not self._only_when_full:
            return
        compacted, used_bytes, history_bytes = before
        if compacted == machine.compact_revision:
            return
        freed_bytes = history_bytes - self._policy.history_bytes(machine.compact_revision)
        gap_bytes = freed_bytes - max(used_bytes - machine.used_bytes, 0)
        if gap_bytes > 0:
            machine.sparse_bytes += min(gap_bytes, self._quota_bytes // _STEP_DIVISOR)
            self._are_gaps_estimated = True

    def _is_space_needed(self, used_bytes: int) -> bool:
        """Returns whether a write has found the store full, on any member.

        That holds until the store is within its quota, because one compaction may not free enough.
        """
        is_needed = self._quota.space_needed.is_set()
        self._quota.space_needed.clear()
        if used_bytes < self._quota_bytes:
            self._full_at_bytes, self._is_making_room = None, False
            return is_needed
        if self._full_at_bytes is None:
            self._full_at_bytes = used_bytes
        elif used_bytes > self._full_at_bytes + self._quota_bytes // _GROWTH_DIVISOR:
            is_needed = True
        self._is_making_room |= is_needed
        return self._is_making_room

    async def _make_room(self, used_bytes: int, history_bytes: int, journal_bytes: int) -> None:
        """Frees the excess over the quota and one step, from the larger of the two histories."""
        share = _RESUME_SHARE if await self._own_alarms() else 1
        excess = used_bytes - int(self._quota_bytes * share)
        if excess < 0:
            return
        left = max(history_bytes + journal_bytes - excess, 0)
        size = excess + min(self._quota_bytes // _STEP_DIVISOR, left // 4)
        if journal_bytes > history_bytes:
            limit = self._reserved_journal_bytes + max(journal_bytes - size, 0)
            await self._trim_journal_to(limit, 0)
            size -= journal_bytes
        if size > 0:
            # Versions can take twice their size in pages. If this frees too little, another step
            # follows, whereas discarded history is gone.
            density = min(max(history_bytes / used_bytes, 0.5), 1)
            await self._compact_to(self._policy.revision_freeing(size * density))

    async def _relieve_disk(self, size_bytes: int, history_bytes: int) -> None:
        """Frees up to this much, beginning with the larger of the two histories."""
        if not size_bytes:
            return
        journal_bytes = self._member.machine.journal_bytes
        limit = max(journal_bytes - size_bytes, history_bytes, KEPT_BYTES)
        if journal_bytes > limit:
            await self._enable_feature()
            await self._trim_journal_to(limit, 0)
            size_bytes -= journal_bytes - self._member.machine.journal_bytes
        if (size_bytes := min(size_bytes, history_bytes - KEPT_BYTES)) > 0:
            _LOG.info("discarding history, because the disk would be full before the quota")
            await self._compact_to(self._policy.revision_freeing(size_bytes))

    async def _compact_to(self, revision: int) -> None:
        if revision:
            await self._compact(revision)
            if self._member.machine.compact_revision < revision:
                await asyncio.sleep(1.0)

    @property
    def _may_have_reached_quota(self) -> bool:
        return self._member.machine.file_bytes > self._quota_bytes // 2

    def _note_unmarked_alarms(self) -> None:
        """Without the feature, only a large store file tells an alarm from an operator's."""
        machine = self._member.machine
        alarmed = {member_id for member_id, alarm in machine.alarms if alarm == NOSPACE}
        if SPACE_MANAGEMENT not in machine.features and self._may_have_reached_quota:
            self._unmarked_alarms = alarmed
        else:
            self._unmarked_alarms &= alarmed

    async def _own_alarms(self) -> list[int]:
        """Returns the members whose NOSPACE alarm this member clears once there is room."""
        member = self._member
        if not member.machine.alarms:
            return []
        marked = await member.kv.read_async(StateView.automatic_alarms, linearizable=False)
        # A member that is down or removed cannot clear its alarm. It can raise it again.
        return [
            member_id
            for member_id in sorted({*marked, *self._unmarked_alarms})
            if member_id == member.member_id or (member.is_leader and self._is_down(member_id))
        ]

    async def _clear_alarms(self, live_bytes: int) -> None:
        """Clears automatic alarms if the data that no compaction can free leaves enough space."""
        if live_bytes >= self._quota_bytes * _RESUME_SHARE:
            return
        for member_id in await self._own_alarms():
            _LOG.warning("there is room again; clearing alarm NOSPACE of member %x", member_id)
            request = AlarmRequest(
                action=AlarmRequest.DEACTIVATE, memberID=member_id, alarm=NOSPACE
            )
            is_marked = member_id not in self._unmarked_alarms
            payload = automatic(request) if is_marked else request.SerializeToString()
            await self._member.write_async(CommandKind.ALARM, payload, MEMBER)

    async def _enable_feature(self) -> None:
        """Enables the feature, unless an alarm has to be cleared first and there is time."""
        member, machine = self._member, self._member.machine
        if SPACE_MANAGEMENT in machine.features or member.clock() < self._demand_at:
            return
        is_urgent = (
            self._by_size
            and machine.journal_bytes > self._reserved_journal_bytes
            and self._quota.charged_bytes > self._quota_bytes * _WARNING_SHARE
        )
        # With the feature, a member that starts later would take its alarm for an operator's.
        has_alarm = self._by_size and any(alarm == NOSPACE for _, alarm in machine.alarms)
        if has_alarm and not is_urgent:
            return
        try:
            await self._features.demand(SPACE_MANAGEMENT)
        except EtcdError as error:
            detach(error)
            self._demand_at = member.clock() + 10 * SPACE_CHECK_S
            _LOG.debug("cannot trim the service history or clear NOSPACE yet: %s", error)

    def _warn(self, used_bytes: int) -> None:
        now = self._member.clock()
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
            else "remove --auto-compaction-quota-percent=0 to discard old revisions as needed",
        )
