"""The part of a fake catalog that indexes follow. It uses the real indexers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from kvstore.registry.catalog_entries import Delta
from kvstore.registry.catalog_indexer import CatalogIndexer, Run, run_on_loop
from kvstore.registry.catalog_source import CatalogSource
from kvstore.store.member.indexes.indexer import Indexers, do_nothing


class FollowedCatalog:
    """A subclass changes `services`, and then calls `publish` or `close_gap`."""

    def __init__(self) -> None:
        self.services: dict[Any, Any] = {}
        self.indexers = Indexers(lambda: 0.0)
        self._source = CatalogSource()
        self._source.open()

    def follow(
        self,
        name: str,
        apply: Callable[[Sequence[Delta]], None],
        *,
        deferred: bool = False,
        on_gap: Callable[[], None] = do_nothing,
        run: Run = run_on_loop,
    ) -> CatalogIndexer[Delta]:
        return CatalogIndexer(
            self.indexers,
            self._source,
            name,
            None,
            apply,
            existing=lambda: iter(self._existing()),
            on_gap=on_gap,
            on_ready=do_nothing,
            deferred=deferred,
            run=run,
        )

    def _existing(self) -> list[Delta]:
        entries = [each for service in self.services.values() for each in service.entries.values()]
        return [Delta(each.revision, None, each, None) for each in entries]

    def publish(self, *deltas: Delta) -> None:
        self._source.publish(list(deltas), {})

    def close_gap(self, *deltas: Delta) -> None:
        self._source.close_gap(list(deltas), {})
