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

from kvstore.doors.consul.check_definitions import Asked, Definition
from kvstore.doors.consul.check_states import (
    after_node,
    after_word,
    definitions_of,
    equipped,
    heartbeat_check,
    maintained,
    with_check,
    without_check,
)
from kvstore.doors.consul.node_keys import Change as ChangeNode
from kvstore.doors.consul.node_keys import NodeKeys
from kvstore.doors.consul.nodes import Node
from kvstore.doors.consul.view import View
from kvstore.doors.http.surroundings import Surroundings
from kvstore.errors import EtcdError
from kvstore.model.consul import instance_of, kept, node_of, service_id_of
from kvstore.model.instances import Instance, check
from kvstore.model.limits import CHECK_OUTPUT_BYTES_MAX
from kvstore.model.names import Invalid
from kvstore.registry.catalog import Entry

__all__ = ("Registrar",)

T = TypeVar("T")


class Registrar:
    """Performs registry writes for one member's Consul clients."""

    def __init__(self, surroundings: Surroundings, view: View) -> None:
        self._member = surroundings.node
        self._registry = surroundings.registry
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

    async def find(self, node: str, service_id: str) -> Entry | None:
        """Returns a service by node and ID, or None."""
        return await self._sought(node, lambda: self._view.find(node, service_id))

    async def _sought(self, node: str, find: Callable[[], T | None]) -> T | None:
        """Runs a lookup. On a miss, catches up with the cluster and retries once."""
        await self._view.settle()
        found = find()
        if found is None:
            await self._registry.catalog.catch_up()
            await self._keys.refresh(node)
            await self._view.settle()
            found = find()
        return found

    async def _with_check(self, node: str, check_id: str) -> Node | Entry | None:
        """Returns the node or service that owns a check, or None."""

        def find() -> Node | Entry | None:
            described = self._keys.nodes.get(node)
            if described is not None and described.check(check_id) is not None:
                return described
            entry = self._view.find_by_check(node, check_id)
            return entry if entry is not None and _defines(entry.known, check_id) else None

        return await self._sought(node, find)

    # ---- services --------------------------------------------------------------------------

    async def register(
        self,
        service: Mapping[str, Any],
        node: str,
        address: str,
        asked: Sequence[Asked],
        *,
        replace_checks: bool = False,
    ) -> None:
        """Registers or updates a service on a node. Raises `Invalid`, `Refusal` or `EtcdError`."""
        wanted = instance_of(service, node, address)
        service_id = str(kept(wanted)["id"])
        async with self._lock(node, service_id):
            entry = await self.find(node, service_id)
            before = entry.instance if entry is not None else None
            if before is not None and before.service != wanted.service:
                # A service with the same ID from another API may be a different application.
                before = before if "node" in kept(before) else None
            now_ms = self._member.wall_ms()
            new = equipped(wanted, asked, before, now_ms, replace=replace_checks)
            await self._put(new, before)
            if before is not None and before.name != new.name:
                # The service was renamed, or was originally registered through another API.
                await self._registry.deregister(before.name, f"replaced by {new.name}")
            described = self._keys.nodes.get(node)
            if described is not None:
                await self._follow(new, described)

    async def _put(self, new: Instance, before: Instance | None) -> None:
        """Stores an instance and restarts the TTLs of its checks."""
        node = node_of(new)
        definitions = definitions_of(new)
        heartbeat = heartbeat_check(new, definitions)
        own = {each.id: each for each in definitions if each.ttl_s and each.id != heartbeat}
        had = {each.id for each in definitions_of(before)} if before is not None else set()
        try:
            for each in own.values():
                await self._keys.report(node, each.id, each.ttl_s)
            await self._registry.register(new, lasting=not new.ttl_s, portless=True)
        except (EtcdError, Invalid):
            for id_ in own.keys() - had:
                await self._keys.end(node, id_)
            raise
        await self._end_checks(before, own)

    async def _end_checks(
        self, before: Instance | None, left: Mapping[str, Definition] | None = None
    ) -> None:
        """Revokes the leases of removed TTL checks."""
        if before is None:
            return
        for each in definitions_of(before):
            if each.ttl_s and each.id not in (left or {}):
                await self._keys.end(node_of(before), each.id)

    async def deregister(self, node: str, service_id: str) -> bool:
        """Deregisters a service. Returns False if it does not exist."""
        async with self._lock(node, service_id):
            entry = await self.find(node, service_id)
            if entry is None:
                return False
            gone = (await self._registry.deregister(entry.name)).last is not None
            await self._end_checks(entry.instance)
            return gone

    async def maintain(self, node: str, service_id: str, reason: str | None) -> bool:
        """Enables maintenance mode for a service, or disables it if `reason` is None. Returns False
        if the service does not exist."""
        entry = await self.find(node, service_id)
        if entry is None:
            return False
        described = self._keys.nodes.get(node)
        whole = described.maintenance if described is not None else None

        def change(instance: Instance, now_ms: int) -> Instance:
            after = maintained(instance, reason, now_ms)
            if reason is None and whole is not None:
                after = maintained(after, whole, now_ms, of_node=True)
            return after

        await self._registry.amend(entry.name, change)
        return True

    # ---- nodes -----------------------------------------------------------------------------

    async def describe(self, node: Node) -> None:
        """Registers a node or updates its attributes, retaining its checks.

        Raises `Invalid` if the address is not valid for the node's services.
        """

        before = self._keys.nodes.get(node.name)
        moved: list[Entry] = []
        if before is not None and before.address != node.address:
            # Services without their own address inherit the node's.
            on_node = self._view.on_node(node.name)
            moved = [entry for entry in on_node if kept(entry.known).get("own") is False]
        for entry in moved:
            check(entry.known._replace(address=node.address))
        await self._keys.change(
            node.name, lambda before: node if before is None else before.described_as(node)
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

    async def forget(self, node: str) -> None:
        """Deregisters a node with all its services and checks."""
        await self._view.settle()
        for entry in self._view.on_node(node):
            if node_of(entry.known) == node:
                await self._registry.deregister(entry.name, "its node was deregistered")
                await self._end_checks(entry.instance)
        described = self._keys.nodes.get(node)
        for each in described.checks if described is not None else ():
            await self._keys.end(node, each.definition.id)
        await self._keys.change(node, lambda _before: None)

    async def maintain_node(self, node: str, reason: str | None) -> None:
        """Enables maintenance mode for a node and its services, or disables it if `reason` is
        None."""

        def change(before: Node | None) -> Node | None:
            if (before.maintenance if before is not None else None) == reason:
                return before
            after = replace(before or Node(node, node), maintenance=reason)
            return after if after.says_something else None

        await self._change_node(node, change)

    async def _change_node(self, name: str, change: ChangeNode) -> None:
        """Updates a node's record and then propagates the change to its services."""
        after = await self._keys.change(name, change) or Node(name, name)
        await self._view.settle()
        for entry in self._view.on_node(name):
            await self._follow(entry.known, after)

    async def _follow(self, instance: Instance, node: Node) -> None:
        """Applies the node's checks and maintenance mode to a service."""
        status, text = node.worst()

        def change(each: Instance, now_ms: int) -> Instance:
            each = maintained(each, node.maintenance, now_ms, of_node=True)
            return after_node(each, status, text, now_ms)

        await self._registry.amend(instance.name, change)

    # ---- checks ----------------------------------------------------------------------------

    async def add_check(self, node: str, service_id: str, asked: Asked) -> bool:
        """Adds a check to a service, or to the node if `service_id` is empty. Returns False if the
        service does not exist."""
        if not service_id:
            if asked.definition.ttl_s:
                await self._keys.report(node, asked.definition.id, asked.definition.ttl_s)
            now_ms = self._member.wall_ms()
            await self._change_node(
                node, lambda before: (before or Node(node, node)).with_check(asked, now_ms)
            )
            return True
        async with self._lock(node, service_id):
            entry = await self.find(node, service_id)
            if entry is None:
                return False
            new = with_check(entry.known, asked, self._member.wall_ms())
            await self._put(new, entry.known)
            return True

    async def remove_check(self, node: str, check_id: str) -> bool:
        """Removes a node or service check. Returns False if it does not exist."""
        found = await self._with_check(node, check_id)
        if found is None:
            return False
        if isinstance(found, Node):

            def change(before: Node | None) -> Node | None:
                after = before.without_check(check_id) if before is not None else None
                return after if after is not None and after.says_something else None

            await self._change_node(node, change)
            await self._keys.end(node, check_id)
            return True
        async with self._lock(node, service_id_of(found.known)):
            entry = self._view.find_by_check(node, check_id)
            if entry is not None and _defines(entry.known, check_id):
                await self._put(without_check(entry.known, check_id), entry.known)
        return True

    async def say(self, node: str, check_id: str, status: str, output: str) -> bool:
        """Applies a check update. Returns False if the check does not exist or is run by the
        cluster."""
        output = output.encode("utf-8", "replace")[:CHECK_OUTPUT_BYTES_MAX].decode(errors="ignore")
        found = await self._with_check(node, check_id)
        if found is None:
            return False
        if isinstance(found, Node):
            check = found.check(check_id)
            if check is not None and check.definition.ttl_s:
                await self._keys.report(node, check_id, check.definition.ttl_s, registered=True)
            if check is not None and check.status != status:
                await self.say_of_node(node, check_id, status, output)
            return True
        instance = found.known
        definitions = definitions_of(instance)
        known = next(each for each in definitions if each.id == check_id)
        if known.interval:
            return False  # clients cannot update a cluster-run check
        heard = heartbeat_check(instance, definitions) == check_id
        if known.ttl_s and not heard:
            await self._keys.report(node, check_id, known.ttl_s, registered=True)
        await self._registry.amend(
            found.name,
            lambda each, now_ms: after_word(each, check_id, status, output, now_ms),
            heard=heard,
        )
        return True

    async def say_of_node(self, node: str, check_id: str, status: str, output: str) -> None:
        """Applies an update of a node-level check."""
        now_ms = self._member.wall_ms()
        await self._change_node(
            node, lambda before: before and before.after_word(check_id, status, output, now_ms)
        )


def _defines(instance: Instance, check_id: str) -> bool:
    return any(each.id == check_id for each in definitions_of(instance))
