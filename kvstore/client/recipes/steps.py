"""The generator protocol for recipes: steps, deadlines and interruptions.

A `RecipeGenerator` is a generator that yields steps and returns a result. The driver sends each
step's result back, or throws in its exception. Generators use no threads or event loop, so each
recipe is written once and run by either client (`blocking/runner.py`, `aio/runner.py`).

A wait step returns nothing, and the generator reads the store again afterwards. It therefore does
not matter whether the watch saw the event or its revision was compacted.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from kvstore.client.call import Unary
from kvstore.client.errors import KvError, LeaseLostError
from kvstore.client.keys import prefix_end
from kvstore.client.limits import CLEANUP_FRACTION, CLEANUP_S
from kvstore.client.requests import watch_request
from kvstore.client.values import WatchFilter
from kvstore.client.wakeup import Wakeup
from kvstore.pb import rpc_pb2 as pb

__all__ = (
    "UNLIMITED",
    "Wakeup",
    "Bounded",
    "Grant",
    "HeldLease",
    "Sleep",
    "RunInBackground",
    "LeaseStop",
    "Limits",
    "RecipeGenerator",
    "Revoke",
    "Step",
    "Stop",
    "WaitChange",
    "WaitDeleted",
    "deadline_of",
    "ensuring",
    "waiting_until",
    "within",
)


class HeldLease(Protocol):
    """The part of a blocking or asyncio lease that recipes use."""

    id: int
    _held_keys: set[tuple[bytes, int]]
    """The key and token of each claim that is held. Holders with the same name and lease use the
    same key, which one that fails to enter must not delete."""
    _cleanups: deque[Wakeup]
    """Background cleanups in progress. A new claim waits for them, because they would delete its
    key too."""

    @property
    def lost(self) -> bool: ...

    def on_lost(self, callback: Callable[[], None]) -> None: ...

    def off_lost(self, callback: Callable[[], None]) -> None: ...


class WaitDeleted(NamedTuple):
    """A step that waits until `key` is deleted at or after `revision`, or that is compacted."""

    key: bytes
    revision: int

    def request(self) -> pb.WatchCreateRequest:
        return watch_request(self.key, start_revision=self.revision, filters=(WatchFilter.NO_PUT,))


class WaitChange(NamedTuple):
    """A step that waits for an unfiltered event in [key, range_end) at or after `revision`."""

    key: bytes
    revision: int
    range_end: bytes = b""
    filters: tuple[WatchFilter, ...] = ()

    def request(self) -> pb.WatchCreateRequest:
        return watch_request(
            self.key,
            range_end=self.range_end,
            start_revision=self.revision,
            filters=self.filters,
        )

    @classmethod
    def under(
        cls, prefix: bytes, revision: int, filters: tuple[WatchFilter, ...] = ()
    ) -> WaitChange:
        """Returns a step that waits for a change to any key with `prefix`."""
        return cls(prefix, revision, prefix_end(prefix), filters)


class Sleep(NamedTuple):
    """A step that sleeps until its deadline passes or it is interrupted."""


class Grant(NamedTuple):
    """A step that grants a lease, keeps it alive, and returns the client's lease object."""

    ttl_s: int


class Revoke(NamedTuple):
    """A step that revokes a lease."""

    lease: HeldLease


class RunInBackground(NamedTuple):
    """A step that starts a generator in the background, where it runs while the client is open."""

    program: RecipeGenerator[None]


class Stop(Protocol):
    """A source of interruptions for a wait."""

    def reason(self) -> KvError | None:
        """Returns the error to interrupt the wait with, or None to keep waiting."""

    def subscribe(self, callback: Callable[[], None]) -> None:
        """Registers `callback` for an interruption. It may run immediately or in another thread."""

    def unsubscribe(self, callback: Callable[[], None]) -> None: ...


@dataclass(frozen=True, slots=True)
class Limits:
    """The deadline and the sources of interruption that apply to a step."""

    deadline: float = math.inf
    """The time on the client's clock at which the step raises LockTimeoutError."""
    stops: tuple[Stop, ...] = ()

    def reason(self) -> KvError | None:
        """Returns the error of the first stop that has been triggered, if any."""
        return next((error for stop in self.stops if (error := stop.reason()) is not None), None)

    def left_s(self, now: float) -> float | None:
        """Returns the seconds until the deadline, or None if there is no deadline."""
        return None if math.isinf(self.deadline) else max(self.deadline - now, 0.0)

    @contextmanager
    def telling(self, wake: Callable[[], None]) -> Iterator[None]:
        """Subscribes `wake` to all stops for the duration of the `with` block."""
        for stop in self.stops:
            stop.subscribe(wake)
        try:
            yield
        finally:
            for stop in self.stops:
                stop.unsubscribe(wake)

    def joined(self, other: Limits) -> Limits:
        """Returns limits with the earlier deadline and the stops of both."""
        return Limits(min(self.deadline, other.deadline), self.stops + other.stops)


UNLIMITED = Limits()


class Bounded(NamedTuple):
    """A step with limits applied to it."""

    step: Step
    limits: Limits


type Step = (
    "Unary[Any] | WaitDeleted | WaitChange | Sleep | Grant | Revoke | RunInBackground | Bounded"
)
type RecipeGenerator[T] = Generator[Step, Any, T]


def deadline_of(now: float, timeout: float | None) -> float:
    """Returns the time `timeout` seconds after `now`, or infinity if `timeout` is None."""
    return math.inf if timeout is None else now + timeout


def waiting_until(now: float, deadline: float) -> float:
    """Returns when to stop waiting in order to leave time for cleanup before `deadline`."""
    return deadline - min(CLEANUP_S, max(deadline - now, 0.0) * CLEANUP_FRACTION)


def within[T](program: RecipeGenerator[T], limits: Limits) -> RecipeGenerator[T]:
    """Runs `program`, applying `limits` to each of its steps."""
    try:
        step = next(program)
        while True:
            try:
                step_result = yield Bounded(step, limits)
            except GeneratorExit:
                program.close()
                raise
            except BaseException as error:
                step = program.throw(error)
            else:
                step = program.send(step_result)
    except StopIteration as done:
        result: T = done.value
        return result


def ensuring[T](
    program: RecipeGenerator[T], cleanup: Callable[[], RecipeGenerator[None]]
) -> RecipeGenerator[T]:
    """Runs `program` and then `cleanup`, whether or not it succeeded.

    Unlike `finally`, this skips the cleanup when the generator is closed, as at process exit. No
    driver is left to run the steps then, and lease expiry removes the keys instead.
    """
    try:
        result = yield from program
    except GeneratorExit:
        raise
    except BaseException:
        yield from cleanup()
        raise
    yield from cleanup()
    return result


class LeaseStop:
    """Interrupts a wait when a lease is lost."""

    def __init__(self, lease: HeldLease) -> None:
        self._lease = lease

    def reason(self) -> KvError | None:
        if self._lease.lost:
            return LeaseLostError(f"lease {self._lease.id:x} was lost while waiting")
        return None

    def subscribe(self, callback: Callable[[], None]) -> None:
        self._lease.on_lost(callback)

    def unsubscribe(self, callback: Callable[[], None]) -> None:
        self._lease.off_lost(callback)
