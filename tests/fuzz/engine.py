"""The fuzzing engine: runs a target on many inputs, counts outcomes, and limits time and memory."""

from __future__ import annotations

import gc
import logging
import resource
import time
import traceback
import tracemalloc
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from tests.fuzz.isolation import isolated
from tests.fuzz.mutate import Mutator
from tests.fuzz.registry import Target
from tests.sim.prng import Prng

__all__ = ("FuzzFailureError", "CampaignStats", "campaign", "memory", "replay")

ACCEPTED = "accepted"
MIN_INPUTS = 60
"""The minimum for expensive targets. Fewer inputs may not cover both acceptance and rejection."""
_GC_INTERVAL = 500
"""Number of inputs between garbage collections."""
_HEADROOM_BYTES = 2 * 1024**3
"""How much the process may grow during a campaign. Exceeding it raises MemoryError and fails."""


class FuzzFailureError(AssertionError):
    """An input that the target handled incorrectly."""

    def __init__(self, target: Target, number: int, data: bytes, what: str) -> None:
        shown = data[:2000].hex() + ("…" if len(data) > 2000 else "")
        super().__init__(
            f"{target.name}, input {number} ({len(data)} bytes): {what}\n  bytes.fromhex({shown!r})"
        )


@dataclass
class CampaignStats:
    """The outcome counts of a campaign."""

    target: Target
    outcomes: Counter[str] = field(default_factory=Counter)
    slowest_s: float = 0.0
    """CPU time of the slowest input."""

    @property
    def inputs(self) -> int:
        return self.outcomes.total()

    @property
    def accepted(self) -> int:
        return self.outcomes[ACCEPTED]

    def line(self) -> str:
        """Returns a one-line summary."""
        parts = ", ".join(f"{name} {count}" for name, count in self.outcomes.most_common(8))
        return f"{self.target.name}: {self.inputs} inputs, {1e3 * self.slowest_s:.1f} ms; {parts}"


def campaign(target: Target, inputs: int, *, seed: int = 1) -> CampaignStats:
    """Feeds `inputs` inputs, or fewer to an expensive target. Raises `FuzzFailureError` on the
    first failure."""
    stats = CampaignStats(target)
    count = max(inputs // target.cost, min(inputs, MIN_INPUTS))
    with (
        isolated(),
        _capture_logged_errors() as logged_errors,
        target.open() as feed,
        _bounded_memory(),
        _no_collection(),
    ):
        for number, data in enumerate(_inputs(target, count, seed)):
            if number % _GC_INTERVAL == _GC_INTERVAL - 1:
                gc.collect()
            began = time.process_time()
            outcome = _feed(target, feed, number, data)
            if logged_errors:
                raise FuzzFailureError(
                    target, number, data, f"exception was logged: {logged_errors[0]}"
                )
            took_s = time.process_time() - began
            stats.outcomes[outcome] += 1
            stats.slowest_s = max(stats.slowest_s, took_s)
            if took_s > target.time_s:
                raise FuzzFailureError(target, number, data, f"took {took_s:.2f} s ({outcome})")
    return stats


def memory(target: Target, inputs: int, *, seed: int = 1) -> float:
    """Returns the peak allocation of any input in MiB. Raises `FuzzFailureError` above the target's
    limit."""
    peak_mib = 0.0
    with isolated(), _capture_logged_errors(), target.open() as feed, _bounded_memory():
        # Warm up, so that caches and imports are not attributed to an input.
        for data in target.seeds():
            _feed(target, feed, 0, data)
        tracemalloc.start()
        try:
            for number, data in enumerate(_inputs(target, inputs, seed)):
                tracemalloc.reset_peak()
                before, _ = tracemalloc.get_traced_memory()
                outcome = _feed(target, feed, number, data)
                used_mib = (tracemalloc.get_traced_memory()[1] - before) / 1024**2
                peak_mib = max(peak_mib, used_mib)
                if used_mib > target.memory_mib:
                    text = f"allocated {used_mib:.0f} MiB ({outcome})"
                    raise FuzzFailureError(target, number, data, text)
        finally:
            tracemalloc.stop()
    return peak_mib


def replay(target: Target, data: bytes) -> str:
    """Feeds one input and returns its outcome, for regression tests."""
    with isolated(), _capture_logged_errors() as logged_errors, target.open() as feed:
        outcome = _feed(target, feed, 0, data)
    assert not logged_errors, logged_errors
    return outcome


def _inputs(target: Target, count: int, seed: int) -> Iterator[bytes]:
    prng = Prng(seed).fork(target.name)
    return Mutator(prng, target.seeds(), target.words, target.repair).inputs(count)


def _feed(target: Target, feed: object, number: int, data: bytes) -> str:
    try:
        feed(data)  # type: ignore[operator]
    except target.declared as error:
        # Some errors are singletons, whose traceback and context would grow with every input.
        error.__traceback__ = error.__context__ = error.__cause__ = None
        return target.label(error)
    except FuzzFailureError:
        raise
    except Exception as error:
        raise FuzzFailureError(target, number, data, f"{type(error).__name__}: {error}") from error
    return ACCEPTED


@contextmanager
def _no_collection() -> Iterator[None]:
    """Disables garbage collection, which would otherwise count toward an input's CPU time."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


class _ExceptionCollector(logging.Handler):
    """Collects the unexpected exceptions that a server logs."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.found: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info and record.exc_info[1] is not None:
            lines = traceback.format_exception(record.exc_info[1], limit=-3)
            self.found.append(record.getMessage() + "\n" + "".join(lines))


@contextmanager
def _capture_logged_errors() -> Iterator[list[str]]:
    """Yields a list that collects logged exceptions. All other log records are dropped."""
    handler = _ExceptionCollector()
    root = logging.getLogger()
    before, root.handlers = root.handlers, [handler]
    try:
        yield handler.found
    finally:
        root.handlers = before


@contextmanager
def _bounded_memory() -> Iterator[None]:
    """Limits the address space, so that a forged length cannot exhaust the host's memory."""
    soft, hard = resource.getrlimit(resource.RLIMIT_AS)
    with open("/proc/self/statm") as statm:
        now_bytes = int(statm.read().split()[0]) * resource.getpagesize()
    limit = now_bytes + _HEADROOM_BYTES
    if hard != resource.RLIM_INFINITY:
        limit = min(limit, hard)
    resource.setrlimit(resource.RLIMIT_AS, (limit, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_AS, (soft, hard))
