"""Cache of generated xDS resources. Equivalent clients share entries, so each resource is built
once.

A change to services or mesh configuration marks the affected entries stale. They are rebuilt, and
their subscribers are notified if the result differs.

1. An entry is built only while it has subscribers, which are notified of every new version.
2. Changed endpoints have the highest priority, followed by new endpoints and widely shared entries.
   This matters after a member fails, when thousands of clients may request resources that no other
   client needs.
3. Work is done in steps of at most a millisecond. The caller of `work` decides how many to run.
4. If an entry's inputs change during a multi-step build, it is built again.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Collection, Container, Generator, Iterable
from typing import Final, NamedTuple, Protocol, TypeAlias, TypeVar

from kvstore.doors.xds.lanes import ABSENT
from kvstore.mesh.envoy.askers import Asker
from kvstore.mesh.envoy.names import INBOUND
from kvstore.mesh.envoy.resources import ANY_HOST, Answer, Reference, ResourceType
from kvstore.mesh.names import covers
from kvstore.model.names import ServiceName

__all__ = ("Holder", "Item", "Maker", "ResourceCache")

_LOG = logging.getLogger(__name__)
_UNMADE: Final = Answer(None)
Key = TypeVar("Key")
Steps: TypeAlias = Generator[None, None, Answer]


class Maker(Protocol):
    """Builds resources. Implemented by `kvstore.mesh.envoy.translation.Translation`."""

    def answer(self, kind: ResourceType, name: str, asker: Asker) -> Answer:
        """Builds one resource."""

    def steps(self, kind: ResourceType, name: str, asker: Asker) -> Steps:
        """Builds one resource incrementally, because some are slow. Endpoints take a single
        step."""

    def sharing(self, kind: ResourceType, name: str, asker: Asker) -> Asker:
        """Returns the client with all attributes removed that do not affect this resource."""


class Holder(Protocol):
    """A subscriber to cache entries: a client's stream."""

    def told(self, item: Item) -> None:
        """Called when an entry is first built or has a new version."""

    def renew(self, only: Collection[Reference] | None = None) -> None:
        """Resubscribes, because the sharing of entries between clients may have changed."""


class Item:
    """One resource, as seen by a group of equivalent clients."""

    __slots__ = (
        "answer",
        "asker",
        "encoded",
        "holders",
        "is_made",
        "is_stale",
        "of",
        "refers_to",
        "size_bytes",
        "version",
    )

    def __init__(self, of: Reference, asker: Asker) -> None:
        self.of = of
        self.asker = asker
        self.answer = _UNMADE
        self.version = ABSENT
        """ABSENT if the resource does not exist."""
        self.refers_to: tuple[Reference, ...] = ()
        """The other resources that this one depends on."""
        self.is_made = False
        """Whether the entry has been built at least once and can be sent."""
        self.is_stale = True
        """Whether the entry must be built or rebuilt."""
        self.size_bytes = 0
        self.encoded: dict[bool, bytes] = {}
        """The encoded response field, for each protocol variant. Not cached for an entry with a
        single subscriber, which is rarely sent twice."""
        self.holders: dict[Holder, None] = {}

    def made(self, answer: Answer) -> None:
        """Stores a build result."""
        self.is_made = True
        self.answer, self.refers_to = answer, answer.refers_to
        resource = answer.resource
        self.version = resource.version if resource else ABSENT
        self.size_bytes = len(resource.body) if resource else 0
        self.encoded.clear()

    def copy(self) -> Item:
        """Returns a frozen copy, for a client that is unsubscribing from the entry."""
        copy = Item(self.of, self.asker)
        copy.made(self.answer)
        return copy


class _UnderWay(NamedTuple):
    """A build in progress."""

    item: Item
    steps: Steps
    changed: set[ServiceName]
    """Services that have changed since the build started."""


