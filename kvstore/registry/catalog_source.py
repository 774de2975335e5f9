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
        self._of_all: list[CatalogReceiver] = []
        """The receivers of all instances. The list is replaced instead of modified."""
        self._by_topic: dict[ServiceName | bytes, dict[CatalogReceiver, None]] = {}
        self._service_receivers = 0

    def add(self, receiver: CatalogReceiver, topic: Topic) -> None:
        """Routes the changes of a topic to `receiver`."""
        if topic is None:
            self._of_all = [*self._of_all, receiver]
            return
        self._by_topic.setdefault(topic, {})[receiver] = None
        if not isinstance(topic, bytes):
            self._service_receivers += 1

    def remove(self, receiver: CatalogReceiver, topic: Topic) -> None:
        """Undoes `add`."""
        if topic is None:
            self._of_all = [each for each in self._of_all if each is not receiver]
            return
        del self._by_topic[topic][receiver]
        if not self._by_topic[topic]:
            del self._by_topic[topic]
        if not isinstance(topic, bytes):
            self._service_receivers -= 1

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
        of_all = self._of_all
        if tables or self._service_receivers:
            routed = [
                (receiver, changes)
                for topic, changes in self._group(deltas, tables).items()
                for receiver in self._by_topic.get(topic, ())
            ]
            for receiver, changes in routed:
                receiver.publish(changes)
        if deltas:
            for receiver in of_all:
                receiver.publish(deltas)

    def close_gap(self, deltas: list[Delta], tables: dict[bytes, list[KeyChange]]) -> None:
        """Routes the changes of any number of commits. Every receiver is told of the gap."""
        groups = self._group(deltas, tables)
        for topic, receiver in self._everyone():
            receiver.close_gap(deltas if topic is None else groups.get(topic, []))

    def _everyone(self) -> list[tuple[Topic, CatalogReceiver]]:
        found: list[tuple[Topic, CatalogReceiver]] = [(None, each) for each in self._of_all]
        for topic, receivers in self._by_topic.items():
            found += [(topic, each) for each in receivers]
        return found

    def _group(
        self, deltas: list[Delta], tables: dict[bytes, list[KeyChange]]
    ) -> dict[ServiceName | bytes, list[Any]]:
        """Returns the changes of each table, and of each service that has a receiver."""
        groups: dict[ServiceName | bytes, list[Any]] = {}
        groups.update(tables.items())
        if self._service_receivers:
            for delta in deltas:
                service = delta.name.of
                if service in self._by_topic:
                    groups.setdefault(service, []).append(delta)
        return groups
