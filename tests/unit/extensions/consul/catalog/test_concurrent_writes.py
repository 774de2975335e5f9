"""Concurrent Consul writes to one service or node must not undo each other."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from itertools import count, cycle
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.api.store import StoreApi
from kvstore.extensions.consul.catalog.node_keys import NodeKeys
from kvstore.extensions.consul.kv import store as kv_store
from kvstore.extensions.consul.limits import SWEEP_S
from kvstore.model.names import (
    CONSUL_CATALOG_PREFIX,
    ServiceName,
)
from kvstore.store.member.indexes.indexer import SLICE_CHANGES
from kvstore.store.member.indexes.key_change import KeyChange
from tests.support.event_loops import on_loop
from tests.support.fake_catalog import FollowedCatalog
from tests.unit.extensions.consul.api import ConsulClient, json_of, serving

HEARTBEAT = {"CheckID": "beat", "TTL": "1h", "Status": "passing"}
UP = {"Name": "up", "TTL": "1h", "Status": "passing"}


@asynccontextmanager
async def two_members(directory: Path) -> AsyncIterator[tuple[ConsulClient, ConsulClient]]:
    """Yields clients of the leader and of a follower. Only different members can conflict."""
    async with serving(directory, "a", "b", "c") as api:
        leader, follower = await api.opened.world.leader(), await api.opened.world.follower()
        yield api(leader.member.config.name), api(follower.member.config.name)


async def overtake(
    api: ConsulClient,
    slow: Callable[[], Awaitable[Any]],
    *fast: Any,
    held: bytes = b"/web/",
    catches_up: bool = False,
) -> None:
    """Holds the leader's first write of a `held` key that `slow` causes, until `api` has had the
    request `fast` acknowledged."""
    node = (await api.opened.world.leader()).member
    batch = node.kv.write_batch
    proposal: asyncio.Future[Callable[[], None]] = asyncio.Future()

    def hold(items: Any, *args: Any, **options: Any) -> None:
        if proposal.done() or held not in items[0].key:
            batch(items, *args, **options)
        else:
            proposal.set_result(lambda: batch(items, *args, **options))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node.kv, "write_batch", hold)
        task = asyncio.ensure_future(slow())
        propose = await proposal
        if catches_up:
            await api.get("catalog/nodes?consistent")
        await api.put(*fast)
        propose()
        await task


@pytest.mark.patches
@on_loop
async def test_a_registration_keeps_a_concurrent_check_update(tmp_path: Path) -> None:
    async with two_members(tmp_path) as (api, other):
        await api.register("web", Checks=[HEARTBEAT, {**UP, "CheckID": "up"}])
        extra = {"Name": "extra", "ServiceID": "web", "TTL": "1h"}
        writes = {
            "register": lambda: api.register("web", Tags=["new"]),
            "add a check": lambda: api.put("agent/check/register", extra),
            "remove a check": lambda: api.put("agent/check/deregister/extra"),
        }
        for case, write in writes.items():
            await api.put("agent/check/pass/up")
            await overtake(other, write, "agent/check/fail/up")
            assert (await api.statuses())["up"] == "critical", case
        assert (await api.get("agent/service/web"))["Tags"] == ["new"]
        assert list(await api.statuses()) == ["beat", "up"]


@pytest.mark.patches
@on_loop
async def test_services_get_the_last_state_of_their_node(tmp_path: Path) -> None:
    async with two_members(tmp_path) as (api, other):
        await api.register("web")
        path = "agent/maintenance?enable="
        await overtake(other, lambda: api.put(path + "true"), path + "false")
        catalog = (await api.opened.world.leader()).catalog
        (entry,) = catalog.entries(ServiceName("default", "web"))
        assert entry.valid_instance.routable


@pytest.mark.patches
@pytest.mark.parametrize(("service_id", "key"), [("web", b"/web/"), ("", b"/nodes/")])
@on_loop
async def test_an_expiry_does_not_undo_a_later_update(
    tmp_path: Path, service_id: str, key: bytes
) -> None:
    async with two_members(tmp_path) as (api, other):
        await api.register("web", Check=HEARTBEAT)
        await api.put("agent/check/register", {**UP, "ServiceID": service_id})
        registry = await api.opened.world.leader()
        (lease,) = filter(
            None,
            (each.lease for each in registry.catalog.table(CONSUL_CATALOG_PREFIX).by_key.values()),
        )
        await overtake(
            other,
            lambda: StoreApi(registry.member).revoke(lease, None),
            "agent/check/pass/up",
            held=key,
        )
        await asyncio.sleep(SWEEP_S)
        assert (await api.statuses())["up"] == "passing"


@pytest.mark.patches
@on_loop
async def test_an_unchanged_registration_outlasts_a_flapping_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The check changes whenever the registration waits for the renewal of a lease."""
    checks = [HEARTBEAT, {**UP, "CheckID": "up"}]
    verbs, report = cycle(("fail", "pass")), NodeKeys.report

    async def flap_and_report(*args: Any, **options: Any) -> bool:
        await other.put(f"agent/check/{next(verbs)}/beat")
        return await report(*args, **options)

    async with two_members(tmp_path) as (api, other):
        await api.register("web", Checks=checks)
        monkeypatch.setattr(NodeKeys, "report", flap_and_report)
        await api.register("web", Checks=checks)
        await api.get("catalog/nodes?consistent")
        assert await api.statuses() == {"beat": "critical", "up": "passing"}


