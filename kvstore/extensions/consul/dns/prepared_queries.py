"""Resolves Consul prepared queries: `NAME.query.consul`.

Clients create them through the Consul HTTP API. Each member follows their keys, so these names are
also served from memory.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from kvstore.base.network.origins import address_of
from kvstore.base.parsing.go_values import as_object, json_object
from kvstore.extensions.consul.catalog.nodes import ConsulNode
from kvstore.extensions.consul.checks.states import checks_of
from kvstore.extensions.consul.dns.node_dependencies import NodesDependency
from kvstore.extensions.consul.federation.datacenters import Datacenters
from kvstore.extensions.consul.federation.remote import RemoteDatacenter
from kvstore.extensions.consul.model.instance_data import consul_data, consul_status, node_of
from kvstore.extensions.consul.model.prepared_queries import (
    CLIENT_NODE_ALIASES,
    QUERIES,
    Query,
    QuerySelector,
    failover_order,
    find_query,
    stored_query,
    ttl_s_of,
)
from kvstore.extensions.consul.model.services import service_of
from kvstore.frontends.dns.answers import DnsAnswer
from kvstore.frontends.dns.dependencies import CombinedDependency
from kvstore.frontends.dns.names import ParsedName
from kvstore.model.fields import DEFAULT_NAMESPACE, ServiceName
from kvstore.model.foreign_names import label_of
from kvstore.model.instances import Instance
from kvstore.model.names import NODES_PREFIX
from kvstore.store.member.indexes.key_change import KeyChange

if TYPE_CHECKING:
    from kvstore.api.registry import RegistryApi
    from kvstore.api.store import StoreApi


class PreparedQueries:
    """One member's copy of the prepared queries. It is DNS's `QuerySource`. The caller must start
    `run`."""

    def __init__(self, store: StoreApi, registry: RegistryApi, host: str = "") -> None:
        """`host` is the node name used for clients on this host."""
        self._registry = registry
        self._host = host or "127.0.0.1"
        self._queries: dict[bytes, Query] = {}
        self.version = 0
        """Incremented whenever a prepared query changes. 0 until the initial load."""
        self._indexer = store.follow(
            "consul prepared queries", (QUERIES,), self._apply, on_ready=self._advance_version
        )

    async def run(self) -> None:
        """Follows the store until canceled."""
        await self._indexer.run()

    def _apply(self, changes: Sequence[KeyChange]) -> None:
        for key, _, stored in changes:
            query = None if stored is None else stored_query(stored.value)
            if query is None:
                self._queries.pop(key, None)
            else:
                self._queries[key] = query
        if self.version:
            self._advance_version()

    def _advance_version(self) -> None:
        self.version += 1

    # ---- resolution ----------------------------------------------------------------------

    def current_version(self) -> int:
        return self.version

    def resolve(self, parsed: ParsedName, client: str) -> ParsedName | None:
        """Returns `parsed` with the service that its prepared query selects, if there is one."""
        if not self.version:
            return None
        query = find_query(self._queries.values(), parsed.detail)
        if query is None or not query["Service"]["Service"]:  # a capture group can be empty
            return parsed
        service_name = query["Service"]["Service"]
        near = query["Service"]["Near"]
        if near in CLIENT_NODE_ALIASES:
            address = address_of(client)
            near = self._host if address is None or address.is_loopback else str(address)
        return parsed._replace(
            service=ServiceName(DEFAULT_NAMESPACE, label_of(service_name)),
            original_name=service_name,
            query=QueryExecution(query, near, self._registry.table(NODES_PREFIX).by_name),
        )

    def add_dependencies(self, answer: DnsAnswer, parsed: ParsedName) -> None:
        if parsed.query is None:
            answer.basis = self
        else:
            combine = NodesDependency if parsed.query.depends_on_nodes else CombinedDependency
            answer.basis = combine(self, answer.basis)
            answer.uncacheable = answer.uncacheable or parsed.query.is_for_client


# ---- selection of instances ----------------------------------------------------------------------


NODE_META: Final = "node_meta"
"""The key in a remote instance's `extra` that holds the metadata of its node."""


class QueryExecution:
    """A prepared query being executed."""

    def __init__(self, query: Query, near: str, nodes: Mapping[str, tuple[bytes, bytes]]) -> None:
        service = self._service = query["Service"]
        selector = self._selector = QuerySelector(service)
        self.near = near
        self.ttl_s = ttl_s_of(query)
        self.is_for_client = service["Near"] in CLIENT_NODE_ALIASES
        self.depends_on_nodes = bool(selector.node_meta or selector.ignored)
        self._nodes = nodes
        self._metas: dict[str, Mapping[str, str]] = {}

    def matches(self, instance: Instance) -> bool:
        """Returns whether the query selects this instance. Expensive conditions are evaluated
        last."""
        selector = self._selector
        if selector.ignored:
            checks = consul_checks(instance, self._node(instance))
            if not all(selector.accepts_state(state, id_) for id_, state in checks):
                return False
        elif not selector.accepts_state(consul_status(instance.status)):
            return False
        return (
            selector.accepts_tags(_tags(instance))
            and (
                selector.accepts_meta(instance.metadata)
                or selector.accepts_meta(service_of(instance)["Meta"])
            )
            and (not selector.node_meta or selector.accepts_node_meta(self._node_meta(instance)))
        )

    def is_near(self, instance: Instance) -> bool:
        """Returns whether the instance is on the node that comes first."""
        return node_of(instance).lower() == self.near.lower() or (
            self.is_for_client and json_object(self._node(instance)).get("address") == self.near
        )

    def failover_targets(self, datacenters: Datacenters) -> list[RemoteDatacenter]:
        """Returns the datacenters to fail over to, in order, when no local instance matches."""
        return failover_order(self._service, datacenters.remotes, datacenters.nearest)

    def _node(self, instance: Instance) -> bytes:
        return self._nodes.get(node_of(instance).lower(), (b"", b"{}"))[1]

    def _node_meta(self, instance: Instance) -> Mapping[str, str]:
        stored = instance.extra.get(NODE_META)
        if isinstance(stored, dict):
            return stored
        name = node_of(instance)
        if name not in self._metas:
            self._metas[name] = as_object(json_object(self._node(instance)).get("meta"))
        return self._metas[name]


def _tags(instance: Instance) -> Iterable[str]:
    """Returns all tags, including Consul tags that exceed the instance's limits."""
    return service_of(instance)["Tags"] if "tags" in consul_data(instance) else instance.tags


def consul_checks(instance: Instance, node: bytes) -> list[tuple[str, str]]:
    """Returns the ID and status of each check that the Consul API reports for an instance.

    `node` is the stored record of the instance's node.
    """
    checks = (*ConsulNode.decode("", node, 0, 0).check_states(), *checks_of(instance))
    return [(each.definition.id, each.status) for each in checks]
