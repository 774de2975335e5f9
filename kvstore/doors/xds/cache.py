"""Keeps the resources that clients need. Clients that are alike share them, so each is made once.

    services, documents ─changes─► stale items ─► made anew ─► holders are told if they differ

Rules:
1. An item is made only while somebody holds it. Its holders hear of each new version.
2. Endpoints that have changed come before all other work. New ones and what many clients hold come
   next: after the death of a member, thousands may ask for resources that nobody else needs.
3. Work is done in steps of a millisecond or less. The caller of `work` decides how many.
4. If something changes while an item is made in several steps, the item is made once more.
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
    """Makes resources. This is a `kvstore.mesh.envoy.translation.Translation`."""

    def answer(self, kind: ResourceType, name: str, asker: Asker) -> Answer:
        """Makes one resource."""

    def steps(self, kind: ResourceType, name: str, asker: Asker) -> Steps:
        """Makes one resource in steps, since some take long. Endpoints take a single step."""

    def sharing(self, kind: ResourceType, name: str, asker: Asker) -> Asker:
        """Returns the asker without everything that makes no difference for this resource."""


class Holder(Protocol):
    """Something that holds items: a client's stream."""

    def told(self, item: Item) -> None:
        """Learns that an item was made for the first time, or has a new version."""

    def renew(self, only: Collection[Reference] | None = None) -> None:
        """Holds other items, where it may share them with others than before."""


class Item:
    """One resource, as some clients see it."""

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
        """ABSENT if there is no such resource."""
        self.refers_to: tuple[Reference, ...] = ()
        """What a client needs besides this one."""
        self.is_made = False
        """Whether it was made at least once, so that clients can have it."""
        self.is_stale = True
        """Whether it has to be made, for the first time or anew."""
        self.size_bytes = 0
        self.encoded: dict[bool, bytes] = {}
        """The resource as a field of a response, for each of the two ways of talking. What a single
        client holds is encoded each time it is sent, which is hardly ever twice."""
        self.holders: dict[Holder, None] = {}

    def made(self, answer: Answer) -> None:
        """Takes the new answer."""
        self.is_made = True
        self.answer, self.refers_to = answer, answer.refers_to
        resource = answer.resource
        self.version = resource.version if resource else ABSENT
        self.size_bytes = len(resource.body) if resource else 0
        self.encoded.clear()

    def copy(self) -> Item:
        """Returns a copy that stays as it is, for a client that no longer holds the item."""
        copy = Item(self.of, self.asker)
        copy.made(self.answer)
        return copy


class _UnderWay(NamedTuple):
    """An item that is being made."""

    item: Item
    steps: Steps
    changed: set[ServiceName]
    """Services that have changed since the making began."""


