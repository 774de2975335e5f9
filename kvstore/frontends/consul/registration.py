"""Applies Consul service, node and check registrations to the registry.

A service is identified by its node and ID. It may have just been registered through another member,
so this member catches up before reporting that a service does not exist.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from kvstore.errors import EtcdError
from kvstore.frontends.consul.check_definitions import CheckDefinition, CheckRequest
from kvstore.frontends.consul.check_states import (
    after_check_update,
    after_node_check,
    definitions_of,
    heartbeat_check,
    with_check,
    with_checks,
    with_maintenance,
    without_check,
)
from kvstore.frontends.consul.node_keys import NodeKeys
from kvstore.frontends.consul.node_keys import NodeUpdate as ChangeNode
from kvstore.frontends.consul.nodes import ConsulNode
from kvstore.frontends.consul.view import ConsulView
from kvstore.frontends.http.context import ServerContext
from kvstore.model.consul import consul_data, instance_of, node_of, service_id_of
from kvstore.model.instances import Instance, check
from kvstore.model.limits import CHECK_OUTPUT_BYTES_MAX
from kvstore.model.names import ValidationError
from kvstore.registry.catalog import CatalogEntry

__all__ = ("Registrar",)

T = TypeVar("T")


class Registrar:
    """Performs registry writes for one member's Consul clients."""

    def __init__(self, context: ServerContext, view: ConsulView) -> None:
        self._member = context.node
        self._registry = context.registry
        self._view = view
        self._keys: NodeKeys = view.keys
        self._locks: WeakValueDictionary[tuple[str, str], asyncio.Lock] = WeakValueDictionary()

    def _lock(self, node: str, service_id: str = "") -> asyncio.Lock:
        """Returns the lock that serializes read-modify-write updates of a service."""
        lock = self._locks.get((node, service_id))
        if lock is None:
            lock = self._locks[node, service_id] = asyncio.Lock()
        return lock

    # ---- lookup --------------------------------------------------------------------------

    async def find(self, node: str, service_id: str) -> CatalogEntry | None:
        """Returns a service by node and ID, or None."""
        return await self._find_with_catch_up(node, lambda: self._view.find(node, service_id))

    async def _find_with_catch_up(self, node: str, find: Callable[[], T | None]) -> T | None:
        """Runs a lookup. On a miss, catches up with the cluster and retries once."""
        await self._view.settle()
        found = find()
        if found is None:
            await self._registry.catalog.catch_up()
            await self._keys.refresh(node)
            await self._view.settle()
            found = find()
        return found

    async def _with_check(self, node: str, check_id: str) -> ConsulNode | CatalogEntry | None:
        """Returns the node or service that owns a check, or None."""

        def find() -> ConsulNode | CatalogEntry | None:
            stored_node = self._keys.nodes.get(node)
            if stored_node is not None and stored_node.check(check_id) is not None:
                return stored_node
            entry = self._view.find_by_check(node, check_id)
            return entry if entry is not None and _defines(entry.valid_instance, check_id) else None

        return await self._find_with_catch_up(node, find)

    # ---- services --------------------------------------------------------------------------

    async def register(
        self,
        service: Mapping[str, Any],
        node: str,
        address: str,
        check_requests: Sequence[CheckRequest],
        *,
        replace_checks: bool = False,
    ) -> None:
        """Registers or updates a service on a node. Raises `ValidationError`, `ApiError` or
        `EtcdError`."""
        requested = instance_of(service, node, address)
        service_id = str(consul_data(requested)["id"])
        async with self._lock(node, service_id):
            entry = await self.find(node, service_id)
            before = entry.instance if entry is not None else None
            if before is not None and before.service != requested.service:
                # A service with the same ID from another API may be a different application.
                before = before if "node" in consul_data(before) else None
            now_ms = self._member.wall_ms()
            new = with_checks(requested, check_requests, before, now_ms, replace=replace_checks)
            await self._put(new, before)
            if before is not None and before.name != new.name:
                # The service was renamed, or was originally registered through another API.
                await self._registry.deregister(before.name, f"replaced by {new.name}")
            stored_node = self._keys.nodes.get(node)
            if stored_node is not None:
                await self._apply_node_state(new, stored_node)

    async def _put(self, new: Instance, before: Instance | None) -> None:
        """Stores an instance and restarts the TTLs of its checks."""
        node = node_of(new)
        definitions = definitions_of(new)
        heartbeat = heartbeat_check(new, definitions)
        own = {each.id: each for each in definitions if each.ttl_s and each.id != heartbeat}
        old_ids = {each.id for each in definitions_of(before)} if before is not None else set()
        try:
            for each in own.values():
                await self._keys.report(node, each.id, each.ttl_s)
            await self._registry.register(new, persistent=not new.ttl_s, portless=True)
        except (EtcdError, ValidationError):
            for id_ in own.keys() - old_ids:
                await self._keys.revoke_check(node, id_)
            raise
        await self._revoke_checks(before, own)

    async def _revoke_checks(
        self, before: Instance | None, left: Mapping[str, CheckDefinition] | None = None
    ) -> None:
        """Revokes the leases of removed TTL checks."""
        if before is None:
            return
        for each in definitions_of(before):
            if each.ttl_s and each.id not in (left or {}):
                await self._keys.revoke_check(node_of(before), each.id)

    async def deregister(self, node: str, service_id: str) -> bool:
        """Deregisters a service. Returns False if it does not exist."""
        async with self._lock(node, service_id):
            entry = await self.find(node, service_id)
            if entry is None:
                return False
            removed = (await self._registry.deregister(entry.name)).last is not None
            await self._revoke_checks(entry.instance)
            return removed

    async def set_maintenance(self, node: str, service_id: str, reason: str | None) -> bool:
        """Enables maintenance mode for a service, or disables it if `reason` is None. Returns False
        if the service does not exist."""
        entry = await self.find(node, service_id)
        if entry is None:
            return False
        stored_node = self._keys.nodes.get(node)
        node_reason = stored_node.maintenance if stored_node is not None else None

        def change(instance: Instance, now_ms: int) -> Instance:
            after = with_maintenance(instance, reason, now_ms)
            if reason is None and node_reason is not None:
                after = with_maintenance(after, node_reason, now_ms, of_node=True)
            return after

        await self._registry.amend(entry.name, change)
        return True

    # ---- nodes -----------------------------------------------------------------------------

    async def register_node(self, node: ConsulNode) -> None:
        """Registers a node or updates its attributes, retaining its checks.

        Raises `ValidationError` if the address is not valid for the node's services.
        """

        before = self._keys.nodes.get(node.name)
        moved: list[CatalogEntry] = []
        if before is not None and before.address != node.address:
            # Services without their own address inherit the node's.
            on_node = self._view.on_node(node.name)
            moved = [
                entry for entry in on_node if consul_data(entry.valid_instance).get("own") is False
            ]
        for entry in moved:
            check(entry.valid_instance._replace(address=node.address))
        await self._keys.change(
            node.name, lambda before: node if before is None else before.with_attributes(node)
        )
        for entry in moved:
            await self._registry.amend(
                entry.name,
                lambda instance, now_ms: (
                    instance._replace(address=node.address, changed_ms=now_ms)
                    if instance.address != node.address
                    else instance
                ),
            )

    async def deregister_node(self, node: str) -> None:
        """Deregisters a node with all its services and checks."""
        await self._view.settle()
        for entry in self._view.on_node(node):
            if node_of(entry.valid_instance) == node:
                await self._registry.deregister(entry.name, "its node was deregistered")
                await self._revoke_checks(entry.instance)
        stored_node = self._keys.nodes.get(node)
        for each in stored_node.checks if stored_node is not None else ():
            await self._keys.revoke_check(node, each.definition.id)
        await self._keys.change(node, lambda _before: None)

    async def set_node_maintenance(self, node: str, reason: str | None) -> None:
        """Enables maintenance mode for a node and its services, or disables it if `reason` is
        None."""

        def change(before: ConsulNode | None) -> ConsulNode | None:
            if (before.maintenance if before is not None else None) == reason:
                return before
            after = replace(before or ConsulNode(node, node), maintenance=reason)
            return after if after.has_state else None

        await self._change_node(node, change)

    async def _change_node(self, name: str, change: ChangeNode) -> None:
        """Updates a node's record and then propagates the change to its services."""
        after = await self._keys.change(name, change) or ConsulNode(name, name)
        await self._view.settle()
        for entry in self._view.on_node(name):
            await self._apply_node_state(entry.valid_instance, after)

    async def _apply_node_state(self, instance: Instance, node: ConsulNode) -> None:
        """Applies the node's checks and maintenance mode to a service."""
        status, text = node.worst()

        def change(each: Instance, now_ms: int) -> Instance:
            each = with_maintenance(each, node.maintenance, now_ms, of_node=True)
            return after_node_check(each, status, text, now_ms)

        await self._registry.amend(instance.name, change)

    # ---- checks ----------------------------------------------------------------------------

    async def add_check(self, node: str, service_id: str, check_request: CheckRequest) -> bool:
        """Adds a check to a service, or to the node if `service_id` is empty. Returns False if the
        service does not exist."""
        if not service_id:
            if check_request.definition.ttl_s:
                await self._keys.report(
                    node, check_request.definition.id, check_request.definition.ttl_s
                )
            now_ms = self._member.wall_ms()
            await self._change_node(
                node,
                lambda before: (before or ConsulNode(node, node)).with_check(check_request, now_ms),
            )
            return True
        async with self._lock(node, service_id):
            entry = await self.find(node, service_id)
            if entry is None:
                return False
            new = with_check(entry.valid_instance, check_request, self._member.wall_ms())
            await self._put(new, entry.valid_instance)
            return True

    async def remove_check(self, node: str, check_id: str) -> bool:
        """Removes a node or service check. Returns False if it does not exist."""
        found = await self._with_check(node, check_id)
        if found is None:
            return False
        if isinstance(found, ConsulNode):

            def change(before: ConsulNode | None) -> ConsulNode | None:
                after = before.without_check(check_id) if before is not None else None
                return after if after is not None and after.has_state else None

            await self._change_node(node, change)
            await self._keys.revoke_check(node, check_id)
            return True
        async with self._lock(node, service_id_of(found.valid_instance)):
            entry = self._view.find_by_check(node, check_id)
            if entry is not None and _defines(entry.valid_instance, check_id):
                await self._put(without_check(entry.valid_instance, check_id), entry.valid_instance)
        return True

    async def update_check(self, node: str, check_id: str, status: str, output: str) -> bool:
        """Applies a check update. Returns False if the check does not exist or is run by the
        cluster."""
        output = output.encode("utf-8", "replace")[:CHECK_OUTPUT_BYTES_MAX].decode(errors="ignore")
        found = await self._with_check(node, check_id)
        if found is None:
            return False
        if isinstance(found, ConsulNode):
            check = found.check(check_id)
            if check is not None and check.definition.ttl_s:
                await self._keys.report(node, check_id, check.definition.ttl_s, registered=True)
            if check is not None and check.status != status:
                await self.update_node_check(node, check_id, status, output)
            return True
        instance = found.valid_instance
        definitions = definitions_of(instance)
        definition = next(each for each in definitions if each.id == check_id)
        if definition.interval:
            return False  # clients cannot update a cluster-run check
        is_heartbeat = heartbeat_check(instance, definitions) == check_id
        if definition.ttl_s and not is_heartbeat:
            await self._keys.report(node, check_id, definition.ttl_s, registered=True)
        await self._registry.amend(
            found.name,
            lambda each, now_ms: after_check_update(each, check_id, status, output, now_ms),
            is_heartbeat=is_heartbeat,
        )
        return True

    async def update_node_check(self, node: str, check_id: str, status: str, output: str) -> None:
        """Applies an update of a node-level check."""
        now_ms = self._member.wall_ms()
        await self._change_node(
            node,
            lambda before: before and before.after_check_update(check_id, status, output, now_ms),
        )


def _defines(instance: Instance, check_id: str) -> bool:
    return any(each.id == check_id for each in definitions_of(instance))
