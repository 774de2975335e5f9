"""The log entries and read rounds that registrations need, alone and concurrently."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from kvstore.extensions.consul.catalog.registration import Registrar
from kvstore.model.limits import CHECK_OUTPUT_BYTES_MAX
from kvstore.model.names import node_key
from kvstore.registry.registry import Registry
from kvstore.store.statemachine import ANY_REVISION, BatchAction, BatchItem
from tests.support.event_loops import on_loop
from tests.unit.extensions.consul.api import serving
from tests.unit.store.member.nodes import open_gap


def body(node: str, id_: str = "web", output: str = "", **fields: Any) -> dict[str, Any]:
    check = {"Name": f"up:{id_}", "ServiceID": id_, "Status": "passing", "Output": output}
    service = {"ID": id_, "Service": "web"}
    return {"Node": node, "Address": "10.0.0.1", "Service": service, "Check": check, **fields}


def count_read_rounds(registry: Registry, monkeypatch: pytest.MonkeyPatch) -> list[None]:
    rounds: list[None] = []
    linearize = registry.member.linearize

    async def counted() -> None:
        # Background tasks of a new leader also read.
        task = str(asyncio.current_task())
        if "RequestHandler" in task or "HttpConnection" in task:
            rounds.append(None)
        await linearize()

    monkeypatch.setattr(registry.member, "linearize", counted)
    return rounds


@on_loop
async def test_writes_and_reads_per_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path) as api:
        registry = await api.opened.world.leader()
        # A leader needs a read round while its own startup entries are committed but not applied.
        await asyncio.sleep(5)
        rounds = count_read_rounds(registry, monkeypatch)

        async def cost(request: dict[str, Any]) -> tuple[int, int]:
            revision = registry.member.revision
            rounds.clear()
            await api.put("catalog/register", request)
            return registry.member.revision - revision, len(rounds)

        assert await cost(body("n")) == (2, 0)
        assert await cost(body("n")) == (0, 1)
        assert await cost(body("n", NodeMeta={}, TaggedAddresses={})) == (0, 1)
        assert await cost(body("n", "second")) == (1, 0)
        assert await cost(body("n", output="changed")) == (1, 1)

        await api.put("catalog/register", body("n", "long", "x" * (CHECK_OUTPUT_BYTES_MAX + 1)))
        outputs = {each["ServiceID"]: each["Output"] for each in await api.get("health/node/n")}
        assert outputs == {"web": "changed", "second": "", "long": "x" * CHECK_OUTPUT_BYTES_MAX}


@pytest.mark.integration
@on_loop
async def test_concurrent_registrations_share_entries(tmp_path: Path) -> None:
    async with serving(tmp_path, "a", "b", "c") as api:
        registry = await api.opened.world.leader()
        revision = registry.member.revision
        await asyncio.gather(*(api.put("catalog/register", body(f"n{i}")) for i in range(30)))
        assert registry.member.revision - revision < 20

        # All three members create the same node at once.
        await asyncio.gather(
            *(api("abc"[i % 3]).put("catalog/register", body("one", f"w{i}")) for i in range(12))
        )
        for member in "abc":
            assert len(await api(member).get("catalog/nodes?consistent")) == 31
            assert len((await api(member).get("catalog/node/one?consistent"))["Services"]) == 12


@pytest.mark.patches
@on_loop
async def test_a_deposed_leader_does_not_register_from_its_stale_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path, "a", "b", "c") as api:
        world = api.opened.world
        await api.put("catalog/register", body("n", "other"))
        old = await world.leader()
        (name,) = (name for name, each in world.registries.items() if each is old)
        await old.catalog.catch_up()

        # The old leader prepares the registration, and proposes it only after it was deposed.
        prepared, released = asyncio.Event(), asyncio.Event()
        put = Registrar._put

        async def delayed(*args: Any, **options: Any) -> Any:
            if not prepared.is_set():
                prepared.set()
                await released.wait()
            return await put(*args, **options)

        monkeypatch.setattr(Registrar, "_put", delayed)
        late = asyncio.ensure_future(api(name).put("catalog/register", body("n")))
        await prepared.wait()
        heir = await world.follower()
        await old.member.cluster.move_leader(heir.member.member_id, 10)
        other = next(each for each in "abc" if each != name)
        renamed = {"Service": {"ID": "web", "Service": "former"}, "Check": None}
        await api(other).put("catalog/register", body("n", **renamed, NodeMeta={"former": "yes"}))
        released.set()
        await late
        assert list(await api.get("catalog/services?consistent")) == ["web"]
        assert not (await api.get("catalog/node/n"))["Node"]["Meta"]


@on_loop
async def test_node_records_after_a_catalog_reload(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        for name in ("gone", "kept"):
            await api.put("catalog/register", {"Node": name, "Address": "10.0.0.1", "ID": name})
        registry = await api.opened.world.leader()
        open_gap(registry.member)  # changes are buffered until it completes
        await registry.member.kv.write_batch_async(
            [
                BatchItem(node_key("gone"), ANY_REVISION, BatchAction.DELETE),
                BatchItem(node_key("new"), ANY_REVISION, BatchAction.PUT_KEEP, b'{"id":"kept"}'),
            ]
        )
        assert [each["Node"] for each in await api.get("catalog/nodes?consistent")] == [
            "kept",
            "new",
        ]
        await api.put("catalog/register", {"Node": "heir", "Address": "10.0.0.1", "ID": "kept"})
        assert [each["Node"] for each in await api.get("catalog/nodes")] == ["heir"]