class ResourceCache:
    """All items of one member."""

    def __init__(self) -> None:
        self._maker: Maker | None = None
        self._services: Container[ServiceName] = ()
        self._known_services: set[ServiceName] = set()
        self._items: dict[tuple[Reference, Asker], Item] = {}
        self._by_service: dict[ServiceName, dict[Item, None]] = {}
        self._telling: dict[ServiceName, dict[Item, None]] = {}
        """Those of them that contain addresses and statuses. They are few, while each client may
        have clusters and listeners of its own."""
        self._by_namespace: dict[str, dict[Item, None]] = {}
        self._by_names: dict[Item, None] = {}
        self._guards: dict[Item, None] = {}
        """What stands in front of programs, and everything of gateways."""
        self._by_routes: dict[str, dict[Item, None]] = {}
        self._by_rules: dict[str, dict[Item, None]] = {}
        self._urgent: deque[Item] = deque()
        self._wanted: deque[Item] = deque()
        """New endpoints, and what many clients hold."""
        self._others: deque[Item] = deque()
        self._listeners: deque[Item] = deque()
        """Listeners that have to be made anew. There are many, since each client has addresses of
        its own, and they hardly ever differ."""
        self._under_way: deque[_UnderWay] = deque()
        self._goes_on = False
        """Whether the next step belongs to an item under way, rather than to a new one."""
        self._news: deque[tuple[Holder, Item]] = deque()
        self.made = 0
        """How often an item was made."""

    def __len__(self) -> int:
        return len(self._items)

    # ---- holding -------------------------------------------------------------------------------

    def shared(self, of: Reference, asker: Asker) -> Asker:
        """Returns the asker without everything that makes no difference for this resource."""
        return asker if self._maker is None else self._maker.sharing(of.type, of.name, asker)

    def hold(self, of: Reference, asker: Asker, holder: Holder) -> Item:
        """Returns the item for an asker that `shared` has returned, and adds a holder."""
        item = self._items.get((of, asker))
        if item is None:
            item = self._items[of, asker] = Item(of, asker)
            if of.name.startswith(INBOUND) or asker.gateway:
                self._guards[item] = None
            self._queue(item)
        item.holders[holder] = None
        return item

    def release(self, item: Item, holder: Holder) -> None:
        """Removes a holder. An item without holders is dropped."""
        item.holders.pop(holder, None)
        if not item.holders:
            del self._items[item.of, item.asker]
            self._guards.pop(item, None)
            self._index(item, item.answer, _UNMADE)

    def about(self, service: ServiceName) -> Iterable[Item]:
        """Returns the items that depend on the instances of a service."""
        of_namespace = self._by_namespace.get(service.namespace, {})
        return (*self._by_service.get(service, ()), *of_namespace)

    def telling(self, service: ServiceName) -> Iterable[Item]:
        """Returns those of them that contain addresses and statuses."""
        of_namespace = self._by_namespace.get(service.namespace, {})
        return (*self._telling.get(service, ()), *of_namespace)

    def is_about(self, service: ServiceName) -> bool:
        """Whether any item depends on the instances of a service."""
        return service in self._by_service or service.namespace in self._by_namespace

    def about_documents(
        self, routes: Collection[str], rules: Collection[str], *, access: bool = False
    ) -> dict[Item, None]:
        """Returns the items that depend on the VirtualServices or the DestinationRules about these
        hosts, which may be patterns. With `access`, also those that decide who may call."""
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
        """Has a new maker go on with the work of the last one, since the documents in force change
        only these items."""
        self._maker = maker
        under_way, self._under_way = self._under_way, deque()
        for item in (*stale, *(each.item for each in under_way)):
            self._spoil(item)

    def follow(self, maker: Maker, services: Collection[ServiceName]) -> None:
        """Has a new maker make everything again, since documents have changed. `services` is a live
        view of all services."""
        self._maker = maker
        self._services = services
        self._known_services = set(services)
        self._under_way.clear()
        for item in self._items.values():
            self._spoil(item)

    def services_changed(
        self, names: Iterable[ServiceName], outlines: Container[ServiceName]
    ) -> None:
        """Learns that instances of these services have changed. `outlines` are the services where
        more has changed than endpoints can show."""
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
        """Whether everything is made, and all holders know it."""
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
        """Whether somebody waits for addresses, or many for the same."""
        return bool(self._news or self._urgent or self._wanted)

    def is_current(self, item: Item) -> bool:
        """Whether an item reflects all changes so far."""
        return not item.is_stale and all(each.item is not item for each in self._under_way)

    def tell(self, most: int) -> int:
        """Informs holders of what is made, but no more than so many. Returns how many it was."""
        count = min(most, len(self._news))
        for _ in range(count):
            holder, item = self._news.popleft()
            if holder in item.holders:
                holder.told(item)
        return count

    def work(self) -> bool:
        """Does one step. Returns whether the step informed a holder, who will have work of
        its own."""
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
            self._others.append(item)  # the item is made again next, from its present state
        elif item.is_stale and item.holders:
            item.is_stale = False
            self.made += 1
            steps = maker.steps(item.of.type, item.of.name, item.asker)
            self._go_on(_UnderWay(item, steps, set()))

    def _go_on(self, under_way: _UnderWay) -> None:
        """Does one step of an item under way. Urgent items need only one."""
        answer = under_way.item.answer
        try:
            next(under_way.steps)
        except StopIteration as end:
            answer = end.value
        except Exception:
            # Clients keep the version that they have.
            _LOG.exception("%s cannot be made; please report it", under_way.item.of.name)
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
        # Nobody knew yet that these changes concern it.
        old, new = before.basis, answer.basis
        has_names = bool(changed) and new.names and not old.names
        if has_names or any(new.has(each) and not old.has(each) for each in changed):
            self._spoil(item)

    def _index(self, item: Item, before: Answer, after: Answer) -> None:
        """Notes which changes make the item stale."""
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
    """Whether an answer contains addresses and statuses. Endpoints do, and clusters that have their
    endpoints inside."""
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