@pytest.mark.patches
@on_loop
async def test_locking_conflicts_only_with_writes_that_affect_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    competing: list[str] = []
    write, values = kv_store.write_encoded, count()

    async def overtaken(*args: Any) -> int:
        """Lets the competing requests commit first: a plain write every time, others once."""
        with monkeypatch.context() as patch:
            patch.setattr(kv_store, "write_encoded", write)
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
        monkeypatch.setattr(kv_store, "write_encoded", overtaken)
        assert await state_after(f"acquire={one}", "") == (one, 1)
        assert await state_after(f"release={one}", "") == (None, 0)
        assert await state_after(f"acquire={one}", f"acquire={two}", f"release={two}") == (one, 2)


@pytest.mark.integration
@pytest.mark.parametrize("writers", [4, pytest.param(12, marks=pytest.mark.nightly)])
@pytest.mark.parametrize("members", ["a", "abc"])
@on_loop
async def test_simultaneous_writes_to_one_key_all_succeed(
    writers: int, tmp_path: Path, members: str
) -> None:
    async with serving(tmp_path, *members) as api:

        async def together(requests: list[tuple[str, Any]], method: str = "PUT") -> None:
            clients = map(api, cycle(members))
            responses = await asyncio.gather(
                *(next(clients).request(method, *each) for each in requests)
            )
            assert {(each.status, each.text) for each in responses if each.status != 200} == set()
            await api.get("catalog/nodes?consistent")

        ids = [f"{owner}-{number}" for owner in ("web", "") for number in range(writers)]
        await api.register("web")
        checks = [{**UP, "Name": each, "ServiceID": each.partition("-")[0]} for each in ids]
        await together([("agent/check/register", each) for each in checks])
        registrations = [("agent/service/register", {"Name": "web", "Port": n}) for n in range(6)]
        await together([*((f"agent/check/fail/{each}", None) for each in ids), *registrations])
        assert await api.statuses() == dict.fromkeys(ids, "critical")
        await together([(f"agent/check/deregister/{each}", None) for each in ids])
        assert await api.statuses() == {}
        assert len(await api.get("health/service/web?passing")) == 1

        node = {"Node": "n", "Address": "10.0.0.1"}
        external = [{**node, "Check": {"Name": each}} for each in ids]
        await together([("catalog/register", each) for each in external])
        operations = [{"Verb": "set", "Check": {"Node": "n", "Name": f"t{each}"}} for each in ids]
        await together([("txn", [{"Check": each}]) for each in operations])
        assert len(await api.get("health/node/n")) == 2 * len(ids)

        await api.put("kv/k", b"")
        swap = [{"KV": {"Verb": verb, "Key": "k"}} for verb in ("get", "set")]
        await together([("txn", swap), ("kv/k?flags=1", b"1"), ("kv/k", b"2")] * writers)
        await together(
            [("query", {"Name": f"q{n}", "Service": {"Service": "web"}}) for n in range(15)], "POST"
        )


