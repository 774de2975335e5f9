"""Keeps what Consul's clients ask for and the catalog does not have: nodes, tags by service, and
when each answer changed.

    registry's catalog ─► instances ─┐
                                     ├─► view ─► news: whose answer has changed
    kvstore/consul/…   ─► nodes ─────┘

Rules:
1. An instance that has changed is looked at in the next turn of the loop. `settle` waits for that,
   so a client finds what it has just registered.
2. It compares what clients are shown. A change that they cannot see wakes nobody.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final, NamedTuple, TypeAlias

from kvstore.doors.consul import limits
from kvstore.doors.consul.check_states import Standing, checks_of, definitions_of
from kvstore.doors.consul.news import News, Topic
from kvstore.doors.consul.node_keys import NodeKeys
from kvstore.doors.consul.nodes import Node
from kvstore.model.consul import (
    kept,
    node_address_of,
    node_of,
    service_id_of,
    service_name_of,
    service_of,
)
from kvstore.model.instances import Instance
from kvstore.model.names import DEFAULT_NAMESPACE, InstanceName
from kvstore.registry.catalog import Catalog, Delta, Entry, Subscription
from kvstore.store.node.node import Node as Member

__all__ = ("ANY_STATE", "NODES", "SERVICES", "View", "about")

SERVICES: Final[Topic] = "services"
"""The list of services counts as changed whenever an instance comes, goes or changes, though it
shows only names and tags. Traefik waits for it, and then reads the instances."""
NODES: Final[Topic] = "nodes"
ANY_STATE: Final = "any"


def about(what: str, name: str) -> Topic:
    """Returns the topic of one answer. Topics are ("catalog", service), ("health", service),
    ("checks", service), ("node", node) and ("state", status)."""
    return what, name


_A_NODE: Final = frozenset((NODES, about("state", "passing"), about("state", ANY_STATE)))
"""These answers change when a node comes or goes, because each node has a check that says that it
is alive."""


_Checks: TypeAlias = Mapping[str, tuple[Any, ...]]
"""Checks by id: the status, and what else clients are shown of them."""


def _shown(standings: Iterable[Standing], *service: Any) -> _Checks:
    """Returns what is shown of checks, with the name and the tags of their service. Their outputs
    are left out, because an output alone is no news."""
    return {each.definition.id: (each.status, each.definition, *service) for each in standings}


class _Seen(NamedTuple):
    """An instance as clients see it."""

    node: str
    service_id: str
    name: str
    tags: Sequence[str]
    shown: dict[str, Any]
    address: str
    checks: _Checks
    defined: frozenset[str]
    """The ids of the checks that clients have defined, and can report."""


def _seen(instance: Instance) -> _Seen:
    shown = service_of(instance)
    name = service_name_of(instance)
    return _Seen(
        node_of(instance),
        service_id_of(instance),
        name,
        shown["Tags"],
        shown,
        node_address_of(instance),
        _shown(checks_of(instance), name, shown["Tags"]),
        frozenset(each.id for each in definitions_of(instance)),
    )


class _Service:
    """Counts the names and the tags of a service's instances."""

    __slots__ = ("names", "tags")

    def __init__(self) -> None:
        self.names: Counter[str] = Counter()
        self.tags: Counter[str] = Counter()

    def count(self, seen: _Seen, by: int) -> None:
        """Counts an instance that comes (1) or goes (-1)."""
        for counter, keys in ((self.names, (seen.name,)), (self.tags, seen.tags)):
            for key in keys:
                counter[key] += by
                if not counter[key]:
                    del counter[key]


class _OnNode:
    """The services of a node, and the instances that its checks are about."""

    __slots__ = ("checks", "services")

    def __init__(self) -> None:
        self.services: dict[str, tuple[InstanceName, ...]] = {}
        """Instances by service id. Only Consul's clients have an id for each service of a node.
        Others may call the instances of all services like the machine."""
        self.checks: dict[str, InstanceName] = {}
        """Instances by check id."""

    def names(self) -> Iterator[InstanceName]:
        """Yields all instances of the node."""
        return chain.from_iterable(self.services.values())

    def put(self, service_id: str, name: InstanceName) -> None:
        """Puts an instance on the node."""
        self.remove(service_id, name)
        self.services[service_id] = (*self.services.get(service_id, ()), name)

    def remove(self, service_id: str, name: InstanceName) -> None:
        """Takes an instance off the node."""
        left = tuple(each for each in self.services.pop(service_id, ()) if each != name)
        if left:
            self.services[service_id] = left


_NONE: Final = _OnNode()


