"""Determines the cost of a write in the local state, and rejects one that exceeds a limit.

The local state may be behind, and other writes may be applied first, so the result is a forecast.
If the real cost could be much higher, the entry carries a limit that every member enforces (see
`kvstore.store.statemachine.cost`).
"""

from __future__ import annotations

from functools import partial
from typing import Final, NamedTuple

from kvstore.base.disk_size import deletion_limit_bytes
from kvstore.errors import NO_SPACE, Code, EtcdError
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, LeaseRevokeRequest, PutRequest
from kvstore.store.member.core import MemberCore
from kvstore.store.member.limits import (
    MAX_COPIED_BYTES,
    MAX_SKIPPED_RECORDS,
    MAX_WRITE_MEMORY_BYTES,
    MAX_WRITE_WORK_BYTES,
    WORK_IN_FLIGHT_BYTES,
)
from kvstore.store.member.roles import ReadingMember
from kvstore.store.member.writes.quota_tracker import QuotaTracker
from kvstore.store.statemachine import Job, Principal, StateView
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.cost import (
    KEY_WORK_BYTES,
    MEASURED_KINDS,
    Cost,
    CostMeter,
    KnownExtents,
    as_txn,
)
from kvstore.store.statemachine.estimates import (
    OWN_SIZE,
    CostClass,
    Estimate,
    classify,
    estimate_put,
)
from kvstore.store.statemachine.limits import SLICE_RECORDS, SMALL_RANGE_KEYS
from kvstore.store.statemachine.quota import DEFAULT_QUOTA_BYTES

_UNLIMITED: Final = 1 << 62
_CLASSIFIED_BYTES: Final = 256 * 1024
"""A larger transaction may take long to parse, so that is left to a time slice."""
_PEEKED_RANGES: Final = 4
_BRIEF_WORK_BYTES: Final = 1024**2
_KNOWN_S: Final = 0.25
"""How long the scan of a range serves other writes that need no allowance."""
_DELETION_FACTOR: Final = 4
"""Deleting a key takes this many times as long as finding it."""
_MARGIN: Final = Cost(256 * KEY_WORK_BYTES, 32 * 1024, 4 * 1024)
"""An allowance exceeds the measured cost by an eighth and this."""


class Measurement(NamedTuple):
    """The cost to reserve for a write, and the allowance for its entry, if it needs one."""

    cost: Cost
    allowance: Cost | None


class _Measuring:
    """The caller of a read that measures a write."""

    peer = "writes"

    def __init__(self, principal: Principal | None) -> None:
        self.principal = principal
        self.deliverable = True


