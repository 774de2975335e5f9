"""Concurrent Consul writes to one service or node must not undo each other."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from kvstore.frontends.consul.limits import SWEEP_S
from kvstore.frontends.consul.storage import Leases
from kvstore.model.names import ServiceName
from tests.unit.frontends.consul.api import ConsulClient, serving
from tests.unit.store.node.on_loop import on_leaping_loop

HEARTBEAT = {"CheckID": "beat", "TTL": "1h", "Status": "passing"}
UP = {"Name": "up", "TTL": "1h", "Status": "passing"}


async def overtake(
    api: ConsulClient, slow: Callable[[], Awaitable[Any]], fast: str, held: bytes = b"/web/"
) -> None:
    """Holds the first write of a `held` key that `slow` causes, until a request to the path `fast`
    has been acknowledged."""
    node = (await api.opened.world.leader()).node
    batch = node.batch
    proposal: asyncio.Future[Callable[[], None]] = asyncio.Future()

    def hold(items: Any, *args: Any, **options: Any) -> None:
        if proposal.done() or held not in items[0].key:
            batch(items, *args, **options)
        else:
            proposal.set_result(lambda: batch(items, *args, **options))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node, "batch", hold)
        task = asyncio.ensure_future(slow())
        propose = await proposal
        await api.put(fast)
        propose()
        await task


@pytest.mark.patches
@on_leaping_loop
async def test_a_registration_keeps_a_concurrent_check_update(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await api.register("web", Checks=[HEARTBEAT, {**UP, "CheckID": "up"}])
        extra = {"Name": "extra", "ServiceID": "web", "TTL": "1h"}
        writes = {
            "register": lambda: api.register("web", Tags=["new"]),
            "add a check": lambda: api.put("agent/check/register", extra),
            "remove a check": lambda: api.put("agent/check/deregister/extra"),
        }
        for case, write in writes.items():
            await api.put("agent/check/pass/up")
            await overtake(api, write, "agent/check/fail/up")
            assert (await api.statuses())["up"] == "critical", case
        assert (await api.get("agent/service/web"))["Tags"] == ["new"]
        assert list(await api.statuses()) == ["beat", "up"]


@pytest.mark.patches
@on_leaping_loop
async def test_services_get_the_last_state_of_their_node(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await api.register("web")
        path = "agent/maintenance?enable="
        await overtake(api, lambda: api.put(path + "true"), path + "false")
        catalog = (await api.opened.world.leader()).catalog
        (entry,) = catalog.entries(ServiceName("default", "web"))
        assert entry.valid_instance.routable


@pytest.mark.patches
@pytest.mark.parametrize(("service_id", "key"), [("web", b"/web/"), ("", b"/nodes/")])
@on_leaping_loop
async def test_an_expiry_does_not_undo_a_later_update(
    tmp_path: Path, service_id: str, key: bytes
) -> None:
    async with serving(tmp_path) as api:
        await api.register("web", Check=HEARTBEAT)
        await api.put("agent/check/register", {**UP, "ServiceID": service_id})
        registry = await api.opened.world.leader()
        (lease,) = filter(None, (each.lease for each in registry.catalog.consul_keys.values()))
        await overtake(api, lambda: Leases(registry.node).revoke(lease), "agent/check/pass/up", key)
        await asyncio.sleep(SWEEP_S)
        assert (await api.statuses())["up"] == "passing"
