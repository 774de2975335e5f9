"""Concurrent Consul writes to one service or node must not undo each other."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count, cycle
from pathlib import Path
from typing import Any

import pytest

from kvstore.frontends.consul import kv_store
from kvstore.frontends.consul.limits import SWEEP_S
from kvstore.frontends.consul.node_keys import NodeKeys
from kvstore.frontends.consul.storage import Leases
from kvstore.model.names import ServiceName
from tests.unit.frontends.consul.api import ConsulClient, json_of, serving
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


@pytest.mark.patches
@on_leaping_loop
async def test_an_unchanged_registration_outlasts_a_flapping_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The check changes whenever the registration waits for the renewal of a lease."""
    checks = [HEARTBEAT, {**UP, "CheckID": "up"}]
    verbs, report = cycle(("fail", "pass")), NodeKeys.report

    async def flap_and_report(*args: Any, **options: Any) -> bool:
        await api.put(f"agent/check/{next(verbs)}/beat")
        return await report(*args, **options)

    async with serving(tmp_path) as api:
        await api.register("web", Checks=checks)
        monkeypatch.setattr(NodeKeys, "report", flap_and_report)
        await api.register("web", Checks=checks)
        assert await api.statuses() == {"beat": "critical", "up": "passing"}


@pytest.mark.patches
@on_leaping_loop
async def test_locking_conflicts_only_with_writes_that_affect_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    competing: list[str] = []
    write, values = kv_store.write, count()

    async def overtaken(*args: Any) -> int:
        """Lets the competing requests commit first: a plain write every time, others once."""
        with monkeypatch.context() as patch:
            patch.setattr(kv_store, "write", write)
            for query in competing:
                await api.put(f"kv/k?{query}", next(values))
        if "" not in competing:
            competing.clear()
        return await write(*args)

    async def state_after(query: str, *others: str) -> tuple[str | None, int]:
        competing[:] = others
        assert (await api.request("PUT", f"kv/k?{query}")).text == "true"
        (entry,) = await api.get("kv/k")
        return entry.get("Session"), entry["LockIndex"]

    async with serving(tmp_path) as api:
        created = [await api.request("PUT", "session/create", {"Checks": []}) for _ in range(2)]
        one, two = (json_of(each)["ID"] for each in created)
        monkeypatch.setattr(kv_store, "write", overtaken)
        assert await state_after(f"acquire={one}", "") == (one, 1)
        assert await state_after(f"release={one}", "") == (None, 0)
        assert await state_after(f"acquire={one}", f"acquire={two}", f"release={two}") == (one, 2)
