"""A circuit breaker, which fails calls fast while a service recovers."""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from enum import StrEnum
from types import TracebackType
from typing import Self

from kvstore.client.registry.errors import CircuitOpenError
from kvstore.client.registry.failures import Failure, judge
from kvstore.client.transport.forks import reset_in_child

__all__ = ("BreakerState", "CircuitBreaker", "Permit")

logger = logging.getLogger("kvstore.client")


class BreakerState(StrEnum):
    """The state of a circuit breaker."""

    CLOSED = "closed"
    """Calls are allowed and their results are recorded."""
    OPEN = "open"
    """Calls are rejected."""
    HALF_OPEN = "half-open"
    """A limited number of probe calls is allowed."""


class CircuitBreaker:
    """A thread-safe circuit breaker for blocking or asynchronous calls.

    Wrap each call in `with breaker.permit(): ...`.

    Args:
        name: Name used in errors and logs.
        failure_share: The circuit opens when more than this fraction of recent calls has failed.
        window: Number of recent calls to consider.
        at_least: Minimum number of recorded calls before the circuit can open.
        open_s: Seconds for which an open circuit rejects calls.
        probes: Number of probe calls that must then succeed to close the circuit.
        judge: Function that classifies exceptions. `Failure.CALLER` does not count as a failure.
        clock: Monotonic clock in seconds.
    """

    def __init__(
        self,
        name: str = "",
        *,
        failure_share: float = 0.5,
        window: int = 50,
        at_least: int = 10,
        open_s: float = 10.0,
        probes: int = 1,
        judge: Callable[[BaseException], Failure] = judge,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.name = name
        self._failure_share = failure_share
        self._at_least = at_least
        self._open_s = open_s
        self._probes = probes
        self._judge = judge
        self._clock = clock
        self._failed: deque[bool] = deque(maxlen=window)
        self._state = BreakerState.CLOSED
        self._until = 0.0
        self._probing = 0
        self._probed = 0
        self._generation = 0
        self._lock = reset_in_child(threading.Lock())

    @property
    def state(self) -> BreakerState:
        """The state that the next call would see."""
        with self._lock:
            if self._state is BreakerState.OPEN and self._clock() >= self._until:
                return BreakerState.HALF_OPEN
            return self._state

    def permit(self) -> Permit:
        """Requests permission for one call.

        Returns:
            A context manager that must wrap the call, and records its result.

        Raises:
            CircuitOpenError: The circuit is open, or half-open with no probe slot left.
        """
        with self._lock:
            now = self._clock()
            if self._state is BreakerState.OPEN and now >= self._until:
                self._set_state(BreakerState.HALF_OPEN)
            if self._state is BreakerState.HALF_OPEN:
                if self._probing + self._probed >= self._probes:
                    raise CircuitOpenError(
                        f"circuit {self.name} is half-open and a probe is in flight", 0.0
                    )
                self._probing += 1
            elif self._state is BreakerState.OPEN:
                remaining_s = self._until - now
                raise CircuitOpenError(
                    f"circuit {self.name} is open for {remaining_s:.1f} s", remaining_s
                )
            return Permit(self, self._generation)

    def _done(self, generation: int, error: BaseException | None) -> None:
        """Records the result of a call that was permitted in generation `generation`."""
        completed = error is None or isinstance(error, Exception)
        failed = error is not None and completed and self._judge(error) is not Failure.CALLER
        with self._lock:
            if generation != self._generation:
                return  # the call started before the last state change
            if self._state is BreakerState.HALF_OPEN:
                self._probing -= 1
                if failed:
                    self._open()
                elif completed:
                    self._probed += 1
                    if self._probed >= self._probes:
                        self._set_state(BreakerState.CLOSED)
            elif self._state is BreakerState.CLOSED and completed:
                self._failed.append(failed)
                failures = sum(self._failed)
                seen = len(self._failed)
                if seen >= self._at_least and failures > self._failure_share * seen:
                    self._open()

    def _open(self) -> None:
        self._until = self._clock() + self._open_s
        self._set_state(BreakerState.OPEN)

    def _set_state(self, state: BreakerState) -> None:
        logger.info("circuit %s is %s", self.name, state)
        self._state = state
        self._generation += 1
        self._probing = self._probed = 0
        self._failed.clear()


class Permit:
    """A context manager around one call that reports the result to the circuit breaker."""

    __slots__ = ("_breaker", "_generation")

    def __init__(self, breaker: CircuitBreaker, generation: int) -> None:
        self._breaker = breaker
        self._generation = generation

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._breaker._done(self._generation, error)
