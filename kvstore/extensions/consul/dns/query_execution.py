"""Selection of instances by one prepared query."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from kvstore.base.go_values import json_object
from kvstore.extensions.consul.check_states import checks_of
from kvstore.extensions.consul.federation.datacenters import Datacenters
from kvstore.extensions.consul.federation.remote import RemoteDatacenter
from kvstore.extensions.consul.model.prepared_queries import (
    CLIENT_NODE_ALIASES,
    Query,
    QuerySelector,
    failover_order,
    ttl_s_of,
)
from kvstore.extensions.consul.model.services import service_of
from kvstore.extensions.consul.nodes import ConsulNode
from kvstore.model.instances import Instance, consul_data, consul_status, node_of

NODE_META: Final = "node_meta"
"""The key in a remote instance's `extra` that holds the metadata of its node."""


class QueryExecution:
    """A prepared query being executed. It is DNS's `QuerySelection`."""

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
        if node_of(instance).lower() == self.near.lower():
            return True
        return self.is_for_client and json_object(self._node(instance)).get("address") == self.near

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
        meta = self._metas.get(name)
        if meta is None:
            node = self._nodes.get(name.lower())
            meta = self._metas[name] = {} if node is None else _meta_in(node[1])
        return meta


def _tags(instance: Instance) -> Iterable[str]:
    """Returns all tags, including Consul tags that exceed the instance's limits."""
    return service_of(instance)["Tags"] if "tags" in consul_data(instance) else instance.tags


def _meta_in(node: bytes) -> Mapping[str, str]:
    meta = json_object(node).get("meta")
    return meta if isinstance(meta, dict) else {}


def consul_checks(instance: Instance, node: bytes) -> list[tuple[str, str]]:
    """Returns the ID and status of each check that the Consul API reports for an instance.

    `node` is the stored record of the instance's node.
    """
    checks = (*ConsulNode.decode("", node, 0, 0).check_states(), *checks_of(instance))
    return [(each.definition.id, each.status) for each in checks]
