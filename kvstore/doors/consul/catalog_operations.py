"""Evaluates a transaction's node, service and check operations in memory. Performs no I/O.

Each operation sees the effects of earlier ones. The read set is tracked, and the writes are
committed only if it has not changed.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from kvstore.doors.consul.check_definitions import of_catalog
from kvstore.doors.consul.check_states import (
    after_node,
    after_word,
    definitions_of,
    equipped,
    maintained,
    with_check,
    without_check,
)
from kvstore.doors.consul.kv_operations import Impossible, Unmet
from kvstore.doors.consul.nodes import Node
from kvstore.doors.consul.rows import node_checks, node_row, node_service, service_checks
from kvstore.doors.grpc.keys import deleting, putting, unchanged
from kvstore.model.addresses import is_wildcard, wildcard_message
from kvstore.model.consul import (
    instance_of,
    kept,
    node_address_of,
    node_of,
    service_id_of,
)
from kvstore.model.instances import Instance, check, encode
from kvstore.model.names import InstanceName, Invalid, instance_key, node_key
from kvstore.model.registration import after_register
from kvstore.pb.rpc_pb2 import TxnRequest
from kvstore.registry.catalog import Entry
from kvstore.registry.service import placed

__all__ = ("READING", "ObjectDraft", "ObjectOperation", "Shown")

READING: Final = "get"
Shown = Callable[[int], dict[str, Any]]
"""Builds a result object once the transaction's revision is known."""
Permit = Callable[[bytes, bool], None]
"""Raises `Unmet` unless the client may read the key, or write it if the flag is True."""


class ObjectOperation(NamedTuple):
    """A node, service or check operation in a transaction."""

    kind: str
    """`Node`, `Service` or `Check`."""
    verb: str
    node: str
    told: Mapping[str, Any]
    """The object's fields, as parsed by `body_fields`."""

    @property
    def at(self) -> int:
        """The expected modify index; 0 means that the object must not exist."""
        return int(self.told.get("ModifyIndex", 0))

    @property
    def id(self) -> str:
        """The service ID or check ID."""
        if self.kind == "Service":
            return str(self.told.get("ID") or self.told.get("Service", ""))
        return str(self.told.get("CheckID") or self.told.get("Name", ""))

    @property
    def what(self) -> str:
        """A description of the object for error messages."""
        if self.kind == "Node":
            return f"node {json.dumps(self.node)}"
        return f"{self.kind.lower()} {json.dumps(self.id)} on node {json.dumps(self.node)}"


