"""Reserves the cost of a write before it is proposed.

Once an entry is in the log, every member must apply it, whatever it costs. This is therefore the
last point at which an expensive write can be delayed or rejected.

A write first waits until its client is within its fair share (see `clients.work_account`). A write
that is cheap whatever the store contains, such as a put, is then proposed at once. Any other write
takes these steps:

1. The member measures it in the local state, in time slices (see `surveyor`), and rejects it if it
   exceeds a limit.
2. The write reserves its work, its growth of the store and the memory of its result. Expensive
   writes wait for these reservations here, so the proposal queue stays short for all others.
3. The write is proposed with its reservation, which becomes the entry's *allowance*. If the keys
   have grown so much by the time it is applied that it would exceed the allowance, the entry has no
   effect, and the write starts again at step 1.

Until all members support METERED commands, the request is proposed without an allowance.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from functools import partial
from typing import Final, NamedTuple

from kvstore.base.memory import MEMORY, Reservation, Share
from kvstore.base.result_meter import reserve
from kvstore.base.tasks import TaskSet, cancel_and_wait, poll_until
from kvstore.errors import (
    REQUEST_TOO_LARGE,
    STOPPED,
    TOO_MANY_REQUESTS,
    EtcdError,
    detach,
)
from kvstore.store.member.callbacks import Done, awaited
from kvstore.store.member.clients.work_account import WorkAccount, client_name
from kvstore.store.member.limits import (
    BACKLOG_TIMEOUT_FRACTION,
    MAX_WRITES_IN_ADMISSION,
    UNMEASURED_WORK_BYTES,
)
from kvstore.store.member.maintenance.feature_negotiator import FeatureNegotiator
from kvstore.store.member.roles import ReadingMember
from kvstore.store.member.runtime import MemberRuntime
from kvstore.store.member.writes.quota_tracker import QuotaTracker
from kvstore.store.member.writes.surveyor import Measurement, WriteSurveyor
from kvstore.store.statemachine import ApplyResult, Principal
from kvstore.store.statemachine.auth.principal import is_member
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.cost import (
    ALLOWANCE_EXCEEDED,
    Cost,
    metered_payload,
)
from kvstore.store.statemachine.estimates import Estimate
from kvstore.store.statemachine.features import METERED_WRITES

_LOG = logging.getLogger(__name__)
_NEGLIGIBLE_BYTES: Final = 256 * 1024
"""A write needs no reservation if its work, and its growth beyond its own size, are below this."""
_RESULT_COPIES: Final = 3
"""A result is copied when its parts are joined, and again when it gets its header."""
_BRIEF_TURN_S: Final = 0.1
_ROOM_POLL_S: Final = 0.02
_FEATURE_WAIT_S: Final = 1.0
_FEATURE_RETRY_S: Final = 10.0


class Write(NamedTuple):
    """The arguments of `Member.write`."""

    kind: int
    payload: bytes
    done: Done[ApplyResult]
    principal: Principal | None
    term: int


class _Reservations:
    """What one write has reserved."""

    def __init__(self, work: Share, growth: Share) -> None:
        self.work = Reservation(work)
        self.growth = Reservation(growth)
        self.memory = Reservation(MEMORY.responses)

    async def take(self, cost: Cost) -> None:
        """Waits for the cost."""
        await reserve(self.work, min(cost.work_bytes, _largest_turn(self.work.share)))
        await reserve(self.growth, min(cost.growth_bytes, _largest_turn(self.growth.share)))
        await reserve(self.memory, _RESULT_COPIES * cost.memory_bytes)

    def end_turn(self, rest_s: float) -> None:
        """Releases the growth and the work. If expensive writes are queued, the next one waits for
        `rest_s`, so that they leave all others half of the time."""
        self.growth.release()
        share = self.work.share
        if rest_s > _BRIEF_TURN_S and share.waiting and self.work.size_bytes > share.modest_bytes:
            asyncio.get_running_loop().call_later(rest_s, self.work.release)
        else:
            self.work.release()


def _largest_turn(share: Share) -> int:
    """Returns the most that a write reserves, which excludes another one of that size. With the
    whole share, it would wait for as long as any modest write is in flight."""
    return share.large_limit_bytes // 2 + 1


class WriteAdmission:
    """Admits the writes of one member."""

    def __init__(
        self,
        member: ReadingMember,
        runtime: MemberRuntime,
        quota: QuotaTracker,
        features: FeatureNegotiator,
        account: WorkAccount,
    ) -> None:
        self._member = member
        self._account = account
        self._core, self._loop = runtime.core, runtime.loop
        self._quota, self._features = quota, features
        self._surveyor = WriteSurveyor(member, runtime.core, quota)
        self._long_measurement = asyncio.Lock()
        """Held from the start of a long measurement until its write has its reservations."""
        self._timeout_s = runtime.timing.request_s * BACKLOG_TIMEOUT_FRACTION
        self.work, self.growth = account.measured_work, account.measured_growth
        value_bytes = max(member.config.max_request_bytes, 1)
        self._unmeasured_values_left = UNMEASURED_WORK_BYTES // value_bytes
        """How many more values the pending writes may read without being measured."""
        self._tasks = TaskSet()
        self._waiting: set[asyncio.Timeout] = set()
        """The deadlines of the writes that have not been proposed."""
        self._negotiation: asyncio.Task[None] | None = None
        self._negotiate_at = 0.0
        self._is_closed = False

    def write(
        self,
        kind: int,
        payload: bytes,
        done: Done[ApplyResult],
        principal: Principal | None,
        term: int,
        estimate: Estimate | None,
        peer: str,
    ) -> None:
        """Proposes a write once its client's share and its cost allow. See `Member.write`."""
        is_known = estimate is not None
        if estimate is None:
            estimate = self._surveyor.estimate(kind, payload)
        client = client_name(principal, peer)
        if client and kind != CommandKind.RESERVE_BATCH:
            turn = self._account.write_turn(client, len(payload), estimate, done)
            done = turn.finish
            if not turn.try_start():
                write = Write(kind, payload, done, principal, term)
                start = partial(self._resume, write, estimate if is_known else None)
                turn.wait(start, len(payload))
                return
        self._start(kind, payload, done, principal, term, estimate)

    def _resume(self, write: Write, estimate: Estimate | None) -> None:
        """Starts a write that has waited for its turn, in which the keys may have changed."""
        self._start(*write, estimate or self._surveyor.estimate(write.kind, write.payload))

    def _start(
        self,
        kind: int,
        payload: bytes,
        done: Done[ApplyResult],
        principal: Principal | None,
        term: int,
        estimate: Estimate | None,
    ) -> None:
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

        if len(payload) > self._member.config.max_request_bytes and not is_member(principal):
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
            measurement = await self._reserve(write, cost, reservations, deadline)
        except BaseException:
            reservations.end_turn(0)
            raise

        kind, payload, allowance = write.kind, write.payload, measurement.allowance
        if allowance is not None and METERED_WRITES in self._member.machine.features:
            kind, payload = CommandKind.METERED, metered_payload(allowance, kind, payload)

        def propose(done: Done[ApplyResult]) -> None:
            growth_bytes = measurement.cost.growth_bytes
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
    ) -> Measurement:
        """Reserves the cost of a write, after measuring it unless it is known."""
        if self._is_closed:
            raise STOPPED
        timeout = asyncio.timeout_at(deadline)
        try:
            async with timeout:
                self._waiting.add(timeout)
                if cost is None:
                    measurement = await self._measure_and_reserve(write, reservations, timeout)
                else:
                    measurement = Measurement(cost, None)
                    await reservations.take(cost)
                if measurement.cost.growth_bytes - len(write.payload) >= _NEGLIGIBLE_BYTES:
                    await poll_until(self._may_grow, _ROOM_POLL_S)
                return measurement
        except TimeoutError:
            if self._is_closed:
                raise STOPPED from None
            self.work.rejections += 1
            raise TOO_MANY_REQUESTS from None
        finally:
            self._waiting.discard(timeout)

    def _may_grow(self) -> bool:
        """Returns whether a write that adds much more than its own size may be proposed.

        No link or log slows such writes down, so they would outrun the compactions that make room.
        A store that is full for good rejects them through its alarm.
        """
        core = self._core
        if core.jobs.paused or core.applier.is_held:
            return False
        return self._quota.is_full(1) or not core.machine.over_quota(0)

    async def _measure_and_reserve(
        self, write: Write, reservations: _Reservations, waiting: asyncio.Timeout
    ) -> Measurement:
        """Measuring is work too, so only one write at a time gets more than a brief measurement.

        That does not count as waiting, or a delete of millions of keys would never get its turn.
        """
        measure = partial(self._surveyor.measure, write.kind, write.payload, write.principal)
        async with AsyncExitStack() as turn:
            measurement = await measure(is_brief=True)
            if measurement is None:
                await turn.enter_async_context(self._long_measurement)
                with self._paused(waiting):
                    measurement = await measure(is_brief=False)
                assert measurement is not None, "only a brief measurement can be incomplete"
            if measurement.allowance is not None:
                await self._negotiate()
            await reservations.take(measurement.cost)
        return measurement

    @contextmanager
    def _paused(self, timeout: asyncio.Timeout) -> Iterator[None]:
        """Stops the clock of a write. `close` can still end it."""
        loop, deadline = asyncio.get_running_loop(), timeout.when()
        if deadline is None or self._is_closed or timeout.expired():
            yield
            return
        left_s = deadline - loop.time()
        timeout.reschedule(None)
        yield
        if not (self._is_closed or timeout.expired()):
            timeout.reschedule(loop.time() + left_s)

    async def _negotiate(self) -> None:
        """Enables METERED commands. A member that is old or down delays no write for long."""
        if METERED_WRITES in self._member.machine.features:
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