class View:
    """What one member shows to Consul's clients."""

    def __init__(self, member: Member, catalog: Catalog) -> None:
        self._catalog = catalog
        self.news = News()
        self.version = 0
        """Counts the changes, whether anybody waits for them or not."""
        self.keys = NodeKeys(member, self._node_changed)
        self._instances: dict[InstanceName, Instance] = {}
        """The instances as they were when this view looked at them last."""
        self._services: dict[str, _Service] = {}
        """The services by label."""
        self._nodes: dict[str, _OnNode] = {}
        """The nodes that have services, by name."""
        self.timed: dict[InstanceName, None] = {}
        """The instances with checks that somebody has to look after (`check_expiry`)."""
        self._changed: dict[InstanceName, int] = {}
        """Instances that have to be looked at, with the revisions that changed them."""
        self._settled = asyncio.Event()
        self._scheduled = False
        self._subscription: Subscription | None = None

    def start(self) -> None:
        """Begins to follow the catalog. Somebody has to run `keys`, too."""
        self._subscription = self._catalog.subscribe(self._told)
        self._told(None)

    def stop(self) -> None:
        """Stops following the catalog."""
        if self._subscription is not None:
            self._subscription.close()

    async def settle(self) -> None:
        """Returns when everything has been looked at that was applied before this call."""
        await self._catalog.wait_ready()
        await self.keys.wait_ready()
        await self._settled.wait()

    # ---- readings --------------------------------------------------------------------------

    def services(self) -> Iterator[tuple[str, str, list[str]]]:
        """Yields the label of each service, the name to show, and the tags of all its instances."""
        for label, service in sorted(self._services.items()):
            name = next(iter(service.names)) if len(service.names) == 1 else label
            yield label, name, sorted(service.tags)

    def node_names(self) -> list[str]:
        """Returns all nodes that have a service, or that somebody has described."""
        return sorted(self._nodes.keys() | self.keys.nodes.keys())

    def node(self, name: str) -> Node | None:
        """Returns a node, or None if nothing is known of it."""
        described = self.keys.nodes.get(name)
        if described is not None:
            return described
        for instance_name in self._nodes.get(name, _NONE).names():
            instance = self._instances[instance_name]
            return Node(name, node_address_of(instance))
        return None

    def on_node(self, name: str) -> list[Entry]:
        """Returns the services of a node."""
        entries = map(self._entry, self._nodes.get(name, _NONE).names())
        return [entry for entry in entries if entry is not None]

    def find(self, node: str, service_id: str) -> Entry | None:
        """Returns a service by its id on a node. If there are several, one of Consul's clients is
        preferred."""
        names = self._nodes.get(node, _NONE).services.get(service_id, ())
        entries = [entry for entry in map(self._entry, names) if entry is not None]
        entries.reverse()  # when a service was just renamed, this finds the new one first
        return max(entries, key=lambda each: "node" in kept(each.known), default=None)

    def find_by_check(self, node: str, check_id: str) -> Entry | None:
        """Returns the service that a check of a node is about."""
        return self._entry(self._nodes.get(node, _NONE).checks.get(check_id))

    def _entry(self, name: InstanceName | None) -> Entry | None:
        entry = self._catalog.entry(name) if name is not None else None
        return entry if entry is not None and entry.instance is not None else None

    # ---- what has changed ------------------------------------------------------------------

    def _told(self, deltas: Sequence[Delta] | None) -> None:
        """Notes what has changed in the catalog."""
        if deltas is None:
            revision = self._catalog.revision
            for name in self._instances:
                self._changed[name] = revision
            for service in self._catalog.services.values():
                if service.name.namespace == DEFAULT_NAMESPACE:
                    for entry in service.entries.values():
                        self._changed[entry.name] = revision
            self.news.anew(revision)
        else:
            for delta in deltas:
                if delta.name.namespace == DEFAULT_NAMESPACE:
                    self._changed[delta.name] = delta.revision
        if self._changed:
            self._settled.clear()
            self._schedule()
        else:
            self._settled.set()

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._look)

    def _look(self) -> None:
        """Looks at what has changed, some instances in each turn of the loop."""
        self._scheduled = False
        try:
            for _ in range(min(len(self._changed), limits.INDEXED_IN_A_TURN)):
                name = next(iter(self._changed))
                self._index(name, self._changed.pop(name))
        finally:  # everybody waits for this, even if one instance causes an error
            if self._changed:
                self._schedule()
            else:
                self._settled.set()

    def _index(self, name: InstanceName, revision: int) -> None:
        """Compares an instance with its former state."""
        entry = self._catalog.entry(name)
        now = entry.instance if entry is not None else None
        then = self._instances.get(name)
        if now is then:
            return
        self.version += 1
        if now is None:
            del self._instances[name]
        else:
            self._instances[name] = now
        before = _seen(then) if then is not None else None
        after = _seen(now) if now is not None else None
        topics: set[Topic] = set()
        if before is None or after is None or before[:6] != after[:6]:
            topics |= {SERVICES, about("catalog", name.service), about("health", name.service)}
            self._count(name.service, before, after)
            topics |= self._place(name, before, after)
        if then is not None and now is not None and then.stale != now.stale:
            topics.add(about("health", name.service))  # `?passing` omits instances on standby
        topics |= self._attach(name, before, after)
        topics |= _status_topics(name.service, before, after)
        self._mind(name, now)
        self.news.moved(topics, revision)

    def _count(self, label: str, before: _Seen | None, after: _Seen | None) -> None:
        """Counts the names and tags of its service."""
        service = self._services.get(label)
        if service is None:
            service = self._services[label] = _Service()
        if after is not None:
            service.count(after, 1)
        if before is not None:
            service.count(before, -1)
        if not service.names:
            del self._services[label]

    def _place(self, name: InstanceName, before: _Seen | None, after: _Seen | None) -> set[Topic]:
        """Moves an instance from its former node to its present one. Returns the topics of nodes
        that this changes."""
        topics: set[Topic] = set()
        if after is not None:
            on_node = self._nodes.setdefault(after.node, _OnNode())
            if not on_node.services:
                topics |= _A_NODE
            elif before is not None and before.address != after.address:
                topics.add(NODES)
            on_node.put(after.service_id, name)
            topics.add(about("node", after.node))
        if before is not None:
            topics.add(about("node", before.node))
            on_node = self._nodes.get(before.node, _NONE)
            moved = after is None or before[:2] != after[:2]
            if moved:
                on_node.remove(before.service_id, name)
        return topics

    def _attach(self, name: InstanceName, before: _Seen | None, after: _Seen | None) -> set[Topic]:
        """Notes which checks the instance has. A node without any service is forgotten."""
        if after is not None:
            self._nodes[after.node].checks.update(dict.fromkeys(after.defined, name))
        if before is not None and before.node in self._nodes:
            on_node = self._nodes[before.node]
            left = after.defined if after is not None and after.node == before.node else ()
            for check_id in before.defined.difference(left):
                if on_node.checks.get(check_id) == name:
                    del on_node.checks[check_id]
            if not on_node.services:
                del self._nodes[before.node]
                return set(_A_NODE)
        return set()

    def _mind(self, name: InstanceName, instance: Instance | None) -> None:
        """Notes whether somebody has to look after the instance's checks."""
        definitions = definitions_of(instance) if instance is not None else []
        if any(each.after_s or each.ttl_s for each in definitions):
            self.timed[name] = None
        else:
            self.timed.pop(name, None)

    def _node_changed(self, before: Node | None, after: Node | None, revision: int) -> None:
        """Notes a change of what is kept of a node."""
        self.version += 1
        node = after or before
        assert node is not None
        name = node.name
        services = {each.service for each in self._nodes.get(name, _NONE).names()}
        derived = Node(name, name)
        before, after = before or derived, after or derived
        topics: set[Topic] = {about("node", name)}
        if _facts(before) != _facts(after):
            topics |= {NODES, SERVICES}
            topics |= {about("catalog", service) for service in services}
            topics |= {about("health", service) for service in services}
        then, now = _shown(before.standings()), _shown(after.standings())
        if then != now:
            topics |= {about("health", service) for service in services}
            topics |= _states(then, now)
        self.news.moved(topics, revision)


def _facts(node: Node) -> tuple[Any, ...]:
    """Returns what is shown of a node beside its checks."""
    return node.address, node.id, node.meta, node.tagged, node.external


def _states(then: _Checks, now: _Checks) -> set[Topic]:
    """Returns the topics of the lists in which checks are new, gone or different."""
    moved = [id_ for id_ in then.keys() | now.keys() if then.get(id_) != now.get(id_)]
    statuses = {checks[id_][0] for checks in (then, now) for id_ in moved if id_ in checks}
    return {about("state", status) for status in (ANY_STATE, *statuses)}


def _status_topics(label: str, before: _Seen | None, after: _Seen | None) -> set[Topic]:
    """Returns the topics of the answers that are about checks."""
    then = before.checks if before is not None else {}
    now = after.checks if after is not None else {}
    if then == now:
        return set()
    seen = after or before
    assert seen is not None
    topics = {about("health", label), about("checks", label), about("node", seen.node)}
    return topics | _states(then, now)
