"""Registers services and nodes of Consul's clients in the registry, and changes them there.

A service is found by its node and its id. If it is not known here, it may have been registered at
another member a moment ago. So this member catches up before it says no.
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
    """Changes the registry for the clients of one member."""

    def __init__(self, surroundings: Surroundings, view: View) -> None:
        self._member = surroundings.node
        self._registry = surroundings.registry
        self._view = view
        self._keys: NodeKeys = view.keys
        self._locks: WeakValueDictionary[tuple[str, str], asyncio.Lock] = WeakValueDictionary()

    def _lock(self, node: str, service_id: str = "") -> asyncio.Lock:
        """Returns the lock of a service. Whoever changes a part of a service reads the service
        first, and others have to wait meanwhile."""
        lock = self._locks.get((node, service_id))
        if lock is None:
            lock = self._locks[node, service_id] = asyncio.Lock()
        return lock

    # ---- finding ---------------------------------------------------------------------------

    async def find(self, node: str, service_id: str) -> Entry | None:
        """Returns a service of a node."""
        return await self._sought(node, lambda: self._view.find(node, service_id))

    async def _sought(self, node: str, find: Callable[[], T | None]) -> T | None:
        """Looks for something on a node. If it is not there, this member catches up and looks
        again."""
        await self._view.settle()
        found = find()
        if found is None:
            await self._registry.catalog.catch_up()
            await self._keys.refresh(node)
            await self._view.settle()
            found = find()
        return found

    async def _with_check(self, node: str, check_id: str) -> Node | Entry | None:
        """Returns what a check is about: the node itself, or one of its services."""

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
        """Registers a service on a node, or changes one. Raises Invalid, Refusal, EtcdError."""
        wanted = instance_of(service, node, address)
        service_id = str(kept(wanted)["id"])
        async with self._lock(node, service_id):
            entry = await self.find(node, service_id)
            before = entry.instance if entry is not None else None
            if before is not None and before.service != wanted.service:
                # A service that came by another door may have the same id, and be another program.
                before = before if "node" in kept(before) else None
            now_ms = self._member.wall_ms()
            new = equipped(wanted, asked, before, now_ms, replace=replace_checks)
            await self._put(new, before)
            if before is not None and before.name != new.name:
                # It was renamed, or somebody else has put it there.
                await self._registry.deregister(before.name, f"is {new.name} now")
            described = self._keys.nodes.get(node)
            if described is not None:
                await self._follow(new, described)

    async def _put(self, new: Instance, before: Instance | None) -> None:
        """Stores an instance. The time of its TTL checks begins now."""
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
        """Ends the leases of TTL checks that no longer exist."""
        if before is None:
            return
        for each in definitions_of(before):
            if each.ttl_s and each.id not in (left or {}):
                await self._keys.end(node_of(before), each.id)

    async def deregister(self, node: str, service_id: str) -> bool:
        """Removes a service. Returns False if there is none."""
        async with self._lock(node, service_id):
            entry = await self.find(node, service_id)
            if entry is None:
                return False
            gone = (await self._registry.deregister(entry.name)).last is not None
            await self._end_checks(entry.instance)
            return gone

    async def maintain(self, node: str, service_id: str, reason: str | None) -> bool:
        """Takes a service out for a reason, or puts it back if the reason is None. Returns False if
        there is none."""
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
        """Writes a node into the catalog, or changes its facts. Its checks stay.

        Raises Invalid for an address that its services cannot have.
        """

        before = self._keys.nodes.get(node.name)
        moved: list[Entry] = []
        if before is not None and before.address != node.address:
            # Services without an address of their own have the address of their node.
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
        """Removes a node, and everything on it."""
        await self._view.settle()
        for entry in self._view.on_node(node):
            if node_of(entry.known) == node:
                await self._registry.deregister(entry.name, "its node was removed")
                await self._end_checks(entry.instance)
        described = self._keys.nodes.get(node)
        for each in described.checks if described is not None else ():
            await self._keys.end(node, each.definition.id)
        await self._keys.change(node, lambda _before: None)

    async def maintain_node(self, node: str, reason: str | None) -> None:
        """Takes a node with all its services out for a reason, or puts it back if the reason is
        None."""

        def change(before: Node | None) -> Node | None:
            if (before.maintenance if before is not None else None) == reason:
                return before
            after = replace(before or Node(node, node), maintenance=reason)
            return after if after.says_something else None

        await self._change_node(node, change)

    async def _change_node(self, name: str, change: ChangeNode) -> None:
        """Changes what is kept of a node, and then its services."""
        after = await self._keys.change(name, change) or Node(name, name)
        await self._view.settle()
        for entry in self._view.on_node(name):
            await self._follow(entry.known, after)

    async def _follow(self, instance: Instance, node: Node) -> None:
        """Applies the state of its node to a service."""
        status, text = node.worst()

        def change(each: Instance, now_ms: int) -> Instance:
            each = maintained(each, node.maintenance, now_ms, of_node=True)
            return after_node(each, status, text, now_ms)

        await self._registry.amend(instance.name, change)

    # ---- checks ----------------------------------------------------------------------------

    async def add_check(self, node: str, service_id: str, asked: Asked) -> bool:
        """Adds a check to a service, or to the node (""). Returns False if there is no such
        service."""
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
        """Removes a check of a node, or of one of its services. Returns False if there is none."""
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
        """Applies somebody's report of a check. Returns False if there is no check that clients can
        report."""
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
            return False  # the cluster runs this check, and knows better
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
        """Applies the report of a check of the node itself."""
        now_ms = self._member.wall_ms()
        await self._change_node(
            node, lambda before: before and before.after_word(check_id, status, output, now_ms)
        )


def _defines(instance: Instance, check_id: str) -> bool:
    return any(each.id == check_id for each in definitions_of(instance))
