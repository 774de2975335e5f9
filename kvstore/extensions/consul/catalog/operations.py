"""Evaluates a transaction's node, service and check operations in memory. Performs no I/O.

Each operation sees the effects of earlier ones. The read set is tracked, and the writes are
committed only if it has not changed.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvstore.extensions.consul.catalog.nodes import ConsulNode
from kvstore.extensions.consul.catalog.rows import (
    node_checks,
    node_row,
    node_service,
    service_checks,
)
from kvstore.extensions.consul.catalog.view import precedence
from kvstore.extensions.consul.checks.definitions import parse_catalog_check
from kvstore.extensions.consul.checks.states import (
    after_check_update,
    definitions_of,
    with_check,
    with_checks,
    without_check,
)
from kvstore.extensions.consul.kv.operations import InvalidOperationError, PreconditionError
from kvstore.extensions.consul.model.instance_data import (
    consul_data,
    is_agent_managed,
    node_address_of,
    node_of,
)
from kvstore.extensions.consul.model.services import (
    instance_of,
    service_id_of,
    with_overridden_tags,
)
from kvstore.frontends.grpc.keys import delete_op, put_op, unchanged
from kvstore.model.addresses import is_wildcard, wildcard_message
from kvstore.model.fields import InstanceName
from kvstore.model.instances import Instance, check, encode
from kvstore.model.limits import WEIGHT_MAX
from kvstore.model.names import ValidationError, instance_key, node_key
from kvstore.model.registration import after_register
from kvstore.pb.rpc_pb2 import TxnRequest
from kvstore.registry.catalog_entries import CatalogEntry
from kvstore.registry.service import address_and_ports

READING: Final = "get"

ResultBuilder = Callable[[int], dict[str, Any]]
"""Builds a result object once the transaction's revision is known."""
PermissionCheck = Callable[[bytes, bool], None]
"""Raises `PreconditionError` unless the client may read the key, or write it if the flag is
True."""
OwnerChange = tuple[ConsulNode | Instance, ConsulNode | Instance]
"""The node or service that has a check, before and after an update of the check."""


