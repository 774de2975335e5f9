"""Routes the catalog's changes to its indexers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from kvstore.model.names import ServiceName
from kvstore.registry.catalog_entries import Delta
from kvstore.store.member.indexes.key_change import KeyChange

Topic = ServiceName | bytes | None
"""One service, the prefix of a table, or None for all instances."""


class CatalogReceiver(Protocol):
    """A `CatalogIndexer`, as its source sees it."""

    def load(self) -> None:
        """Called when the source opens."""

    def publish(self, changes: Sequence[Any]) -> None:
        """Takes the changes of one commit."""

    def close_gap(self, differences: Sequence[Any]) -> None:
        """Takes the changes of any number of commits."""


class CatalogSource:
    """The instances and tables of one catalog, as a source of changes."""

    def __init__(self) -> None:
        self.is_open = False
        """Whether the catalog can be read. Until then, receivers get nothing."""
        self._receivers: dict[Topic, dict[CatalogReceiver, None]] = {}
        self._service_receivers = 0

    def add(self, receiver: CatalogReceiver, topic: Topic) -> None:
        """Routes the changes of a topic to `receiver`."""
        self._receivers.setdefault(topic, {})[receiver] = None
        self._service_receivers += isinstance(topic, ServiceName)

    def remove(self, receiver: CatalogReceiver, topic: Topic) -> None:
        """Undoes `add`."""
        del self._receivers[topic][receiver]
        self._service_receivers -= isinstance(topic, ServiceName)
        if not self._receivers[topic]:
            del self._receivers[topic]

    def open(self) -> None:
        """Lets the receivers load."""
        self.is_open = True
        for _, receiver in self._everyone():
            receiver.load()

    def publish(self, deltas: list[Delta], tables: dict[bytes, list[KeyChange]]) -> None:
        """Routes the changes of one commit."""
        if not self.is_open:
            return
        # The receivers are listed first, because one that starts meanwhile loads these changes.
        routed = [
            (receiver, changes)
            for topic, changes in self._by_topic(deltas, tables).items()
            for receiver in self._receivers.get(topic, ())
        ]
        for receiver, changes in routed:
            receiver.publish(changes)

    def close_gap(self, deltas: list[Delta], tables: dict[bytes, list[KeyChange]]) -> None:
        """Routes the changes of any number of commits. Every receiver is told of the gap."""
        by_topic = self._by_topic(deltas, tables)
        for topic, receiver in self._everyone():
            receiver.close_gap(by_topic.get(topic, []))

    def _everyone(self) -> list[tuple[Topic, CatalogReceiver]]:
        return [(topic, each) for topic, group in self._receivers.items() for each in group]

    def _by_topic(
        self, deltas: list[Delta], tables: dict[bytes, list[KeyChange]]
    ) -> dict[Topic, list[Any]]:
        by_topic: dict[Topic, list[Any]] = {}
        if tables:
            by_topic.update(tables.items())
        if deltas:
            by_topic[None] = deltas
        if self._service_receivers:
            for delta in deltas:
                service = delta.name.of
                if service in self._receivers:
                    by_topic.setdefault(service, []).append(delta)
        return by_topic