class WriteSurveyor:
    """Estimates and measures the writes of one member."""

    def __init__(self, member: ReadingMember, core: MemberCore, quota: QuotaTracker) -> None:
        self._member, self._core, self._quota = member, core, quota
        self._known: KnownExtents = {}
        self._known_until = 0.0
        # A copy exists together with its original, so more than half of the quota can never fit.
        quota_bytes = member.config.quota_bytes or DEFAULT_QUOTA_BYTES
        self._max_copied_bytes = MAX_COPIED_BYTES
        self._max_deletion_bytes = _UNLIMITED
        if quota_bytes > 0:
            self._max_deletion_bytes = deletion_limit_bytes(quota_bytes)
            self._max_copied_bytes = min(MAX_COPIED_BYTES, quota_bytes // 2)

    def estimate(self, kind: int, payload: bytes) -> Estimate | None:
        """Returns a bound on the cost of a command at once, or None if it must be measured."""
        if kind == CommandKind.PUT:
            return estimate_put(PutRequest.FromString(payload))
        if kind == CommandKind.LEASE_REVOKE:
            return OWN_SIZE if self._has_few_keys(payload) else None
        if kind not in MEASURED_KINDS:
            return OWN_SIZE
        if len(payload) > _CLASSIFIED_BYTES:
            return None
        _, estimate, ranges = classify(kind, payload)
        return None if estimate is None or (ranges and not self._are_short(ranges)) else estimate

    @property
    def _may_peek(self) -> bool:
        return not (self._core.is_stopped or self._core.jobs.paused)

    def _has_few_keys(self, revocation: bytes) -> bool:
        if not self._may_peek:
            return False
        with self._core.machine.peek() as view:
            lease_id = LeaseRevokeRequest.FromString(revocation).ID
            return view.revocation_work(lease_id, SMALL_RANGE_KEYS) < SMALL_RANGE_KEYS

    def _are_short(self, ranges: list[tuple[bytes, bytes]]) -> bool:
        """The queue of a lock is usually short, and measuring it would delay every acquisition."""
        if len(ranges) > _PEEKED_RANGES or not self._may_peek:
            return False
        with self._core.machine.peek() as view:
            return all(view.is_short_range(key, range_end) for key, range_end in ranges)

    async def measure(
        self, kind: int, payload: bytes, principal: Principal | None, *, is_brief: bool
    ) -> Measurement | None:
        """Measures a command. Raises EtcdError if it exceeds a limit or lacks permission.

        With `is_brief`, it gives up after about one time slice and returns None.
        """
        if kind == CommandKind.LEASE_REVOKE:
            job = partial(_measure_revocation, payload)
        else:
            job = partial(self._measure_txn, kind, payload, principal, is_brief)
        caller = _Measuring(principal)
        try:
            return await self._member.kv.read_async(job, linearizable=False, caller=caller)
        finally:
            caller.deliverable = False

    def _measure_txn(
        self,
        kind: int,
        payload: bytes,
        principal: Principal | None,
        is_brief: bool,
        view: StateView,
    ) -> Job[Measurement | None]:
        request = as_txn(kind, payload)
        if view.auth.enabled:  # The cost would reveal something about the keys.
            yield from view.permit_txn(principal, request)
        is_open = classify(kind, payload).cost_class is CostClass.OPEN
        known = None if is_open else self._known_extents()

        if is_brief:
            meter = _work_meter(view, _BRIEF_WORK_BYTES, known)
        else:
            # A long history must not keep a client from taking a lock.
            limit = Cost(MAX_WRITE_WORK_BYTES, MAX_WRITE_MEMORY_BYTES, _UNLIMITED)
            meter = view.cost_meter(limit, MAX_SKIPPED_RECORDS if is_open else None, known)
        yield from meter.measure(request)
        if is_brief and meter.is_exceeded:
            return None
        self._check_limits(meter)

        deletion_bytes = yield from _deletion_work_bytes(view, meter.free_deletes, is_brief)
        if deletion_bytes is None:
            return None
        if not is_brief:
            yield from self._check_deletes(view, meter.free_deletes)
        allowance = Cost(
            meter.work_bytes + meter.work_bytes // 8 + _MARGIN.work_bytes,
            meter.memory_bytes + meter.memory_bytes // 8 + _MARGIN.memory_bytes,
            meter.growth_bytes + meter.copied_bytes // 8 + _MARGIN.growth_bytes,
        )
        work_bytes = allowance.work_bytes + meter.skipped * KEY_WORK_BYTES + deletion_bytes
        return Measurement(
            allowance._replace(work_bytes=work_bytes), allowance if is_open else None
        )

    def _known_extents(self) -> KnownExtents:
        """All contenders for a lock read its queue. Scanning it for each would cost several times
        as much as applying their writes."""
        if (now := self._member.clock()) > self._known_until:
            self._known, self._known_until = {}, now + _KNOWN_S
        return self._known

    def _check_deletes(self, view: StateView, deletes: list[DeleteRangeRequest]) -> Job[None]:
        """Rejects deletes whose tombstones could fill the disk of every member."""
        size = yield from view.deletion_growth_bytes(deletes, self._max_deletion_bytes)
        if size > self._max_deletion_bytes:
            raise _too_expensive(
                f"deleting its keys takes at least {size} bytes until the next compaction, and the "
                f"limit is {self._max_deletion_bytes}; delete them in several narrower ranges"
            )

    def _check_limits(self, meter: CostMeter) -> None:
        """Rejects a write that costs more than any may."""
        if meter.memory_bytes > MAX_WRITE_MEMORY_BYTES:
            raise _too_expensive(
                f"its result takes at least {meter.memory_bytes} bytes, and the limit is "
                f"{MAX_WRITE_MEMORY_BYTES}; read the keys in a separate request"
            )
        if meter.work_bytes > MAX_WRITE_WORK_BYTES:
            raise _too_expensive(
                f"it examines at least {meter.work_bytes // KEY_WORK_BYTES} keys or KiB of values, "
                f"and the limit is {MAX_WRITE_WORK_BYTES // KEY_WORK_BYTES}; use fewer or narrower "
                "ranges"
            )
        if meter.is_exceeded:
            raise _too_expensive(
                f"its ranges pass at least {meter.skipped} deleted keys and other versions, and "
                f"the limit is {MAX_SKIPPED_RECORDS}; use fewer ranges, or compact the history"
            )
        if meter.copied_bytes > self._max_copied_bytes:
            raise _too_expensive(
                f"it copies {meter.copied_bytes} bytes with ignore_value, and the limit is "
                f"{self._max_copied_bytes}; put fewer keys in each request"
            )
        if meter.copied_bytes and self._quota.is_full(meter.growth_bytes):
            raise NO_SPACE


def _work_meter(
    view: StateView, max_work_bytes: int, known: KnownExtents | None = None
) -> CostMeter:
    limit = Cost(max_work_bytes, _UNLIMITED, _UNLIMITED)
    return view.cost_meter(limit, max_work_bytes // KEY_WORK_BYTES, known)


def _deletion_work_bytes(
    view: StateView, deletes: list[DeleteRangeRequest], is_brief: bool
) -> Job[int | None]:
    """Returns the work of range deletes, up to what makes their entry go alone."""
    max_bytes = _BRIEF_WORK_BYTES if is_brief else WORK_IN_FLIGHT_BYTES // _DELETION_FACTOR
    meter = _work_meter(view, max_bytes)
    yield from meter.measure_deletes(deletes)
    if meter.is_exceeded:
        return None if is_brief else WORK_IN_FLIGHT_BYTES
    return _DELETION_FACTOR * meter.work_bytes + meter.skipped * KEY_WORK_BYTES


def _measure_revocation(payload: bytes, view: StateView) -> Job[Measurement | None]:
    """Counts a slice of the lease's keys. The revocation of a larger lease goes alone."""
    yield
    keys = view.revocation_work(LeaseRevokeRequest.FromString(payload).ID, SLICE_RECORDS)
    work_bytes = _DELETION_FACTOR * keys * KEY_WORK_BYTES
    return Measurement(
        Cost(work_bytes if keys < SLICE_RECORDS else WORK_IN_FLIGHT_BYTES, 0, 0), None
    )


def _too_expensive(reason: str) -> EtcdError:
    return EtcdError(Code.RESOURCE_EXHAUSTED, f"kvstore: write is too expensive: {reason}")
