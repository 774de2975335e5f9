"""Reserves the cost of a write before it is proposed.

A write that is cheap in any state is proposed at once. Any other takes these steps:

1. It is measured in the local state, in time slices (see `kvstore.store.statemachine.cost`). One
   that exceeds a limit is rejected.
2. It reserves its work, its growth of the store and the memory of its result. Expensive writes
   take turns, so the proposal queue stays short for all others.
3. It is proposed with its reservation as the allowance. If its keys have outgrown that by the time
   it is applied, it has no effect, and starts again.

Until all members support METERED commands, the request is proposed without an allowance.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import ExitStack
from functools import partial
from typing import Final, NamedTuple

from kvstore.base.memory import MEMORY, Reservation, Share
from kvstore.base.result_meter import reserve
from kvstore.base.tasks import TaskSet, cancel_and_wait
from kvstore.errors import (
    NO_SPACE,
    REQUEST_TOO_LARGE,
    STOPPED,
    TOO_MANY_REQUESTS,
    Code,
    EtcdError,
    detach,
)
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.store.node.callbacks import Done, awaited
from kvstore.store.node.interfaces import ReadingMember
from kvstore.store.node.lifecycle import MemberRuntime
from kvstore.store.node.limits import (
    BACKLOG_TIMEOUT_FRACTION,
    GROWTH_IN_FLIGHT_BYTES,
    MAX_COPIED_BYTES,
    MAX_SKIPPED_RECORDS,
    MAX_WRITE_MEMORY_BYTES,
    MAX_WRITE_WORK_BYTES,
    MAX_WRITES_IN_ADMISSION,
    UNMEASURED_WORK_BYTES,
    WORK_IN_FLIGHT_BYTES,
)
from kvstore.store.node.maintenance.features import FeatureNegotiator
from kvstore.store.node.writes.quota_tracker import QuotaTracker
from kvstore.store.statemachine import MEMBER, ApplyResult, Job, Principal, StateView
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.cost import (
    ALLOWANCE_EXCEEDED,
    KEY_WORK_BYTES,
    MEASURED_KINDS,
    Cost,
    CostMeter,
    as_txn,
    metered_payload,
)
from kvstore.store.statemachine.estimates import CostClass, Estimate, classify
from kvstore.store.statemachine.features import METERED_WRITES
from kvstore.store.statemachine.quota import DEFAULT_QUOTA_BYTES

_LOG = logging.getLogger(__name__)
_UNLIMITED: Final = 1 << 62
_NEGLIGIBLE_BYTES: Final = 256 * 1024
"""A write needs no reservation if its work, and its growth beyond its own size, are below this."""
_CLASSIFIED_BYTES: Final = 256 * 1024
"""A larger transaction may take long to parse, so that is left to a time slice."""
_OWN_SIZE: Final = Estimate(0)
_ONE_VALUE: Final = Estimate(0, 1)
"""The estimates of commands that add about their own size, which `Proposals` charges anyway."""
_MARGIN: Final = Cost(256 * KEY_WORK_BYTES, 32 * 1024, 4 * 1024)
"""An allowance exceeds the measured cost by an eighth and this."""
_RESULT_COPIES: Final = 3
"""A result is copied when its parts are joined, and again when it gets its header."""
_FEATURE_WAIT_S: Final = 1.0
_FEATURE_RETRY_S: Final = 10.0


class Write(NamedTuple):
    """The arguments of `Node.write`."""

    kind: int
    payload: bytes
    done: Done[ApplyResult]
    principal: Principal | None
    term: int


class _Measuring:
    """The caller of the reads that measure a write."""

    peer = "writes"

    def __init__(self, principal: Principal | None) -> None:
        self.principal = principal
        self.deliverable = True


class _Reservations:
    """What one write has reserved."""

    def __init__(self, work: Share, growth: Share) -> None:
        self.work = Reservation(work)
        self.growth = Reservation(growth)
        self.memory = Reservation(MEMORY.responses)

    async def take(self, cost: Cost) -> None:
        """Waits for the cost. Work or growth that exceeds its share takes the whole share."""
        await _resize(self.work, min(cost.work_bytes, self.work.share.large_limit_bytes))
        await _resize(self.growth, min(cost.growth_bytes, self.growth.share.large_limit_bytes))
        await _resize(self.memory, _RESULT_COPIES * cost.memory_bytes)

    def end_turn(self, rest_s: float) -> None:
        """Releases the growth and the work. If expensive writes are queued, the next one waits for
        `rest_s`, so that they leave all others half of the time."""
        self.growth.release()
        share = self.work.share
        if rest_s and share.waiting and self.work.size_bytes > share.modest_bytes:
            asyncio.get_running_loop().call_later(rest_s, self.work.release)
        else:
            self.work.release()


async def _resize(reservation: Reservation, size: int) -> None:
    if size <= reservation.size_bytes:
        reservation.resize(size)
    else:
        await reserve(reservation, size)


def _share(name: str, limit_bytes: int) -> Share:
    share = Share(name, 1, 0)
    share.set_account_limit(limit_bytes)
    return share


class WriteAdmission:
    """Admits the writes of one member."""

    def __init__(
        self,
        node: ReadingMember,
        runtime: MemberRuntime,
        quota: QuotaTracker,
        features: FeatureNegotiator,
    ) -> None:
        self._node = node
        self._core, self._loop = runtime.core, runtime.loop
        self._quota, self._features = quota, features
        self._timeout_s = runtime.timing.request_s * BACKLOG_TIMEOUT_FRACTION
        self.work = _share("work", WORK_IN_FLIGHT_BYTES)
        self.growth = _share("growth", GROWTH_IN_FLIGHT_BYTES)
        value_bytes = max(node.config.max_request_bytes, 1)
        self._unmeasured_values_left = UNMEASURED_WORK_BYTES // value_bytes
        """How many more values the pending writes may read without being measured."""
        self._tasks = TaskSet()
        self._waiting: set[asyncio.Timeout] = set()
        """The deadlines of the writes that have not been proposed."""
        self._negotiation: asyncio.Task[None] | None = None
        self._negotiate_at = 0.0
        self._is_closed = False

        # A copy exists together with its original, so more than half of the quota can never fit.
        quota_bytes = node.config.quota_bytes or DEFAULT_QUOTA_BYTES
        self._max_copied_bytes = MAX_COPIED_BYTES
        if quota_bytes > 0:
            self._max_copied_bytes = min(MAX_COPIED_BYTES, quota_bytes // 2)

    def write(
        self,
        kind: int,
        payload: bytes,
        done: Done[ApplyResult],
        principal: Principal | None,
        term: int,
        estimate: Estimate | None,
    ) -> None:
        """Implements `Node.write`."""
        if estimate is None:
            estimate = self._estimate(kind, payload)
        cost = None
        if estimate is not None and estimate.values <= self._unmeasured_values_left:
            growth_bytes, values, work_bytes = estimate
            if max(work_bytes, growth_bytes - len(payload)) < _NEGLIGIBLE_BYTES:
                if values:
                    self._unmeasured_values_left -= values
                    done = partial(self._finish_unmeasured, values, done)
                self._core.write(kind, payload, done, principal, term, growth_bytes)
                self._loop.wrote()
                return
            if not values:
                cost = Cost(work_bytes, 0, growth_bytes)

        if len(payload) > self._node.config.max_request_bytes and principal is not MEMBER:
            done(None, REQUEST_TOO_LARGE)
        elif self._is_closed:
            done(None, STOPPED)
        elif len(self._tasks) >= MAX_WRITES_IN_ADMISSION:
            done(None, TOO_MANY_REQUESTS)
        else:
            self._tasks.spawn(self._run(Write(kind, payload, done, principal, term), cost))

    async def close(self) -> None:
        """Fails the writes that have not been proposed, and rejects further ones."""
        self._is_closed = True
        for deadline in self._waiting:
            if not deadline.expired():
                deadline.reschedule(0)
        await cancel_and_wait(self._negotiation)

    def _finish_unmeasured(
        self,
        values: int,
        done: Done[ApplyResult],
        result: ApplyResult | None,
        error: EtcdError | None,
    ) -> None:
        self._unmeasured_values_left += values
        done(result, error)

    def _estimate(self, kind: int, payload: bytes) -> Estimate | None:
        """Returns a bound on the cost of a command, or None if it must be measured."""
        if kind == CommandKind.PUT:
            put = PutRequest.FromString(payload)
            if put.ignore_value:
                return None
            return _ONE_VALUE if put.prev_kv else _OWN_SIZE
        if kind not in MEASURED_KINDS:
            return _OWN_SIZE
        if len(payload) > _CLASSIFIED_BYTES:
            return None
        _, estimate, ranges = classify(as_txn(kind, payload))
        if estimate is None or not ranges:
            return estimate
        if self._core.is_stopped or self._core.jobs.paused:
            return None
        # The queue of a lock is usually short, and measuring it would delay every acquisition.
        with self._core.machine.peek() as view:
            are_short = all(
                not each.revision and view.is_short_range(each.key, each.range_end)
                for each in ranges
            )
        return estimate if are_short else None

    async def _run(self, write: Write, cost: Cost | None) -> None:
        """Admits a write, and completes it."""
        deadline = asyncio.get_running_loop().time() + self._timeout_s
        with ExitStack() as held:
            try:
                held.enter_context(Reservation(MEMORY.requests)).resize(len(write.payload))
                result = None
                while result is None:
                    result = await self._attempt(write, cost, deadline, held)
            except EtcdError as error:
                detach(error)
                write.done(None, error)
            else:
                write.done(result, None)

    async def _attempt(
        self, write: Write, cost: Cost | None, deadline: float, held: ExitStack
    ) -> ApplyResult | None:
        """Reserves the cost of a write and proposes it. Returns None if it exceeded its allowance.

        The memory of the result is added to `held`, because the response still needs it.
        """
        loop = asyncio.get_running_loop()
        reservations = _Reservations(self.work, self.growth)
        held.callback(reservations.memory.release)
        try:
            kind, payload, allowance = await self._reserve(write, cost, reservations, deadline)
        except BaseException:
            reservations.end_turn(0)
            raise

        def propose(done: Done[ApplyResult]) -> None:
            growth_bytes = allowance.growth_bytes
            self._core.write(kind, payload, done, write.principal, write.term, growth_bytes)
            self._loop.wrote()

        began = loop.time()
        try:
            return await awaited(propose)
        except EtcdError as error:
            if error != ALLOWANCE_EXCEEDED:
                raise
            reservations.memory.release()
            return None
        finally:
            reservations.end_turn(loop.time() - began)

    async def _reserve(
        self, write: Write, cost: Cost | None, reservations: _Reservations, deadline: float
    ) -> tuple[int, bytes, Cost]:
        """Returns the kind and payload to propose, and what has been reserved for them."""
        if self._is_closed:
            raise STOPPED
        timeout = asyncio.timeout_at(deadline)
        needs_allowance = False
        try:
            async with timeout:
                self._waiting.add(timeout)
                if cost is None:
                    cost, needs_allowance = await self._measure(write, reservations.work)
                if needs_allowance:
                    await self._negotiate()
                await reservations.take(cost)
        except TimeoutError:
            raise (STOPPED if self._is_closed else TOO_MANY_REQUESTS) from None
        finally:
            self._waiting.discard(timeout)
        if needs_allowance and METERED_WRITES in self._node.machine.features:
            return CommandKind.METERED, metered_payload(cost, write.kind, write.payload), cost
        return write.kind, write.payload, cost

    async def _measure(self, write: Write, work: Reservation) -> tuple[Cost, bool]:
        """Returns the cost to reserve, and whether the entry must carry it as its allowance.

        Measuring is work too, so it continues beyond a modest cost only in the write's turn.
        """
        modest_bytes = self.work.modest_bytes - _MARGIN.work_bytes
        meter, cost_class = await self._read_cost(write, modest_bytes, is_final=False)
        if meter.is_exceeded:
            await reserve(work, self.work.large_limit_bytes)
            meter, cost_class = await self._read_cost(write, MAX_WRITE_WORK_BYTES, is_final=True)
        self._check_limits(meter)
        work_bytes = meter.work_bytes + meter.skipped * KEY_WORK_BYTES
        allowance = Cost(
            work_bytes + work_bytes // 8 + _MARGIN.work_bytes,
            meter.memory_bytes + meter.memory_bytes // 8 + _MARGIN.memory_bytes,
            meter.growth_bytes + meter.copied_bytes // 8 + _MARGIN.growth_bytes,
        )
        return allowance, cost_class is CostClass.OPEN

    async def _read_cost(
        self, write: Write, max_work_bytes: int, *, is_final: bool
    ) -> tuple[CostMeter, CostClass]:
        def job(view: StateView) -> Job[tuple[CostMeter, CostClass]]:
            request = as_txn(write.kind, write.payload)
            if view.auth.enabled:  # The cost would reveal something about the keys.
                yield from view.permit_txn(write.principal, request)
            cost_class = classify(request).cost_class
            max_skipped: int | None = max_work_bytes // KEY_WORK_BYTES
            if is_final:
                # A long history must not keep a client from taking a lock.
                max_skipped = MAX_SKIPPED_RECORDS if cost_class is CostClass.OPEN else None
            limit = Cost(max_work_bytes, MAX_WRITE_MEMORY_BYTES, _UNLIMITED)
            meter = view.cost_meter(limit, max_skipped)
            yield from meter.measure(request)
            return meter, cost_class

        caller = _Measuring(write.principal)
        try:
            return await self._node.kv.read_async(job, linearizable=False, caller=caller)
        finally:
            caller.deliverable = False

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

    async def _negotiate(self) -> None:
        """Enables METERED commands. A member that is old or down delays no write for long."""
        if METERED_WRITES in self._node.machine.features:
            return
        now = asyncio.get_running_loop().time()
        if self._negotiation is None or (self._negotiation.done() and now > self._negotiate_at):
            self._negotiation = asyncio.create_task(self._enable_feature())
            self._negotiate_at = now + _FEATURE_RETRY_S
        wait_s = self._negotiate_at - _FEATURE_RETRY_S + _FEATURE_WAIT_S - now
        if wait_s > 0:
            await asyncio.wait((self._negotiation,), timeout=wait_s)

    async def _enable_feature(self) -> None:
        try:
            await self._features.demand(METERED_WRITES)
        except EtcdError as error:
            detach(error)
            _LOG.info("cannot limit the cost of writes when they are applied yet: %s", error)


def _too_expensive(reason: str) -> EtcdError:
    return EtcdError(Code.RESOURCE_EXHAUSTED, f"kvstore: write is too expensive: {reason}")