@pytest.mark.patches
@pytest.mark.parametrize(("source", "target"), [("web", "db"), ("web", ""), ("", "db")])
@on_loop
async def test_a_check_moves_while_it_is_updated(tmp_path: Path, source: str, target: str) -> None:
    keys = {"web": b"/web/", "db": b"/db/", "": b"/nodes/"}
    async with two_members(tmp_path) as (api, other):
        for name in ("web", "db"):
            await api.register(name, Check={**HEARTBEAT, "CheckID": name})
        move = "agent/check/register", {**UP, "ServiceID": target}
        fail = ("agent/check/fail/up",)
        for slow, fast, held in ((fail, move, source), (move, fail, target)):
            await api.put("agent/check/register", {**UP, "ServiceID": source})
            await api.put("agent/check/pass/up")
            await overtake(other, partial(api.put, *slow), *fast, held=keys[held])
            checks = await api.get("health/state/any?consistent")
            found = [(each["ServiceID"], each["Status"]) for each in checks if each["Name"] == "up"]
            assert found == [(target, "critical")], slow


@pytest.mark.patches
@on_loop
async def test_a_service_is_deregistered_while_it_is_updated(tmp_path: Path) -> None:
    async with two_members(tmp_path) as (api, other):

        async def rejected(path: str) -> None:
            assert (await api.rejected(path))[0] == 404

        for path in ("agent/check/fail/beat", "agent/service/maintenance/web?enable=true"):
            await api.register("web", Check=HEARTBEAT)
            await overtake(other, partial(rejected, path), "agent/service/deregister/web")
        await api.register("web")
        maintain = partial(api.put, "agent/maintenance?enable=true")
        await overtake(other, maintain, "agent/service/deregister/web")
        assert await api.get("agent/services") == {}


@pytest.mark.integration
@pytest.mark.parametrize("members", ["a", "abc"])
@on_loop
async def test_a_check_that_two_services_claim_at_once_ends_up_on_one(
    tmp_path: Path, members: str
) -> None:
    async with serving(tmp_path, *members) as api:
        names, clients = ("web", "db"), map(api, cycle(members))
        for name in names:
            await api.register(name)
        added = [("agent/check/register", {**UP, "ServiceID": each}) for each in names]
        check = {**UP, "CheckID": "up"}
        registered = [("agent/service/register", {"Name": each, "Check": check}) for each in names]
        for requests in [added] * 3 + [registered] * 3:
            await asyncio.gather(*(next(clients).put(*each) for each in requests))
            checks = await api.get("health/state/any?consistent")
            assert [each["Status"] for each in checks if each["CheckID"] == "up"] == ["passing"]


@on_loop
async def test_sustained_writes_do_not_starve_a_refresh() -> None:
    catalog = FollowedCatalog()
    catalog.wait_in_sync = AsyncMock()
    catalog.follow_table = lambda name, _prefix, apply, **how: catalog.follow(name, apply, **how)
    keys, names = NodeKeys(Mock(registry=catalog), Mock()), count()
    keys._indexer.start()
    await keys.wait_ready()
    refresh = asyncio.ensure_future(keys.refresh())
    for iteration in range(5):
        catalog.publish(
            *(KeyChange(b"%d" % next(names), 1, None) for _ in range(2 * SLICE_CHANGES))
        )
        await asyncio.sleep(0)
        assert iteration or not keys.ready  # a single burst is still parsed in batches
    assert refresh.done()


async def services_of(api: ConsulClient) -> list[str]:
    return sorted(await api.get("catalog/services?consistent"))