def catalog_service(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Applies the catalog's defaults to a service. Unlike an agent, it ignores invalid weights."""
    weights = {"Passing": 0, "Warning": 0, **fields.get("Weights", {})}
    if weights["Passing"] < 1 or weights["Warning"] < 0 or max(weights.values()) > WEIGHT_MAX:
        weights = {}
    return {**fields, "ID": fields.get("ID") or fields.get("Service", ""), "Weights": weights}


class ObjectOperation(NamedTuple):
    """A node, service or check operation in a transaction."""

    kind: str
    """`ConsulNode`, `Service` or `Check`."""
    verb: str
    node: str
    fields: Mapping[str, Any]
    """The object's fields, as parsed by `body_fields`."""

    @property
    def expected_index(self) -> int:
        """The expected modify index; 0 means that the object must not exist."""
        return int(self.fields.get("ModifyIndex", 0))

    @property
    def id(self) -> str:
        """The service ID or check ID."""
        if self.kind == "Service":
            return str(self.fields.get("ID") or self.fields.get("Service", ""))
        return str(self.fields.get("CheckID") or self.fields.get("Name", ""))

    @property
    def description(self) -> str:
        """A description of the object for error messages."""
        if self.kind == "Node":
            return f"node {json.dumps(self.node)}"
        return f"{self.kind.lower()} {json.dumps(self.id)} on node {json.dumps(self.node)}"


class PendingCatalog:
    """Uncommitted state of the nodes and services that a transaction touches."""

    def __init__(
        self,
        nodes: Mapping[str, ConsulNode | None],
        entries: Iterable[CatalogEntry],
        datacenter: str,
        now_ms: int,
        permit: PermissionCheck,
    ) -> None:
        """`nodes` holds the stored record, if any, of each node that the operations name. `entries`
        holds all services on those nodes."""
        self._stored_nodes = dict(nodes)
        self._datacenter = datacenter
        self._now_ms = now_ms
        self._permit = permit
        self.nodes = dict(nodes)
        self.found = {entry.name: entry for entry in entries}
        self.instances: dict[InstanceName, Instance | None] = {}
        self._ids: dict[tuple[str, str], InstanceName] = {}
        self._checks: dict[tuple[str, str], InstanceName] = {}
        self._on_node: dict[str, dict[InstanceName, str]] = {}
        """By node, its instances and the address that each has recorded for it."""
        self._read_nodes: dict[str, None] = {}
        self._read_instances: dict[InstanceName, None] = {}
        self._written: set[tuple[str, str, str]] = set()
        """The kind, node and ID of each object that an operation has set."""
        # Services on a node can share an ID, which then refers to the one that is added last.
        for entry in sorted(self.found.values(), key=precedence, reverse=True):
            self._put(entry.valid_instance)

    def run(self, operation: ObjectOperation) -> ResultBuilder | None:
        """Runs one operation and returns its result, or None if it has none. Raises
        `PreconditionError`."""
        kind, verb = operation.kind, operation.verb
        if not operation.node:
            raise InvalidOperationError("Must provide node")
        if kind != "Node" and not operation.id:
            raise InvalidOperationError(f"Must provide the {kind.lower()}'s id or name")
        handler = _HANDLERS.get((kind, verb.removesuffix("-cas") if verb != "cas" else "set"))
        if handler is None or verb == "get-cas":
            raise InvalidOperationError(f"unknown {kind} verb {json.dumps(verb)}")
        try:
            if verb == "cas" or verb.endswith("-cas"):
                index = self._index(operation)
                if index != operation.expected_index or (verb == "delete-cas" and not index):
                    what = "set" if verb == "cas" else "delete"
                    raise PreconditionError(
                        f"failed to {what} {operation.description}, index is stale"
                    )
            if verb in ("set", "cas"):
                self._written.add((kind, operation.node, operation.id))
            return handler(self, operation)
        except ValidationError as error:
            raise InvalidOperationError(str(error)) from None

    # ---- reading pending state -----------------------------------------------------------

    def owners(self, op: ObjectOperation) -> list[Instance | None]:
        """Returns the existing services that an operation reads or changes. None is its node."""
        if op.kind == "Node":
            return [None]
        if op.kind == "Service":
            return list(filter(None, [self._service(op.node, op.id)]))
        owners: list[Instance | None] = list(filter(None, [self._with_check(op.node, op.id)]))
        if (node := self._node(op.node)) is not None and node.check(op.id) is not None:
            owners.append(None)
        if op.verb in ("set", "cas"):
            owners += filter(None, [self._service(op.node, op.fields.get("ServiceID", ""))])
        return owners

    def _node(self, name: str) -> ConsulNode | None:
        """Returns a node. A node without a stored record exists as long as it has a service."""
        self._permit(node_key(name), False)
        self._read_nodes[name] = None
        node = self.nodes[name]
        if node is None and (on_node := self._on_node.get(name)):
            node = ConsulNode(name, min(on_node.values()))
        return node

    def _require_node(self, operation: ObjectOperation) -> ConsulNode:
        node = self._node(operation.node)
        if node is None:
            raise PreconditionError("Missing node registration")
        return node

    def _service(self, node: str, id_: str) -> Instance | None:
        return self._read_instance(self._ids.get((node, id_)))

    def _with_check(self, node: str, check_id: str) -> Instance | None:
        return self._read_instance(self._checks.get((node, check_id)))

    def _read_instance(self, name: InstanceName | None) -> Instance | None:
        if name is None:
            return None
        self._permit(instance_key(name), False)
        self._read_instances[name] = None
        return self.instances[name]

    def _index(self, operation: ObjectOperation) -> int:
        """Returns the object's modify index, or 0 if it does not exist. The index of an object
        written by this transaction is not known yet."""
        try:
            found = _HANDLERS[operation.kind, READING](self, operation)
        except PreconditionError:
            return 0
        if found is None:
            return 0
        is_written = (operation.kind, operation.node, operation.id) in self._written
        revision = 0 if is_written else self._stored_revision(operation)
        return int(found(revision)[operation.kind]["ModifyIndex"])

    def _stored_revision(self, op: ObjectOperation) -> int:
        """Returns the revision that an object's record had before the transaction. A node or a
        service shares its record with its checks, which earlier operations may have changed."""
        instance = None
        if op.kind == "Service":
            instance = self._service(op.node, op.id)
        elif op.kind == "Check":
            instance = self._with_check(op.node, op.id)
        stored = self._stored_nodes[op.node] if instance is None else self.found.get(instance.name)
        return 0 if stored is None else stored.revision

    # ---- updating pending state ----------------------------------------------------------

    def _put(self, instance: Instance) -> None:
        node = node_of(instance)
        self.instances[instance.name] = instance
        self._ids[node, service_id_of(instance)] = instance.name
        self._checks.update(((node, each.id), instance.name) for each in definitions_of(instance))
        self._on_node.setdefault(node, {})[instance.name] = node_address_of(instance)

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
        address, ports = address_and_ports(new)
        lease = 0
        if new.ttl_s:
            if before is None or (new.ttl_s, new.grace_s) != (before.ttl_s, before.grace_s):
                raise InvalidOperationError(
                    "a transaction cannot change the check that is the service's heartbeat; use "
                    "/v1/agent/check/register or deregister"
                )
            lease = before.lease
        new = new._replace(address=address, ports=ports, lease=lease)
        check(new, before)
        new = after_register(new, before, self._now_ms)
        if before is not None:
            self._remove(before)
        node = self.nodes[node_of(new)]
        self._put(new if node is None else node.apply_to(new, self._now_ms))

    def _write_node(self, name: str, node: ConsulNode | None) -> None:
        """Stages a node record and updates the node's services to match."""
        self._permit(node_key(name), True)
        self.nodes[name] = node
        for each in self._services_of(name):
            self._put((node or ConsulNode(name, name)).apply_to(each, self._now_ms))

    def _services_of(self, name: str) -> list[Instance]:
        found = map(self.instances.get, tuple(self._on_node.get(name, ())))
        return [each for each in found if each is not None]

    # ---- nodes ---------------------------------------------------------------------------------

    def get_node(self, op: ObjectOperation) -> ResultBuilder:
        return self._node_result(_existing(self._node(op.node), op))

    def set_node(self, op: ObjectOperation) -> ResultBuilder:
        """Sets a node's attributes without changing its checks."""
        existing = self._node(op.node)
        address = op.fields.get("Address") or (existing.address if existing is not None else "")
        if not address:
            raise InvalidOperationError("Must provide address")
        if is_wildcard(op.fields.get("Address") or ""):
            raise InvalidOperationError(wildcard_message(address))
        before = self.nodes[op.node]
        meta, tagged = op.fields.get("Meta"), op.fields.get("TaggedAddresses")
        node = ConsulNode(op.node, address, op.fields.get("ID", ""), meta, tagged, external=True)
        if before is not None:
            node = before.with_attributes(node)
        if before is not None and before.address != address:
            for each in self._services_of(op.node):
                if consul_data(each).get("own") is False:  # inherits the node's address
                    moved = each._replace(address=address, changed_ms=self._now_ms)
                    check(moved)
                    self._put(moved)
        self._write_node(op.node, node)
        return self._node_result(node)

    def delete_node(self, op: ObjectOperation) -> None:
        """Deletes a node with all its services and checks."""
        self._node(op.node)
        for each in self._services_of(op.node):
            self._permit(instance_key(each.name), True)
            self._remove(each)
        self._permit(node_key(op.node), True)
        self.nodes[op.node] = None

    # ---- services ------------------------------------------------------------------------------

    def get_service(self, op: ObjectOperation) -> ResultBuilder:
        return self._service_result(_existing(self._service(op.node, op.id), op))

    def set_service(self, op: ObjectOperation) -> ResultBuilder:
        """Sets a service without changing its checks."""
        node = self._require_node(op)
        if not op.fields.get("Service"):
            raise InvalidOperationError("service name (Service.Service) is required")
        requested = instance_of(catalog_service(op.fields), op.node, node.address)
        before = self._service(op.node, op.id)
        if (
            before is not None
            and before.service != requested.service
            and "node" not in consul_data(before)
        ):
            before = None  # a different application, registered through another API
        if before is not None and is_agent_managed(before):
            self._permit(instance_key(before.name), True)
            self._put(with_overridden_tags(requested, before, self._now_ms))
            return self._service_result(self._pending_instance(before.name))
        self._write(with_checks(requested, (), before, self._now_ms), before)
        return self._service_result(self._pending_instance(requested.name))

    def delete_service(self, op: ObjectOperation) -> None:
        """Deletes a service if it exists."""
        found = self._service(op.node, op.id)
        if found is not None:
            self._permit(instance_key(found.name), True)
            self._remove(found)

    # ---- checks --------------------------------------------------------------------------------

    def get_check(self, op: ObjectOperation) -> ResultBuilder:
        return _existing(self._check_result(op), op)

    def set_check(self, op: ObjectOperation) -> ResultBuilder | None:
        """Sets a check whose status is reported externally."""
        node = self._require_node(op)
        check_request = parse_catalog_check(op.fields)
        service_id = op.fields.get("ServiceID", "")
        owner = self._with_check(op.node, op.id)
        if service_id != (service_id_of(owner) if owner is not None else ""):
            self.delete_check(op)  # a check ID is unique per node
        if not service_id:
            updated = node.with_check(check_request, self._now_ms)
            updated = updated.after_check_update(
                op.id, check_request.status, check_request.output, self._now_ms
            )
            self._write_node(op.node, updated)
            return self._check_result(op)
        instance = self._service(op.node, service_id)
        if instance is None:
            raise PreconditionError("Missing service registration")
        self._write(with_check(instance, check_request, self._now_ms), instance)
        new = self._pending_instance(instance.name)
        self._put(
            after_check_update(
                new,
                op.id,
                check_request.status,
                check_request.output,
                self._now_ms,
                store_output=True,
            )
        )
        return self._check_result(op)

    def delete_check(self, op: ObjectOperation) -> None:
        """Deletes a check if it exists."""
        node = self._node(op.node)
        if node is not None and node.check(op.id) is not None:
            left = node.without_check(op.id)
            self._write_node(op.node, left if left.has_state else None)
            return
        instance = self._with_check(op.node, op.id)
        if instance is not None:
            self._write(without_check(instance, op.id), instance)

    # ---- results -------------------------------------------------------------------------

    def _pending_instance(self, name: InstanceName) -> Instance:
        instance = self.instances[name]
        assert instance is not None
        return instance

    def _node_result(self, node: ConsulNode) -> ResultBuilder:
        return lambda revision: {"Node": node_row(self._as_of(node, revision), self._datacenter)}

    def _as_of(self, node: ConsulNode, revision: int) -> ConsulNode:
        before = self._stored_nodes.get(node.name)
        if before == node or self.nodes[node.name] is None:
            return node
        created = before.created if before is not None else revision
        return node._replace(created=created, revision=revision)

    def _service_result(self, instance: Instance) -> ResultBuilder:
        return lambda revision: {"Service": node_service(self._entry(instance, revision))}

    def _entry(self, instance: Instance, revision: int) -> CatalogEntry:
        found = self.found.get(instance.name)
        if found is not None and found.valid_instance == instance:
            return found
        created = found.created if found is not None else revision
        entry = CatalogEntry(instance.name, b"", revision, instance.lease, created)
        entry.set_instance(instance)
        return entry

    def _check_result(self, op: ObjectOperation) -> ResultBuilder | None:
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
            before, key = self._stored_nodes[name], node_key(name)
            if node != before or name in self._read_nodes:
                revision = before.revision if before is not None else 0
                request.compare.append(unchanged(key, revision))
            if node != before:
                change = delete_op(key) if node is None else put_op(key, node.encode())
                request.success.append(change)
        for instance_name, instance in self.instances.items():
            found, key = self.found.get(instance_name), instance_key(instance_name)
            changes = instance != (found.valid_instance if found is not None else None)
            if changes or instance_name in self._read_instances:
                revision = found.revision if found is not None else 0
                request.compare.append(unchanged(key, revision))
            if changes:
                request.success.append(
                    put_op(key, encode(instance), instance.lease) if instance else delete_op(key)
                )
        return request

    def check_owner(self, op: ObjectOperation) -> OwnerChange | None:
        """Returns what `op` has changed if it has updated a check without adding or moving it."""
        if op.kind != "Check" or op.verb not in ("set", "cas"):
            return None
        if (instance := self._with_check(op.node, op.id)) is not None:
            before = self.found[instance.name].valid_instance
            is_update = any(each.id == op.id for each in definitions_of(before))
            return (before, instance) if is_update else None
        stored, node = self._stored_nodes[op.node], self.nodes[op.node]
        if stored is None or node is None or stored.check(op.id) is None:
            return None
        return stored, node

    def removed_ttl_checks(self) -> list[tuple[str, str]]:
        """Returns the node and ID of each TTL check that the transaction removes."""
        stored = (each.valid_instance for each in self.found.values())
        before = _ttl_checks(self._stored_nodes.values(), stored)
        return sorted(before - _ttl_checks(self.nodes.values(), self.instances.values()))


def _existing[T](found: T | None, op: ObjectOperation) -> T:
    if found is None:
        raise PreconditionError(f"{op.description} doesn't exist")
    return found


def _ttl_checks(
    nodes: Iterable[ConsulNode | None], instances: Iterable[Instance | None]
) -> set[tuple[str, str]]:
    checks = [(each.name, check.definition) for each in nodes if each for check in each.checks]
    checks += [
        (node_of(each), check) for each in instances if each for check in definitions_of(each)
    ]
    return {(node, check.id) for node, check in checks if check.ttl_s}


_HANDLERS: Final[
    Mapping[tuple[str, str], Callable[[PendingCatalog, ObjectOperation], ResultBuilder | None]]
] = {
    ("Node", "get"): PendingCatalog.get_node,
    ("Node", "set"): PendingCatalog.set_node,
    ("Node", "delete"): PendingCatalog.delete_node,
    ("Service", "get"): PendingCatalog.get_service,
    ("Service", "set"): PendingCatalog.set_service,
    ("Service", "delete"): PendingCatalog.delete_service,
    ("Check", "get"): PendingCatalog.get_check,
    ("Check", "set"): PendingCatalog.set_check,
    ("Check", "delete"): PendingCatalog.delete_check,
}