class ResourceCache:
    """All cache entries of one member."""

    def __init__(self) -> None:
        self._maker: Maker | None = None
        self._services: Container[ServiceName] = ()
        self._known_services: set[ServiceName] = set()
        self._items: dict[tuple[Reference, Asker], Item] = {}
        self._by_service: dict[ServiceName, dict[Item, None]] = {}
        self._telling: dict[ServiceName, dict[Item, None]] = {}
        """The entries of `_by_service` that contain addresses and statuses. There are few of them,
        whereas each client may have its own clusters and listeners."""
        self._by_namespace: dict[str, dict[Item, None]] = {}
        self._by_names: dict[Item, None] = {}
        self._guards: dict[Item, None] = {}
        """Entries affected by authorization policies: inbound resources and all gateway
        resources."""
        self._by_routes: dict[str, dict[Item, None]] = {}
        self._by_rules: dict[str, dict[Item, None]] = {}
        self._urgent: deque[Item] = deque()
        self._wanted: deque[Item] = deque()
        """New endpoints and entries with several subscribers."""
        self._others: deque[Item] = deque()
        self._listeners: deque[Item] = deque()
        """Listeners to rebuild. They come last because they are numerous (each client has its own
        addresses) and rarely change."""
        self._under_way: deque[_UnderWay] = deque()
        self._goes_on = False
        """Whether the next step continues a build in progress instead of starting a new one."""
        self._news: deque[tuple[Holder, Item]] = deque()
        self.made = 0
        """Total number of builds."""

    def __len__(self) -> int:
        return len(self._items)

    # ---- subscriptions -------------------------------------------------------------------------

    def shared(self, of: Reference, asker: Asker) -> Asker:
        """Returns the client with all attributes removed that do not affect this resource."""
        return asker if self._maker is None else self._maker.sharing(of.type, of.name, asker)

    def hold(self, of: Reference, asker: Asker, holder: Holder) -> Item:
        """Subscribes to the entry for a client returned by `shared`, and returns the entry."""
        item = self._items.get((of, asker))
        if item is None:
            item = self._items[of, asker] = Item(of, asker)
            if of.name.startswith(INBOUND) or asker.gateway:
                self._guards[item] = None
            self._queue(item)
        item.holders[holder] = None
        return item

    def release(self, item: Item, holder: Holder) -> None:
        """Unsubscribes from an entry, and evicts it if it has no subscribers left."""
        item.holders.pop(holder, None)
        if not item.holders:
            del self._items[item.of, item.asker]
            self._guards.pop(item, None)
            self._index(item, item.answer, _UNMADE)

    def about(self, service: ServiceName) -> Iterable[Item]:
        """Returns the entries that depend on a service's instances."""
        of_namespace = self._by_namespace.get(service.namespace, {})
        return (*self._by_service.get(service, ()), *of_namespace)

    def telling(self, service: ServiceName) -> Iterable[Item]:
        """Returns the entries that contain the addresses and statuses of a service's instances."""
        of_namespace = self._by_namespace.get(service.namespace, {})
        return (*self._telling.get(service, ()), *of_namespace)

    def is_about(self, service: ServiceName) -> bool:
        """Returns whether any entry depends on a service's instances."""
        return service in self._by_service or service.namespace in self._by_namespace

    def about_documents(
        self, routes: Collection[str], rules: Collection[str], *, access: bool = False
    ) -> dict[Item, None]:
        """Returns the entries that depend on the VirtualServices or DestinationRules of these
        hosts, which may be wildcards.

        If `access` is true, also returns the entries that depend on authorization policies.
        """
        found = dict(self._guards) if access else {}
        for hosts, by_host in ((routes, self._by_routes), (rules, self._by_rules)):
            patterns = [each for each in hosts if each.startswith(ANY_HOST)]
            for name, items in by_host.items() if hosts else ():
                if (
                    name in hosts
                    or name.startswith(ANY_HOST)
                    or any(covers(each, name) for each in patterns)
                ):
                    found |= items
        return found

    # ---- changes -------------------------------------------------------------------------------

    def go_on(self, maker: Maker, stale: Iterable[Item]) -> None:
        """Switches to a new builder after a configuration change that affects only the `stale`
        entries."""
        self._maker = maker
        under_way, self._under_way = self._under_way, deque()
        for item in (*stale, *(each.item for each in under_way)):
            self._spoil(item)

    def follow(self, maker: Maker, services: Collection[ServiceName]) -> None:
        """Switches to a new builder and invalidates all entries. `services` is a live view of all
        services."""
        self._maker = maker
        self._services = services
        self._known_services = set(services)
        self._under_way.clear()
        for item in self._items.values():
            self._spoil(item)

    def services_changed(
        self, names: Iterable[ServiceName], outlines: Container[ServiceName]
    ) -> None:
        """Invalidates the entries that depend on these services' instances.

        `outlines` holds the services whose change affects more than their endpoints.
        """
        found: dict[Item, None] = {}
        for name in names:
            for under_way in self._under_way:
                under_way.changed.add(name)
            found |= (self._by_service if name in outlines else self._telling).get(name, {})
            found |= self._by_namespace.get(name.namespace, {})
            if (name in self._services) is not (name in self._known_services):
                self._known_services ^= {name}
                found |= self._by_names
        for item in found:
            self._spoil(item)

    def _spoil(self, item: Item) -> None:
        if not item.is_stale:
            item.is_stale = True
            self._queue(item)

    def _queue(self, item: Item) -> None:
        if item.is_made and item.of.type is ResourceType.ENDPOINTS:
            self._urgent.append(item)
        elif item.of.type is ResourceType.ENDPOINTS or len(item.holders) > 1:
            self._wanted.append(item)
        elif item.is_made and item.of.type is ResourceType.LISTENER:
            self._listeners.append(item)
        else:
            self._others.append(item)

    # ---- work ----------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """Whether all entries are built and all subscribers notified."""
        return not (
            self._news
            or self._urgent
            or self._wanted
            or self._others
            or self._listeners
            or self._under_way
        )

    @property
    def is_urgent(self) -> bool:
        """Whether high-priority work is pending: notifications, endpoints or shared entries."""
        return bool(self._news or self._urgent or self._wanted)

    def is_current(self, item: Item) -> bool:
        """Returns whether an entry reflects all changes so far."""
        return not item.is_stale and all(each.item is not item for each in self._under_way)

    def tell(self, most: int) -> int:
        """Delivers up to `most` pending notifications and returns their number."""
        count = min(most, len(self._news))
        for _ in range(count):
            holder, item = self._news.popleft()
            if holder in item.holders:
                holder.told(item)
        return count

    def work(self) -> bool:
        """Runs one step. Returns whether it notified a subscriber, which causes further work."""
        if self.tell(1):
            return True
        if self._maker is None:
            return False
        queue = self._urgent or self._wanted or self._others or self._listeners
        if queue and (self._urgent or not (self._under_way and self._goes_on)):
            self._goes_on = True
            self._begin(self._maker, queue.popleft())
        elif self._under_way:
            self._goes_on = False
            self._go_on(self._under_way.popleft())
        return False

    def _begin(self, maker: Maker, item: Item) -> None:
        if any(each.item is item for each in self._under_way):
            self._others.append(item)  # rebuild it after the current build finishes
        elif item.is_stale and item.holders:
            item.is_stale = False
            self.made += 1
            steps = maker.steps(item.of.type, item.of.name, item.asker)
            self._go_on(_UnderWay(item, steps, set()))

    def _go_on(self, under_way: _UnderWay) -> None:
        """Runs one step of a build. Urgent entries need only one."""
        answer = under_way.item.answer
        try:
            next(under_way.steps)
        except StopIteration as end:
            answer = end.value
        except Exception:
            # Clients keep their current version.
            _LOG.exception(
                "cannot build xDS resource %s; please report this as a bug", under_way.item.of.name
            )
        else:
            self._under_way.append(under_way)
            return
        if under_way.item.holders:
            self._finish(under_way, answer)

    def _finish(self, under_way: _UnderWay, answer: Answer) -> None:
        item, changed = under_way.item, under_way.changed
        before, was_made = item.answer, item.is_made
        self._index(item, before, answer)
        if (before.resource, before.refers_to) == (answer.resource, answer.refers_to) and was_made:
            item.answer = answer
        else:
            item.made(answer)
            self._news.extend((holder, item) for holder in item.holders)
        # Changes during the build may affect dependencies that were not indexed yet.
        old, new = before.basis, answer.basis
        has_names = bool(changed) and new.names and not old.names
        if has_names or any(new.has(each) and not old.has(each) for each in changed):
            self._spoil(item)

    def _index(self, item: Item, before: Answer, after: Answer) -> None:
        """Updates the dependency indexes that decide which changes invalidate the entry."""
        old, new = before.basis, after.basis
        if old == new and _tells_all(item, before) is _tells_all(item, after):
            return
        _move(item, self._by_service, old.services, new.services)
        told = old.services if _tells_all(item, before) else frozenset()
        tells = new.services if _tells_all(item, after) else frozenset()
        _move(item, self._telling, told, tells)
        _move(item, self._by_namespace, old.namespaces, new.namespaces)
        _move(item, self._by_routes, old.routes, new.routes)
        _move(item, self._by_rules, old.rules, new.rules)
        self._by_names.pop(item, None)
        if new.names:
            self._by_names[item] = None


def _tells_all(item: Item, answer: Answer) -> bool:
    """Returns whether a result contains addresses and statuses, as endpoints and clusters with
    inline endpoints do."""
    kind = item.of.type
    return kind is ResourceType.ENDPOINTS or (kind is ResourceType.CLUSTER and not answer.refers_to)


def _move(
    item: Item, among: dict[Key, dict[Item, None]], old: frozenset[Key], new: frozenset[Key]
) -> None:
    for key in old - new:
        items = among[key]
        del items[item]
        if not items:
            del among[key]
    for key in new - old:
        among.setdefault(key, {})[item] = None
