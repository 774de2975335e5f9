"""Test cluster with a registry on each member, and helpers that act as a front end."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from kvstore.model.checks.target_policy import Network
from kvstore.model.instances import Instance, Reason, Status, encode
from kvstore.model.names import InstanceName, ServiceName, instance_key
from kvstore.model.registration import after_register
from kvstore.registry.catalog import Delta
from kvstore.registry.lifecycle import deregistered
from kvstore.registry.registry import Registry
from kvstore.store.member.callbacks import awaited
from kvstore.store.member.leases.calls import Renewal
from kvstore.store.member.member import Member
from kvstore.store.statemachine import ANY_REVISION, BatchAction, BatchFailure, BatchItem
from tests.support.internals import runtime_of
from tests.unit.store.member.nodes import Nodes, running

__all__ = ("PAYMENT", "Observer", "RegistryCluster", "registry_cluster")

PAYMENT = ServiceName("default", "payment")


class Observer:
    """Records catalog deltas with their event loop times."""

    def __init__(self, registry: Registry, service: ServiceName | None = PAYMENT) -> None:
        self.deltas: list[tuple[float, Delta]] = []
        self.wakes = 0
        self.gaps = 0
        self.indexer = registry.catalog.follow(
            "test", self._on_change, service=service, events_only=True, on_gap=self._on_gap
        )
        self.indexer.start()

    def _on_gap(self) -> None:
        self.gaps += 1

    def _on_change(self, deltas: Sequence[Delta]) -> None:
        self.wakes += 1
        now = asyncio.get_running_loop().time()
        self.deltas += [(now, delta) for delta in deltas]

    def events(self, id_: str | None = None) -> list[str]:
        return [d.event for _, d in self.deltas if id_ in (None, d.name.id)]

    def when(self, event: str, id_: str) -> float:
        """Returns the time of the last such event, or 0 if there was none."""
        times = [at for at, d in self.deltas if d.event == event and d.name.id == id_]
        return times[-1] if times else 0.0


class RegistryCluster:
    """Nodes and their registries, by name."""

    def __init__(self, nodes: Nodes, check_networks: Sequence[Network] | None = None) -> None:
        """`check_networks` are the networks that agentless checks may reach; None disables them."""
        self.nodes = nodes
        self._check_networks = check_networks
        self.registries: dict[str, Registry] = {}

    async def add(self, name: str) -> Registry:
        registry = Registry(self.nodes.by_name[name], self._check_networks)
        registry.start()
        self.registries[name] = registry
        await registry.catalog.wait_ready()
        return registry

    async def leader(self) -> Registry:
        node = await self.nodes.leader()
        return next(each for each in self.registries.values() if each.member is node)

    async def follower(self) -> Registry:
        node = await self.nodes.leader()
        return next(each for each in self.registries.values() if each.member is not node)


@asynccontextmanager
async def registry_cluster(
    directory: Path,
    *names: str,
    check_networks: Sequence[Network] | None = None,
    **settings: Any,
) -> AsyncIterator[RegistryCluster]:
    async with running(directory, *names, **settings) as nodes:
        cluster = RegistryCluster(nodes, check_networks)
        try:
            for name in names:
                await cluster.add(name)
            yield cluster
        finally:
            for registry in cluster.registries.values():
                await registry.stop()


def payment(number: int, *, ttl_s: int = 1, grace_s: int = 1, **fields: Any) -> Instance:
    more = {"service": PAYMENT.service, "reported": Status.UP, **fields}
    return Instance(
        namespace=PAYMENT.namespace,
        id=f"{more['service']}-{number}",
        address=f"10.0.0.{number % 250 + 1}",
        ports={"http": 8080},
        ttl_s=ttl_s,
        grace_s=grace_s,
        **more,
    )


async def register(node: Member, *requested: Instance) -> list[int]:
    """Registers new instances and returns their leases."""
    items, leases = [], []
    for instance in requested:
        lease = node.leases.new_id()
        leased = instance.changed(Reason("registered"), 0, lease=lease)
        new = after_register(leased, None, node.wall_ms())
        items.append(
            BatchItem(
                instance_key(new.name),
                0,
                BatchAction.PUT_NEW_LEASE,
                encode(new),
                lease,
                new.ttl_s + new.grace_s,
                new.reason.line,
            )
        )
        leases.append(lease)
    response = await node.kv.write_batch_async(items)
    assert all(outcome.failure is BatchFailure.NONE for outcome in response.outcomes)
    return leases


async def deregister(node: Member, name: InstanceName, text: str = "") -> None:
    item = BatchItem(
        instance_key(name), ANY_REVISION, BatchAction.DELETE, reason=deregistered(text).line
    )
    response = await node.kv.write_batch_async([item])
    assert response.outcomes[0].failure is BatchFailure.NONE


async def beat(node: Member, leases: Sequence[int]) -> list[int]:
    """Sends one heartbeat for all leases and returns their TTLs."""
    return await awaited(lambda done: node.leases.renew(Renewal(leases, False), done))


@asynccontextmanager
async def beating(node: Member, leases: Sequence[int], every_s: float = 0.2) -> AsyncIterator[None]:
    """Sends heartbeats in the background."""

    async def go_on() -> None:
        while True:
            await beat(node, leases)
            await asyncio.sleep(every_s)

    task = asyncio.create_task(go_on())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


@asynccontextmanager
async def lagging(registry: Registry) -> AsyncIterator[None]:
    """Stops a member from applying entries, until a moment after the block."""
    await registry.catalog.catch_up()
    applier = runtime_of(registry.member).core.applier
    applier.pause()
    yield
    asyncio.get_running_loop().call_later(0.2, applier.replace, applier.machine)