@pytest.mark.patches
@pytest.mark.parametrize("exists", [False, True])
@on_loop
async def test_one_service_id_is_registered_under_two_names(tmp_path: Path, exists: bool) -> None:
    async with two_members(tmp_path) as (api, other):
        if exists:
            await api.register("old", ID="app")
        slow = partial(api.register, "web", ID="app", Check={**UP, "CheckID": "first"})
        fast = {"Name": "db", "ID": "app", "Check": {**UP, "CheckID": "second"}}
        await overtake(other, slow, "agent/service/register", fast)
        assert await services_of(api) == ["web"]
        assert await api.statuses() == {"first": "passing", "second": "passing"}


@pytest.mark.patches
@on_loop
async def test_a_transaction_and_a_registration_share_a_service_id(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, write = {"Node": "n", "Address": "10.0.0.1"}, kv_store.write_encoded

    async def overtaken(*args: Any) -> int:
        await other.put("catalog/register", {**node, "Service": {"ID": "app", "Service": "db"}})
        return await write(*args)

    async with two_members(tmp_path) as (api, other):
        await api.put("catalog/register", node)
        monkeypatch.setattr(kv_store, "write_encoded", overtaken)
        operation = {"Verb": "set", "Node": "n", "Service": {"ID": "app", "Service": "web"}}
        await api.put("txn", [{"Service": operation}])
        assert await services_of(api) == ["web"]


@pytest.mark.patches
@pytest.mark.parametrize(
    ("fast", "services"),
    [
        (("agent/service/register", {"Name": "web", "ID": "app"}), ["web"]),
        (("agent/service/deregister/app",), []),
    ],
)
@on_loop
async def test_a_request_overtakes_the_second_half_of_a_rename(
    tmp_path: Path, fast: tuple[Any, ...], services: list[str]
) -> None:
    async with two_members(tmp_path) as (api, other):
        await api.register("web", ID="app")
        await overtake(other, partial(api.register, "db", ID="app"), *fast, catches_up=True)
        assert await services_of(api) == services


@pytest.mark.patches
@pytest.mark.parametrize("held", [b"/db/", b"/web/"])
@on_loop
async def test_a_rename_keeps_a_concurrent_check_update(tmp_path: Path, held: bytes) -> None:
    async with two_members(tmp_path) as (api, other):
        await api.register("web", ID="app", Check={**UP, "CheckID": "up"})
        rename = partial(api.register, "db", ID="app")
        await overtake(other, rename, "agent/check/fail/up", held=held)
        assert await services_of(api) == ["db"]
        assert await api.statuses() == {"up": "critical"}


@pytest.mark.patches
@pytest.mark.parametrize("step", [1, 2, 3])
@pytest.mark.parametrize(("source", "target"), [("web", "db"), ("web", ""), ("", "db")])
@on_loop
async def test_a_moving_check_keeps_the_last_of_two_opposite_updates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str, target: str, step: int
) -> None:
    """The check fails before the move's first write, and passes before a later one."""
    async with two_members(tmp_path) as (api, other):
        for name in ("web", "db"):
            await api.register(name, Check={**HEARTBEAT, "CheckID": name})
        await api.put("agent/check/register", {**UP, "ServiceID": source})
        kv = (await api.opened.world.leader()).member.kv
        write, writes, updates = kv.write_batch, count(), {0: "fail", step: "pass"}

        async def update_and_write(verb: str, propose: Callable[[], None]) -> None:
            await other.put(f"agent/check/{verb}/up")
            propose()

        def overtaken(*args: Any, **options: Any) -> None:
            if verb := updates.pop(next(writes), ""):
                tasks.create_task(update_and_write(verb, partial(write, *args, **options)))
            else:
                write(*args, **options)

        async with asyncio.TaskGroup() as tasks:
            monkeypatch.setattr(kv, "write_batch", overtaken)
            await api.put("agent/check/register", {**UP, "ServiceID": target})
        for verb in updates.values():  # the move has needed fewer writes
            await other.put(f"agent/check/{verb}/up")
        checks = await api.get("health/state/any?consistent")
        found = [(each["ServiceID"], each["Status"]) for each in checks if each["Name"] == "up"]
        assert found == [(target, "passing")]
