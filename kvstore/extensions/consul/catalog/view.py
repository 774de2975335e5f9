"""Consul-specific indexes over the catalog: nodes, tags by service, and change indexes.

    registry catalog  ─► instances ─┐
                                    ├─► view ─► change index per topic
    kvstore/consul/…  ─► nodes ─────┘

Invariants:

1. A changed instance is indexed in the next event loop iteration. `settle` waits for that, so a
   client sees what it has just registered, and no response has the index of a change without
   having all earlier ones.
2. Only data visible to clients is compared. Other changes wake no blocking queries.
3. Cached responses are invalidated before a topic advances. They also contain `ModifyIndex`, which
   alone advances no topic, so they have their own dependencies.
4. Responses depend only on the stored data, not on the order in which it was indexed.
5. A change of a node can be indexed before an earlier change of an instance, and then misses the
   topics that the instance brings to the node. So an instance advances its topics at least to the
   last indexed change of a node.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final

from kvstore.api.context import ExtensionContext
from kvstore.extensions.consul.catalog.change_index import ChangeIndex, Topic
from kvstore.extensions.consul.catalog.node_keys import NodeKeys
from kvstore.extensions.consul.catalog.nodes import ConsulNode
from kvstore.extensions.consul.checks.definitions import STATUSES
from kvstore.extensions.consul.checks.states import CheckState, checks_of, definitions_of
from kvstore.extensions.consul.model.instance_data import (
    consul_data,
    is_agent_managed,
    node_address_of,
    node_of,
)
from kvstore.extensions.consul.model.services import (
    service_id_of,
    service_name_of,
    service_of,
    tags_of,
)
from kvstore.model.fields import DEFAULT_NAMESPACE, InstanceName
from kvstore.model.instances import Instance
from kvstore.registry.catalog_entries import CatalogEntry, Delta

SERVICES: Final[Topic] = "services"
"""The service list's index advances whenever any instance is added, removed or changed, although
the list has only names and tags. Traefik blocks on it and then reads the instances."""
NODES: Final[Topic] = "nodes"
ANY_STATE: Final = "any"


def topic_of(what: str, name: str) -> Topic:
    """Returns a topic: ("catalog", service), ("health", service), ("checks", service), ("node",
    node) or ("state", status)."""
    return what, name


ANY_CHANGE: Final = "consul view"
"""The cache dependency on the whole view. `SERVICES` and `NODES` are the dependencies on the
results of `ConsulView.services` and on the nodes."""
FAILING: Final = "consul failing checks"
"""The cache dependency on the nodes that have a check that is not passing, and their instances."""


def service_dependency(label: str) -> str:
    """Returns the cache dependency on the nodes of a service's instances."""
    return f"consul service {label}"


def node_dependency(name: str) -> str:
    """Returns the cache dependency on a node and on which instances it has."""
    return f"consul node {name}"


_NODE_TOPICS: Final = frozenset((NODES, topic_of("state", "passing"), topic_of("state", ANY_STATE)))
"""Topics that change when a node is added or removed, because each node has a `serfHealth`
check."""
_PLACEMENT: Final[Topic] = "placement"
"""Changes when an instance joins or leaves a node."""
USER_TOPICS: Final[Mapping[Topic, Topic]] = {
    each: frozenset((each, _PLACEMENT))
    for each in (*_NODE_TOPICS, *[topic_of("state", name) for name in STATUSES])
}
"""Replaces the topics of lists across nodes for users. A user sees the nodes that have a service
which the user may read, so these lists also depend on the placement of instances."""


type _Checks = dict[str, tuple[Any, ...]]
"""Each check's status and other client-visible fields, by check ID."""


def _visible_checks(states: list[CheckState], service: object = None) -> _Checks:
    """Returns the client-visible fields of checks, including those of their service."""
    return {each.definition.id: (each.status, each, service) for each in states}


def _is_failing(checks: _Checks) -> bool:
    return any(fields[0] != "passing" for fields in checks.values())


class _VisibleInstance:
    """What the indexes need to know about an instance."""

    __slots__ = (
        "checks", "defined", "is_timed", "name", "node", "node_address", "service_id", "tags",
    )  # fmt: skip

    def __init__(self, instance: Instance) -> None:
        self.node = node_of(instance)
        self.node_address = node_address_of(instance)
        self.service_id = service_id_of(instance)
        self.name = service_name_of(instance)
        self.tags = tags_of(instance)
        definitions = definitions_of(instance)
        service = self.node, self.service_id, self.name, self.tags
        self.checks = _visible_checks(checks_of(instance, definitions), service)
        self.defined = {each.id for each in definitions}
        """IDs of the checks that clients defined and can update."""
        self.is_timed = any(each.after_s != 0 or each.ttl_s != 0 for each in definitions)
        """Whether a check has a TTL or a deregistration timeout."""


