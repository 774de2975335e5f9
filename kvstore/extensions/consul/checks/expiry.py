"""Marks expired TTL checks as critical and deregisters services that stay critical.

    a TTL check's lease expires        ─► the check becomes critical
    critical for longer than allowed   ─► deregistration (DeregisterCriticalServiceAfter)

Every member does this, the leader first. The writes are idempotent, so a second member finds
nothing left to do. After a conflict, a write is retried only if the check still has no lease,
because the conflict may be the client's next update.

A round starts by catching up, and each write is conditional on the revision that it was decided on.
A wrong or jumping clock must not deregister a live service, so the time for which a check has been
critical is measured with `Ages`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from functools import partial

from kvstore.api.context import ExtensionContext
from kvstore.base.tasks import wait_event
from kvstore.errors import EtcdError
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.catalog.nodes import AGENT_FAILED, ALIVE, ConsulNode
from kvstore.extensions.consul.catalog.registration import Registrar
from kvstore.extensions.consul.catalog.view import ConsulView
from kvstore.extensions.consul.checks.definitions import CheckDefinition
from kvstore.extensions.consul.checks.states import (
    EXPIRED,
    after_check_update,
    critical_since_ms,
    definitions_of,
    leased_checks,
)
from kvstore.extensions.consul.model.instance_data import node_of
from kvstore.extensions.consul.sessions.checks import SessionChecks
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.model.instances import Instance
from kvstore.model.names import ValidationError
from kvstore.registry.authorization import PRINCIPAL
from kvstore.registry.catalog_entries import CatalogEntry
from kvstore.registry.lifecycle import CRITICAL_TOO_LONG
from kvstore.store.statemachine.auth.principal import MEMBER

_LOG = logging.getLogger(__name__)


async def run_without_api(context: ExtensionContext) -> None:
    """Expires checks, and invalidates the sessions that depend on them, until canceled."""
    view = ConsulView(context)
    reaper = CheckReaper(context, view, Registrar(context, view), has_api=False)
    sessions = SessionChecks(context, view)
    view.start()
    try:
        async with context.member.task_scope("consul") as supervisor:
            supervisor.start("nodes", view.keys.run)
            supervisor.start("checks", reaper.run)
            supervisor.start("sessions", sessions.run)
            await asyncio.Future()
    finally:
        view.stop()


class CheckReaper:
    """Background task that expires checks on one member."""

    def __init__(
        self,
        context: ExtensionContext,
        view: ConsulView,
        registrar: Registrar,
        has_api: bool = True,
    ) -> None:
        self._has_api = has_api
        """Only members with the API fail nodes. While they are all down, no local agent can send
        heartbeats, and every live host would lose its traffic and its locks."""
        self._member = context.member
        self._registry = context.registry
        self._view = view
        self._keys = view.keys
        self._registrar = registrar
        self._ages = context.member.ages()
        self._missing: set[tuple[str, str]] = set()
        """Checks that had no lease in the previous sweep. One miss is not enough, because this
        member may not yet have seen a new service's lease."""

    async def run(self) -> None:
        """Runs until canceled."""
        PRINCIPAL.set(MEMBER)
        await self._view.settle()
        while True:
            await wait_event(self._keys.expired_event, limits.SWEEP_S)
            self._keys.expired_event.clear()
            if not self._member.is_leader:
                await asyncio.sleep(limits.FOLLOWER_EXPIRY_DELAY_S)
            try:
                await self._registrar.catch_up()
                await self._handle_expired()
                async with self._ages.sweeping():
                    await self._sweep()
                await self._sync_with_nodes()
            except (EtcdError, ValidationError) as error:
                _LOG.info("cannot expire Consul checks: %s; retrying", error)

    async def _handle_expired(self) -> None:
        """Marks the checks whose leases just expired as critical."""
        while self._keys.expired:
            node, check_id = next(iter(self._keys.expired))
            entry = self._view.find_by_check(node, check_id)
            if entry is not None:
                await self._fail(entry, self._expired_checks(entry.valid_instance))
            self._keys.expired.pop((node, check_id), None)

    async def _sweep(self) -> None:
        """Scans all checks with a TTL or a deregistration timeout, in case an expiry was missed."""
        for node in list(self._keys.nodes.values()):
            for check in node.checks:
                expire = partial(self._expire_node_check, check.definition.id)
                if (self._has_api or check.definition.id != ALIVE) and expire(node) is not node:
                    await self._registrar.change_node(node.name, expire)
            if await self._is_abandoned(node):
                await self._registrar.remove_abandoned(node)
        missing = set()
        async for name in time_sliced(list(self._view.timed)):
            entry = self._registry.entry(name)
            if entry is None or entry.instance is None:
                continue
            if self._is_overdue(entry.instance):
                await self._registry.deregister(name, CRITICAL_TOO_LONG, only_at=entry.revision)
                continue
            expired = self._expired_checks(entry.instance)
            node_name = node_of(entry.instance)
            missing |= {(node_name, check.id) for check in expired}
            await self._fail(
                entry, [each for each in expired if (node_name, each.id) in self._missing]
            )
        self._missing = missing

    async def _sync_with_nodes(self) -> None:
        """Applies node checks and node maintenance to services from definition files. Agents
        register these through the registry API, which knows nothing about nodes."""
        async for name in time_sliced(list(self._view.agent_managed)):
            entry = self._registry.entry(name)
            instance = entry.instance if entry is not None else None
            if instance is not None and self._view.differs_from_node(instance):
                await self._registrar.apply_node_state(instance, node_of(instance))

    def _expired_checks(self, instance: Instance) -> list[CheckDefinition]:
        """Returns the service's expired TTL checks, excluding its heartbeat check."""
        node = node_of(instance)
        return [each for each in leased_checks(instance) if not self._keys.lease_of(node, each.id)]

    async def _fail(self, entry: CatalogEntry, expired: Iterable[CheckDefinition]) -> None:
        for check in expired:
            expire = partial(self._expire_service_check, check)
            try:
                if expire(entry.valid_instance, 0) is not entry.instance:
                    await self._registry.update(entry.name, expire)
            except ValidationError as error:  # the instance is already at the size limit
                _LOG.warning(
                    "%s: cannot mark expired check %r as critical: %s", entry.name, check.id, error
                )

    def _expire_service_check(
        self, check: CheckDefinition, instance: Instance, now_ms: int
    ) -> Instance:
        """Returns the instance with the check marked as critical, if it is still expired."""
        if not self._keys.try_settle() or check not in self._expired_checks(instance):
            return instance
        return after_check_update(
            instance, check.id, "critical", EXPIRED, now_ms, is_heartbeat=False
        )

    def _expire_node_check(self, check_id: str, node: ConsulNode | None) -> ConsulNode | None:
        """Returns the node with the check marked as critical, if it has expired."""
        check = node.check(check_id) if node is not None else None
        if (
            node is None
            or check is None
            or check.status == "critical"
            or not check.definition.ttl_s
            or self._keys.lease_of(node.name, check_id)
        ):
            return node
        output = AGENT_FAILED if check_id == ALIVE else EXPIRED
        return node.after_check_update(check_id, "critical", output, self._member.wall_ms())

    async def _is_abandoned(self, node: ConsulNode) -> bool:
        """Returns whether a node's agent failed long ago. The members' wall clocks suffice, because
        an agent that returns registers everything again."""
        check = node.check(ALIVE)
        if check is None or not check.definition.ttl_s or check.status != "critical":
            return False
        due_ms = check.since_ms + limits.FAILED_AGENT_S * 1000
        return self._ages.age_s(node.name, check.since_ms) > limits.FAILED_AGENT_S or (
            due_ms < self._member.wall_ms() and due_ms < await self._member.earliest_wall_ms()
        )

    def _is_overdue(self, instance: Instance) -> bool:
        """Returns whether a check has been critical for longer than its deregistration timeout."""
        return any(
            self._ages.age_s((instance.name, check.id), since_ms) > check.after_s
            for check in definitions_of(instance)
            if check.after_s and (since_ms := critical_since_ms(instance, check)) is not None
        )