class ObjectDraft:
    """Uncommitted state of the nodes and services that a transaction touches."""

    def __init__(
        self,
        nodes: Mapping[str, Node | None],
        entries: Iterable[Entry],
        datacenter: str,
        now_ms: int,
        permit: Permit,
    ) -> None:
        """`nodes` holds the stored record, if any, of each node that the operations name. `entries`
        holds all services on those nodes."""
        self._described = dict(nodes)
        self._datacenter = datacenter
        self._now_ms = now_ms
        self._permit = permit
        self.nodes = dict(nodes)
        self.found = {entry.name: entry for entry in entries}
        self.instances: dict[InstanceName, Instance | None] = {}
        self._ids: dict[tuple[str, str], InstanceName] = {}
        self._checks: dict[tuple[str, str], InstanceName] = {}
        self._on_node: dict[str, dict[InstanceName, None]] = {}
        self._relied_nodes: dict[str, None] = {}
        self._relied: dict[InstanceName, None] = {}
        # Two services on a node can share an ID. The one registered through the Consul API takes
        # precedence.
        for entry in sorted(self.found.values(), key=lambda each: "node" in kept(each.known)):
            self._put(entry.known)

    def run(self, operation: ObjectOperation) -> Shown | None:
        """Runs one operation and returns its result, or None if it has none. Raises `Unmet`."""
        kind, verb = operation.kind, operation.verb
        if not operation.node:
            raise Impossible("Must provide node")
        if kind != "Node" and not operation.id:
            raise Impossible(f"Must provide the {kind.lower()}'s id or name")
        work = _WORK.get((kind, verb.removesuffix("-cas") if verb != "cas" else "set"))
        if work is None or verb == "get-cas":
            raise Impossible(f"unknown {kind} verb {json.dumps(verb)}")
        try:
            if verb == "cas" or verb.endswith("-cas"):
                index = self._index(operation)
                if index != operation.at or (verb == "delete-cas" and not index):
                    what = "set" if verb == "cas" else "delete"
                    raise Unmet(f"failed to {what} {operation.what}, index is stale")
            return work(self, operation)
        except Invalid as error:
            raise Impossible(str(error)) from None

    # ---- reading pending state -----------------------------------------------------------

    def _node(self, name: str) -> Node | None:
        """Returns a node. A node without a stored record exists as long as it has a service."""
        self._permit(node_key(name), False)
        self._relied_nodes[name] = None
        node = self.nodes[name]
        if node is None and (on_node := self._on_node.get(name)):
            instance = self.instances[next(iter(on_node))]
            assert instance is not None
            node = Node(name, node_address_of(instance))
        return node

    def _there(self, operation: ObjectOperation) -> Node:
        node = self._node(operation.node)
        if node is None:
            raise Unmet("Missing node registration")
        return node

    def _service(self, node: str, id_: str) -> Instance | None:
        return self._looked_at(self._ids.get((node, id_)))

    def _with_check(self, node: str, check_id: str) -> Instance | None:
        return self._looked_at(self._checks.get((node, check_id)))

    def _looked_at(self, name: InstanceName | None) -> Instance | None:
        if name is None:
            return None
        self._permit(instance_key(name), False)
        self._relied[name] = None
        return self.instances[name]

    def _index(self, operation: ObjectOperation) -> int:
        """Returns the object's modify index, or 0 if it does not exist. The index of an object
        written by this transaction is not known yet."""
        shown = _WORK[operation.kind, READING]
        try:
            found = shown(self, operation)
        except Unmet:
            return 0
        return int(found(0)[operation.kind]["ModifyIndex"]) if found is not None else 0

    # ---- updating pending state ----------------------------------------------------------

    def _put(self, instance: Instance) -> None:
        node = node_of(instance)
        self.instances[instance.name] = instance
        self._ids[node, service_id_of(instance)] = instance.name
        self._checks.update(((node, each.id), instance.name) for each in definitions_of(instance))
        self._on_node.setdefault(node, {})[instance.name] = None

    def _remove(self, instance: Instance) -> None:
        node = node_of(instance)
        self.instances[instance.name] = None
        self._ids.pop((node, service_id_of(instance)), None)
        for each in definitions_of(instance):
            self._checks.pop((node, each.id), None)
        self._on_node[node].pop(instance.name, None)

    def _write(self, new: Instance, before: Instance | None) -> None:
        """Stages a service in the form in which the registry would store it."""
        self._permit(instance_key(new.name), True)
        address, ports = placed(new)
        lease = 0
        if new.ttl_s:
            if before is None or (new.ttl_s, new.grace_s) != (before.ttl_s, before.grace_s):
                raise Impossible(
                    "a transaction cannot change the check that is the service's heartbeat; use "
                    "/v1/agent/check/register or deregister"
                )
            lease = before.lease
        new = new._replace(address=address, ports=ports, lease=lease)
        check(new, before)
        new = after_register(new, before, self._now_ms)
        if before is not None:
            self._remove(before)
        self._put(self._following(new, self.nodes[node_of(new)]))

    def _following(self, instance: Instance, node: Node | None) -> Instance:
        """Applies the node's checks and maintenance mode to an instance."""
        if node is None:
            return instance
        instance = maintained(instance, node.maintenance, self._now_ms, of_node=True)
        return after_node(instance, *node.worst(), self._now_ms)

    def _write_node(self, name: str, node: Node | None) -> None:
        """Stages a node record and updates the node's services to match."""
        self._permit(node_key(name), True)
        self.nodes[name] = node
        for each in self._services_of(name):
            self._put(self._following(each, node or Node(name, name)))

    def _services_of(self, name: str) -> list[Instance]:
        found = map(self.instances.get, tuple(self._on_node.get(name, ())))
        return [each for each in found if each is not None]

    # ---- nodes ---------------------------------------------------------------------------------

    def get_node(self, op: ObjectOperation) -> Shown:
        node = self._node(op.node)
        if node is None:
            raise Unmet(f"{op.what} doesn't exist")
        return self._shown_node(node)

    def set_node(self, op: ObjectOperation) -> Shown:
        """Sets a node's attributes without changing its checks."""
        known = self._node(op.node)
        address = op.told.get("Address") or (known.address if known is not None else "")
        if not address:
            raise Impossible("Must provide address")
        if is_wildcard(op.told.get("Address") or ""):
            raise Impossible(wildcard_message(address))
        before = self.nodes[op.node]
        meta, tagged = op.told.get("Meta"), op.told.get("TaggedAddresses")
        node = Node(op.node, address, op.told.get("ID", ""), meta, tagged, external=True)
        if before is not None:
            node = before.described_as(node)
        if before is not None and before.address != address:
            for each in self._services_of(op.node):
                if kept(each).get("own") is False:  # inherits the node's address
                    moved = each._replace(address=address, changed_ms=self._now_ms)
                    check(moved)
                    self._put(moved)
        self._write_node(op.node, node)
        return self._shown_node(node)

    def delete_node(self, op: ObjectOperation) -> None:
        """Deletes a node with all its services and checks."""
        self._node(op.node)
        for each in self._services_of(op.node):
            self._permit(instance_key(each.name), True)
            self._remove(each)
        self._permit(node_key(op.node), True)
        self.nodes[op.node] = None

    # ---- services ------------------------------------------------------------------------------

    def get_service(self, op: ObjectOperation) -> Shown:
        found = self._service(op.node, op.id)
        if found is None:
            raise Unmet(f"{op.what} doesn't exist")
        return self._shown_service(found)

    def set_service(self, op: ObjectOperation) -> Shown:
        """Sets a service without changing its checks."""
        node = self._there(op)
        if not op.told.get("Service"):
            raise Impossible("service name (Service.Service) is required")
        wanted = instance_of({**op.told, "ID": op.id}, op.node, node.address)
        before = self._service(op.node, op.id)
        if before is not None and before.service != wanted.service and "node" not in kept(before):
            before = None  # a different application, registered through another API
        self._write(equipped(wanted, (), before, self._now_ms), before)
        return self._shown_service(self._known(wanted.name))

    def delete_service(self, op: ObjectOperation) -> None:
        """Deletes a service if it exists."""
        found = self._service(op.node, op.id)
        if found is not None:
            self._permit(instance_key(found.name), True)
            self._remove(found)

    # ---- checks --------------------------------------------------------------------------------

    def get_check(self, op: ObjectOperation) -> Shown:
        shown = self._shown_check(op)
        if shown is None:
            raise Unmet(f"{op.what} doesn't exist")
        return shown

    def set_check(self, op: ObjectOperation) -> Shown | None:
        """Sets a check whose status is reported externally."""
        node = self._there(op)
        asked = of_catalog(op.told)
        if not op.told.get("ServiceID"):
            described = node.with_check(asked, self._now_ms)
            described = described.after_word(op.id, asked.status, asked.output, self._now_ms)
            self._write_node(op.node, described)
            return self._shown_check(op)
        known = self._service(op.node, op.told["ServiceID"])
        if known is None:
            raise Unmet("Missing service registration")
        self._write(with_check(known, asked, self._now_ms), known)
        new = self._known(known.name)
        self._put(after_word(new, op.id, asked.status, asked.output, self._now_ms))
        return self._shown_check(op)

    def delete_check(self, op: ObjectOperation) -> None:
        """Deletes a check if it exists."""
        node = self._node(op.node)
        if node is not None and node.check(op.id) is not None:
            left = node.without_check(op.id)
            self._write_node(op.node, left if left.says_something else None)
            return
        known = self._with_check(op.node, op.id)
        if known is not None:
            self._write(without_check(known, op.id), known)

    # ---- results -------------------------------------------------------------------------

    def _known(self, name: InstanceName) -> Instance:
        instance = self.instances[name]
        assert instance is not None
        return instance

    def _shown_node(self, node: Node) -> Shown:
        return lambda revision: {"Node": node_row(self._as_of(node, revision), self._datacenter)}

    def _as_of(self, node: Node, revision: int) -> Node:
        before = self._described.get(node.name)
        if before == node or self.nodes[node.name] is None:
            return node
        created = before.created if before is not None else revision
        return replace(node, created=created, revision=revision)

    def _shown_service(self, instance: Instance) -> Shown:
        return lambda revision: {"Service": node_service(self._entry(instance, revision))}

    def _entry(self, instance: Instance, revision: int) -> Entry:
        found = self.found.get(instance.name)
        if found is not None and found.known == instance:
            return found
        created = found.created if found is not None else revision
        entry = Entry(instance.name, b"", revision, instance.lease, created)
        entry.is_known_as(instance)
        return entry

    def _shown_check(self, op: ObjectOperation) -> Shown | None:
        node = self._node(op.node)
        instance = self._with_check(op.node, op.id)

        def rows(revision: int) -> Sequence[dict[str, Any]]:
            found = node_checks(self._as_of(node, revision)) if node is not None else []
            if instance is not None:
                found += service_checks(self._entry(instance, revision), op.node)
            return [each for each in found if each["CheckID"] == op.id]

        return (lambda revision: {"Check": rows(revision)[0]}) if rows(0) else None

    # ---- commit --------------------------------------------------------------------------

    def request(self) -> TxnRequest:
        """Returns the store transaction that validates the read set and applies the writes."""
        request = TxnRequest()
        for name, node in self.nodes.items():
            before, key = self._described[name], node_key(name)
            if node != before or name in self._relied_nodes:
                revision = before.revision if before is not None else 0
                request.compare.append(unchanged(key, revision))
            if node != before:
                change = deleting(key) if node is None else putting(key, node.encode())
                request.success.append(change)
        for whose, instance in self.instances.items():
            found, key = self.found.get(whose), instance_key(whose)
            changes = instance != (found.known if found is not None else None)
            if changes or whose in self._relied:
                revision = found.revision if found is not None else 0
                request.compare.append(unchanged(key, revision))
            if instance is None and changes:
                request.success.append(deleting(key))
            elif instance is not None and changes:
                request.success.append(putting(key, encode(instance), instance.lease))
        return request

    def silenced(self) -> list[tuple[str, str]]:
        """Returns the node and ID of each TTL check that the transaction removes."""
        then = {
            (node_of(each.known), check.id)
            for each in self.found.values()
            for check in definitions_of(each.known)
            if check.ttl_s
        }
        then |= _timed(self._described)
        now = {
            (node_of(each), check.id)
            for each in self.instances.values()
            if each is not None
            for check in definitions_of(each)
            if check.ttl_s
        }
        return sorted(then - now - _timed(self.nodes))


def _timed(nodes: Mapping[str, Node | None]) -> set[tuple[str, str]]:
    return {
        (name, each.definition.id)
        for name, node in nodes.items()
        if node is not None
        for each in node.checks
        if each.definition.ttl_s
    }


_WORK: Final[Mapping[tuple[str, str], Callable[[ObjectDraft, ObjectOperation], Shown | None]]] = {
    ("Node", "get"): ObjectDraft.get_node,
    ("Node", "set"): ObjectDraft.set_node,
    ("Node", "delete"): ObjectDraft.delete_node,
    ("Service", "get"): ObjectDraft.get_service,
    ("Service", "set"): ObjectDraft.set_service,
    ("Service", "delete"): ObjectDraft.delete_service,
    ("Check", "get"): ObjectDraft.get_check,
    ("Check", "set"): ObjectDraft.set_check,
    ("Check", "delete"): ObjectDraft.delete_check,
}