def _same_service(then: Instance, now: Instance) -> bool:
    """Returns whether clients see the same node and service, ignoring its checks."""
    return (
        node_of(then) == node_of(now)
        and node_address_of(then) == node_address_of(now)
        and service_of(then) == service_of(now)
    )


def precedence(entry: CatalogEntry) -> tuple[bool, int, InstanceName]:
    """Returns a key that is lowest for the instance that a shared service ID refers to: one from
    the Consul API if possible, and the newest, because a rename creates it first."""
    return "node" not in consul_data(entry.valid_instance), -entry.created, entry.name


class _ServiceCounts:
    """Reference counts of the names and tags of a service's instances."""

    __slots__ = ("names", "tags")

    def __init__(self) -> None:
        self.names: dict[str, int] = {}
        self.tags: dict[str, int] = {}

    def count(self, visible: _VisibleInstance, by: int) -> None:
        """Adds (1) or removes (-1) an instance."""
        _add(self.names, visible.name, by)
        for tag in visible.tags:
            _add(self.tags, tag, by)


def _add(counts: dict[str, int], key: str, by: int) -> None:
    count = counts.get(key, 0) + by
    if count:
        counts[key] = count
    else:
        del counts[key]


class _NodeIndex:
    """Index of a node's instances by service ID and check ID."""

    __slots__ = ("addresses", "checks", "services")

    def __init__(self) -> None:
        self.addresses: dict[str, int] = {}
        """Reference counts of the addresses that the instances have recorded for the node."""
        self.services: dict[str, tuple[InstanceName, ...]] = {}
        """Instances by service ID. Only Consul clients guarantee unique IDs per node; other clients
        may name the instances of every service after the host."""
        self.checks: dict[str, dict[InstanceName, None]] = {}
        """Instances by check ID, the latest last. There are two while a check moves."""

    def names(self) -> Iterator[InstanceName]:
        """Yields all instances of the node."""
        return chain.from_iterable(self.services.values())

    def put(self, service_id: str, name: InstanceName) -> None:
        if name not in (names := self.services.get(service_id, ())):
            self.services[service_id] = (*names, name)

    def remove(self, service_id: str, name: InstanceName) -> None:
        left = tuple(each for each in self.services.pop(service_id, ()) if each != name)
        if left:
            self.services[service_id] = left


_NONE: Final = _NodeIndex()


