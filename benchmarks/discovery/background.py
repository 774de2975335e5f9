"""Changes services during a run, and checks a sample of lookups while the load tool runs."""

from __future__ import annotations

import contextlib
import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor

from benchmarks.comparison.processes import InvalidRunError
from benchmarks.discovery.catalog import INSTANCES, name_of
from benchmarks.discovery.contenders import Contender

__all__ = ("CHANGES_PER_S", "Lookup", "check_lookup", "checked")

CHANGES_PER_S = 50
_SAMPLE_INTERVAL_S = 0.2
_VISIBLE_S = 0.5
"""How soon after its acknowledgment a change must be visible on a follower under load."""

Lookup = Callable[[int], Sequence[str]]
"""Returns the addresses of a service."""


class _Churn:
    """Moves an instance of one service after another, at a fixed rate whatever the latency."""

    def __init__(self, contender: Contender) -> None:
        self._contender = contender
        self._acknowledged: list[tuple[float, int]] = []

    def run(self, stop: threading.Event) -> None:
        catalog, began = self._contender.catalog, time.monotonic()
        writes: list[Future[None]] = []
        with ThreadPoolExecutor(16) as pool:
            while not stop.wait(began + len(writes) / CHANGES_PER_S - time.monotonic()):
                writes.append(pool.submit(self._change, catalog.changes % catalog.services))
                catalog.changes += 1
            done = len(self._acknowledged)
        for write in writes:
            write.result()
        if done < len(writes) - CHANGES_PER_S:
            raise InvalidRunError(f"only {done} of {len(writes)} changes completed during the run")

    def _change(self, service: int) -> None:
        self._contender.catalog.move(self._contender.leader_port, service)
        self._acknowledged.append((time.monotonic(), service))

    def latest_visible(self) -> list[int]:
        """Returns the service with the latest change that must be visible by now, if any."""
        limit = time.monotonic() - _VISIBLE_S
        return [service for at, service in self._acknowledged[:] if at < limit][-1:]


def check_lookup(contender: Contender, lookup: Lookup, service: int) -> None:
    """Raises InvalidRunError unless the lookup returns the service's current addresses."""
    found, expected = lookup(service), contender.catalog.addresses(service)
    # An expiring cache may still have the previous address of the instance that moves.
    allowed = 0 if contender.fresh else 1
    if len(found) != INSTANCES or len(expected - set(found)) > allowed:
        raise InvalidRunError(
            f"{name_of(service)} has the addresses {sorted(found)}, expected {sorted(expected)}"
        )


@contextlib.contextmanager
def checked(contender: Contender, lookups: Sequence[Lookup], *, churn: bool) -> Iterator[None]:
    """Samples lookups during the block, optionally with churn. Raises InvalidRunError."""
    catalog, stop, changes = contender.catalog, threading.Event(), _Churn(contender)

    def sample() -> None:
        while not stop.wait(_SAMPLE_INTERVAL_S):
            # A service that the churn neither has just changed nor is about to.
            ahead = random.randrange(catalog.services // 4, catalog.services // 2)
            for service in [
                (catalog.changes + ahead) % catalog.services,
                *changes.latest_visible(),
            ]:
                check_lookup(contender, random.choice(lookups), service)

    with ThreadPoolExecutor(2) as pool:
        tasks = [pool.submit(sample), *([pool.submit(changes.run, stop)] if churn else [])]
        try:
            yield
        finally:
            stop.set()
        for task in tasks:
            task.result()
