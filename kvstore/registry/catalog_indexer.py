"""`CatalogIndexer`, the indexer of instances or of a table of the catalog.

The catalog is in memory and knows the differences of every gap, so this indexer reads no store. Its
source is the catalog, which is itself behind the store while it closes a gap.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from kvstore.registry.catalog_source import CatalogSource, Topic
from kvstore.store.member.indexes.indexer import Indexer, Indexers
from kvstore.store.statemachine import Job

Run = Callable[[Iterator[None]], None]
"""Runs a job in the background. Each step of the job is one time slice."""

_CATCH_UP_CHANGES_MAX: Final = 100
"""The most changes that `try_catch_up` applies."""


def run_on_loop(job: Iterator[None]) -> None:
    """Runs one step of a job per event loop iteration."""
    asyncio.get_running_loop().call_soon(_run_step, job)


def _run_step(job: Iterator[None]) -> None:
    for _ in job:
        run_on_loop(job)
        return


def _never(_changes: Sequence[Any]) -> bool:
    return False


class CatalogIndexer[C](Indexer[C]):
    """See `Catalog.follow` and `Catalog.follow_table`, which create it."""

    def __init__(
        self,
        indexers: Indexers,
        source: CatalogSource,
        name: str,
        topic: Topic,
        apply: Callable[[Sequence[C]], None],
        *,
        existing: Callable[[], Iterator[C]] | None,
        on_gap: Callable[[], None],
        on_ready: Callable[[], None],
        deferred: bool,
        run: Run,
    ) -> None:
        """`existing` returns the state at the time of its call. It is None for events only."""
        is_quick = _never if deferred else None
        super().__init__(indexers, name, apply, on_gap, on_ready, is_quick, one_at_a_time=deferred)
        self._source = source
        self._topic = topic
        self._existing = existing
        self._run = run
        self._loading: Iterator[C] | None = None
        """The part of the existing state that has not been applied yet."""

    def try_catch_up(self) -> bool:
        """Applies the buffered changes now, unless they are many. Returns `ready`."""
        if self._loading is None and 0 < len(self._buffer) <= _CATCH_UP_CHANGES_MAX:
            self._apply_slice(self._take_buffered())
            if self.is_running and not self._buffer:
                self._become_ready()
        return self.ready

    def _attach(self) -> None:
        self._source.add(self, self._topic)
        if not self._source.is_open:
            return
        if self._existing is None:
            self._become_ready()  # Events begin now, so none is missing.
        else:
            self.load()

    def _detach(self) -> None:
        self._loading = None
        self._source.remove(self, self._topic)

    # ---- changes ---------------------------------------------------------------------------

    def load(self) -> None:
        """Begins to deliver the existing state, whose history is a gap."""
        if not self.is_running:
            return
        if self._existing is None:
            self._become_ready()
        else:
            self._loading = self._existing()
            self._fall_behind()
        self._on_gap()

    def close_gap(self, differences: Sequence[C]) -> None:
        """Takes the changes of any number of commits."""
        if not self.is_running:
            return
        self._on_gap()
        if self._existing is None or not differences:
            return
        if self.ready:
            self.publish(differences)
        else:
            self._buffer.extend(differences)  # They earn no credit, because they can be countless.

    # ---- catching up -----------------------------------------------------------------------

    def _has_work(self) -> bool:
        return self._loading is not None or bool(self._buffer)

    def _schedule(self) -> None:
        self._run(self._until_stopped(self._stops, self._catch_up()))

    def _catch_up(self) -> Job[None]:
        stops = self._stops
        try:
            if self._loading is not None:
                yield from self._deliver(self._loading)
                self._loading = None
            yield from self._deliver(self._take_buffered())
        except Exception:
            # Requests wait for the index, so it continues after the changes that have failed.
            if stops == self._stops:
                self._job_ended()
            raise
        self._job_ended()