class ConsulView:
    """One member's Consul view of the registry."""

    def __init__(self, context: ExtensionContext) -> None:
        self._registry = context.registry
        self.change_index = ChangeIndex()
        self._responses = context.registry.responses
        self.keys = NodeKeys(context, self._node_changed)
        self._instances: dict[InstanceName, Instance] = {}
        """Each instance as of the last time it was indexed."""
        self._services: dict[str, _ServiceCounts] = {}
        """The services by label."""
        self._nodes: dict[str, _NodeIndex] = {}
        """The nodes that have services, by name."""
        self._node_names: list[str] | None = None
        self._node_revision = 0
        """The revision of the last indexed change to a node record."""
        self.node_rows: dict[str, bytes] = {}
        """The JSON of the nodes that have been listed since they last changed."""
        self.failing: dict[str, dict[InstanceName, None]] = {}
        """By node, the instances with a check that is not passing."""
        self.failing_nodes: set[str] = set()
        """The nodes with such a check of their own."""
        self.timed: dict[InstanceName, None] = {}
        """Instances with a TTL check or a deregistration timeout, for `checks.expiry`."""
        self.agent_managed: dict[InstanceName, None] = {}
        """Instances from definition files, to which `checks.expiry` applies their node's state."""
        self._indexer = context.registry.follow(
            "consul services", self._apply, deferred=True, on_gap=self._advance_all
        )
        """It is deferred, because decoding an instance with much metadata is slow."""

    def start(self) -> None:
        """Starts following the catalog. The caller must also run `keys`."""
        self._indexer.start()

    def stop(self) -> None:
        """Stops following the catalog."""
        self._indexer.stop()

    def try_settle(self) -> bool:
        """Indexes the pending changes now, unless there are many. Returns whether none is left."""
        return self.keys.try_settle() and self._indexer.try_catch_up()

    async def settle(self) -> None:
        """Waits until every change applied before this call has been indexed."""
        if not self.keys.ready:
            await self.keys.wait_ready()
        if not self._indexer.ready:
            await self._indexer.wait_ready()

    # ---- queries -------------------------------------------------------------------------

    def services(self) -> Iterator[tuple[str, str, list[str]]]:
        """Yields each service's label, its display name and the tags of all its instances."""
        for label, service in sorted(self._services.items()):
            name = next(iter(service.names)) if len(service.names) == 1 else label
            yield label, name, sorted(service.tags)

    def spellings(self, label: str) -> list[str]:
        """Returns the names under which a service's instances were registered."""
        service = self._services.get(label)
        return sorted(service.names) if service is not None else []

    def node_names(self, *, only_failing: bool = False) -> list[str]:
        """Returns the names of all nodes that have a service or a stored record."""
        if only_failing:
            return sorted(sorted(self.failing.keys() | self.failing_nodes), key=str.lower)
        if self._node_names is None:
            names = sorted(self._nodes.keys() | self.keys.nodes.keys())
            self._node_names = sorted(names, key=str.lower)
        return list(self._node_names)

    def node(self, name: str) -> ConsulNode | None:
        """Returns a node, or None if it is unknown."""
        stored = self.keys.nodes.get(name)
        if stored is not None:
            return stored
        address = self._derived_address(name)
        return ConsulNode(name, address) if address is not None else None

    def node_or_default(self, name: str) -> ConsulNode:
        """Returns the node of an instance, which may not have been indexed yet."""
        return self.node(name) or ConsulNode(name, name)

    def _derived_address(self, name: str) -> str | None:
        """Returns the lowest address that a node has according to its instances, if it has any."""
        return min(self.addresses_of(name), default=None)

    def addresses_of(self, name: str) -> Iterable[str]:
        """Returns the addresses that a node has according to its instances."""
        return self._nodes.get(name, _NONE).addresses

    def on_node(self, name: str, *, only_failing: bool = False) -> list[CatalogEntry]:
        """Returns the services of a node."""
        names = self.failing.get(name, ()) if only_failing else self._nodes.get(name, _NONE).names()
        entries = map(self._entry, names)
        return [entry for entry in entries if entry is not None]

    def find(self, node: str, service_id: str) -> CatalogEntry | None:
        """Returns a service by node and ID. If several match, `precedence` decides."""
        names = self._nodes.get(node, _NONE).services.get(service_id, ())
        if len(names) < 2:
            return self._entry(names[0]) if names else None
        entries = [entry for entry in map(self._entry, names) if entry is not None]
        return min(entries, key=precedence, default=None)

    def superseded_by(self, entry: CatalogEntry) -> list[CatalogEntry]:
        """Returns the older Consul services with the node and ID of `entry`. They exist during a
        rename, or if a rename has failed midway."""
        instance = entry.valid_instance
        names = self._nodes.get(node_of(instance), _NONE).services.get(service_id_of(instance), ())
        others = [self._entry(name) for name in names if name != entry.name]
        return [
            each
            for each in others
            if each is not None
            and "node" in consul_data(each.valid_instance)
            and precedence(each) > precedence(entry)
        ]

    def find_by_check(self, node: str, check_id: str) -> CatalogEntry | None:
        """Returns the service on a node that owns a check."""
        owners = self.check_owners(node, check_id)
        return owners[-1] if owners else None

    def check_owners(self, node: str, check_id: str) -> list[CatalogEntry]:
        """Returns all services on a node that have a check with this ID, the latest last."""
        entries = map(self._entry, self._nodes.get(node, _NONE).checks.get(check_id, ()))
        return [entry for entry in entries if entry is not None]

    def _entry(self, name: InstanceName) -> CatalogEntry | None:
        entry = self._registry.entry(name)
        return entry if entry is not None and entry.instance is not None else None

    # ---- indexing ------------------------------------------------------------------------

    def _apply(self, deltas: Sequence[Delta]) -> None:
        for delta in deltas:
            name = delta.name
            if name.namespace == DEFAULT_NAMESPACE:
                self._index(name, delta.after, max(delta.revision, self._node_revision))

    def _advance_all(self) -> None:
        """A client may have seen a state of the gap on another member, and must not block on it."""
        self.change_index.advance_all(self._registry.revision)

    def _index(self, name: InstanceName, entry: CatalogEntry | None, revision: int) -> None:
        """Updates the indexes for one instance and advances the affected topics."""
        now = entry.instance if entry is not None else None
        then = self._instances.get(name)
        if now is then:
            return
        if now is None:
            del self._instances[name]
        else:
            self._instances[name] = now
        before = _VisibleInstance(then) if then is not None else None
        after = _VisibleInstance(now) if now is not None else None
        label = name.service
        topics = _status_topics(label, before, after)
        if then is None or now is None or not _same_service(then, now):
            topics += [SERVICES, topic_of("catalog", label), topic_of("health", label)]
            self._count(label, before, after)
            topics += self._update_node_index(name, before, after)
        elif then.stale != now.stale:
            topics.append(topic_of("health", label))  # `?passing` omits instances on standby
        self._update_check_index(name, before, after)
        if after is not None and after.is_timed:
            self.timed[name] = None
        else:
            self.timed.pop(name, None)
        self._update_agent_managed(name, now)
        self._update_failing(name, before, after)
        self._invalidate_instance(label, before, after)
        self.change_index.advance(topics, revision)

    def _invalidate_instance(
        self, label: str, before: _VisibleInstance | None, after: _VisibleInstance | None
    ) -> None:
        """Removes the cached responses that indexing an instance has outdated."""
        if not self._responses.size:
            return
        self._responses.invalidate(ANY_CHANGE)
        self._responses.invalidate(service_dependency(label))
        for visible in (before, after):
            if visible is not None:
                self._invalidate_if_failing(visible.node)
                self._responses.invalidate(node_dependency(visible.node))

    def _attribute_topics(self, node: str) -> set[Topic]:
        """Returns the topics affected by a change of a node's attributes."""
        services = {each.service for each in self._nodes.get(node, _NONE).names()}
        topics = {topic_of(what, each) for what in ("catalog", "health") for each in services}
        return topics | {NODES, SERVICES}

    def _invalidate_if_failing(self, node: str) -> None:
        if node in self.failing or node in self.failing_nodes:
            self._responses.invalidate(FAILING)

    def _invalidate_node(self, name: str) -> None:
        """Removes the cached responses that contain a node."""
        self.node_rows.pop(name, None)
        if not self._responses.size:
            return
        for dependency in (ANY_CHANGE, NODES, node_dependency(name)):
            self._responses.invalidate(dependency)
        for instance_name in self._nodes.get(name, _NONE).names():
            self._responses.invalidate(service_dependency(instance_name.service))

    def _count(
        self, label: str, before: _VisibleInstance | None, after: _VisibleInstance | None
    ) -> None:
        """Updates the service's name and tag counts."""
        service = self._services.get(label)
        if service is None:
            service = self._services[label] = _ServiceCounts()
        for visible, by in ((after, 1), (before, -1)):
            distinct = len(service.names) + len(service.tags)
            if visible is not None:
                service.count(visible, by)
            if len(service.names) + len(service.tags) != distinct:
                self._responses.invalidate(SERVICES)
        if not service.names:
            del self._services[label]

    def _update_node_index(
        self, name: InstanceName, before: _VisibleInstance | None, after: _VisibleInstance | None
    ) -> list[Topic]:
        """Moves an instance from its old node to its new one, and drops a node that has no services
        left. Returns the affected topics."""
        topics: list[Topic] = []
        if before is None or after is None or before.node != after.node:
            topics.append(_PLACEMENT)
        if after is not None:
            on_node = self._nodes.get(after.node)
            if on_node is None:
                on_node = self._nodes[after.node] = _NodeIndex()
                topics += _NODE_TOPICS
            on_node.put(after.service_id, name)
            topics += self._count_on_node(after, 1)
        if before is not None:
            on_node = self._nodes[before.node]
            if after is None or (before.node, before.service_id) != (after.node, after.service_id):
                on_node.remove(before.service_id, name)
            topics += self._count_on_node(before, -1)
            if not on_node.services:
                del self._nodes[before.node]
                topics += _NODE_TOPICS
        return topics

    def _count_on_node(self, visible: _VisibleInstance, by: int) -> list[Topic]:
        """Adds (1) or removes (-1) the address that an instance has recorded for its node. Returns
        the affected topics, which are many if the node's own address is derived from it."""
        node = visible.node
        addresses = self._nodes[node].addresses
        distinct = len(addresses)
        _add(addresses, visible.node_address, by)
        topics = [topic_of("node", node)]
        if (
            len(addresses) != distinct
            and node not in self.keys.nodes
            and all(visible.node_address <= each for each in addresses)
        ):
            self._node_names = None
            self._invalidate_node(node)
            topics += self._attribute_topics(node)
        return topics

    def _update_check_index(
        self, name: InstanceName, before: _VisibleInstance | None, after: _VisibleInstance | None
    ) -> None:
        if after is not None:
            for check_id in after.defined:
                self._nodes[after.node].checks.setdefault(check_id, {})[name] = None
        if before is not None and before.node in self._nodes:
            checks = self._nodes[before.node].checks
            for check_id in before.defined:
                if after is None or after.node != before.node or check_id not in after.defined:
                    del checks[check_id][name]
                    if not checks[check_id]:
                        del checks[check_id]

    def _update_failing(
        self, name: InstanceName, before: _VisibleInstance | None, after: _VisibleInstance | None
    ) -> None:
        if before is not None and _is_failing(before.checks):
            self._responses.invalidate(FAILING)
            del self.failing[before.node][name]
            if not self.failing[before.node]:
                del self.failing[before.node]
        if after is not None and _is_failing(after.checks):
            self.failing.setdefault(after.node, {})[name] = None

    def _update_agent_managed(self, name: InstanceName, instance: Instance | None) -> None:
        if instance is None or not is_agent_managed(instance):
            self.agent_managed.pop(name, None)
            return
        self.agent_managed[name] = None
        if self.differs_from_node(instance):
            self.keys.expired_event.set()  # starts a sweep

    def differs_from_node(self, instance: Instance) -> bool:
        """Returns whether a service does not reflect its node's checks and maintenance mode."""
        name = node_of(instance)
        node = self.keys.nodes.get(name) or ConsulNode(name, name)
        return node.apply_to(instance, 0) is not instance

    def _node_changed(
        self, before: ConsulNode | None, after: ConsulNode | None, revision: int
    ) -> None:
        """Advances the topics affected by a change to a node record."""
        node = after or before
        assert node is not None
        name = node.name
        self._node_revision = max(self._node_revision, revision)
        services = {each.service for each in self._nodes.get(name, _NONE).names()}
        topics: set[Topic] = {topic_of("node", name)}
        if before is None or after is None:
            self._node_names = None
            topics |= _NODE_TOPICS | {topic_of("health", service) for service in services}
        self._invalidate_node(name)
        derived = ConsulNode(name, self._derived_address(name) or name)
        before, after = before or derived, after or derived
        if _attributes(before) != _attributes(after):
            topics |= self._attribute_topics(name)
        if before.meta != after.meta:  # `?node-meta` selects checks too
            topics |= {topic_of("checks", service) for service in services}
            is_failing = name in self.failing or name in self.failing_nodes
            statuses: Sequence[str] = STATUSES if is_failing else ("passing",)
            topics |= {topic_of("state", status) for status in (ANY_STATE, *statuses)}
        then, now = _visible_checks(before.check_states()), _visible_checks(after.check_states())
        if _is_failing(now):
            self.failing_nodes.add(name)
        self._invalidate_if_failing(name)
        if not _is_failing(now):
            self.failing_nodes.discard(name)
        if then != now:
            topics |= {topic_of("health", service) for service in services}
            topics |= _states(then, now)
        self.change_index.advance(topics, revision)


def _attributes(node: ConsulNode) -> tuple[Any, ...]:
    """Returns a node's client-visible attributes, excluding its checks."""
    return node.address, node.id, node.meta, node.tagged, node.external


def _states(then: _Checks, now: _Checks) -> set[Topic]:
    """Returns the state topics affected by added, removed or changed checks."""
    topics: set[Topic] = {topic_of("state", ANY_STATE)}
    for checks, others in ((then, now), (now, then)):
        for id_, fields in checks.items():
            if others.get(id_) != fields:
                topics.add(topic_of("state", fields[0]))
    return topics


def _status_topics(
    label: str, before: _VisibleInstance | None, after: _VisibleInstance | None
) -> list[Topic]:
    """Returns the topics affected by changes to an instance's checks."""
    then = before.checks if before is not None else {}
    now = after.checks if after is not None else {}
    if then == now:
        return []
    nodes = [topic_of("node", each.node) for each in (before, after) if each is not None]
    return [topic_of("health", label), topic_of("checks", label), *nodes, *_states(then, now)]
