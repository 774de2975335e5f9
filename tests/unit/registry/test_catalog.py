"""Tests each member's in-memory catalog."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from unittest.mock import patch

import pytest

from kvstore.errors import EtcdError
from kvstore.extensions.mesh.quotas.names import GATEWAY_PREFIX, USAGE_PREFIX
from kvstore.model.instances import Status
from kvstore.model.names import (
    ADDRESSES_PREFIX,
    MESH_PREFIX,
    InstanceName,
    ServiceName,
    address_key,
    namespace_key,
    settings_key,
)
from kvstore.pb import rpc_pb2
from kvstore.registry import limits
from kvstore.registry.lookups import summarize
from kvstore.registry.registry import Registry
from kvstore.store.member.core import MemberCore
from kvstore.store.member.indexes.key_change import KeyChange
from kvstore.store.statemachine import ANY_REVISION, BatchAction, BatchItem, CommandKind
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.registry.cluster import (
    PAYMENT,
    Observer,
    deregister,
    payment,
    register,
    registry_cluster,
)
from tests.unit.store.member.nodes import forget_logs, grant, open_gap, put, slice_finely

ONE = b"/kvstore/services/default/payment/one"
VALUE = b'{"address":"10.0.0.1","port":80}'


@on_loop
async def test_change_is_in_catalog_before_write_returns(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        for registry in cluster.registries.values():
            revision = await put(registry.member, ONE, b'{"address":"h","port":%d}' % 80)
            entry = registry.catalog.entry(InstanceName(*PAYMENT, "one"))
            assert entry is not None
            assert registry.catalog.revision >= revision
            await deregister(registry.member, entry.name)
            assert registry.catalog.entry(entry.name) is None


@on_loop
async def test_stopped_indexers_leave_no_state(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = cluster.registries["a"]
        seen = Observer(registry)
        for number in range(3):
            Observer(registry, ServiceName("default", f"gone-{number}")).indexer.stop()
        first = Observer(registry)
        for _ in range(2):
            first.indexer.stop()
        await put(registry.member, ONE, VALUE)
        assert (seen.wakes, first.wakes) == (1, 0)
        assert list(registry.catalog._source._by_topic) == [PAYMENT]


@on_loop
async def test_only_real_changes_advance_revision_and_notify(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        catalog, node = registry.catalog, registry.member
        seen, all_seen = Observer(registry), Observer(registry, None)
        first = await put(node, ONE, VALUE)
        assert catalog.service_revision(PAYMENT) == first
        await put(node, ONE, VALUE)
        await put(node, b"/kvstore/services/default/other/x", VALUE)
        await put(node, b"elsewhere", VALUE)
        assert (seen.wakes, all_seen.wakes) == (1, 2)
        assert catalog.service_revision(PAYMENT) == first
        entry = catalog.entry(InstanceName(*PAYMENT, "one"))
        assert entry is not None
        assert entry.revision == first + 1
        changed = await put(node, ONE, VALUE.replace(b"80", b"81"))
        assert catalog.service_revision(PAYMENT) == changed
        assert seen.events() == ["registered", "updated"]
        assert seen.deltas[-1][1].reason.text == "written by a client"
        seen.indexer.stop()
        seen.indexer.stop()
        await put(node, ONE, VALUE)
        assert (seen.wakes, all_seen.wakes) == (2, 4)


@on_loop
async def test_service_revision_does_not_decrease_when_emptied(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        await put(registry.member, ONE, VALUE)
        await deregister(registry.member, InstanceName(*PAYMENT, "one"))
        removed = registry.member.revision
        assert registry.catalog.service_revision(PAYMENT) == removed
        assert PAYMENT not in registry.catalog.services
        await put(registry.member, b"x")
        back = await put(registry.member, ONE, VALUE)
        assert registry.catalog.service_revision(PAYMENT) == back


async def revisions(registry: Registry) -> dict[ServiceName, int]:
    """Returns each service's revision in the service list."""
    return {each.name: each.revision for each in await summarize(registry.catalog, "", "")}


@on_loop
async def test_listed_revisions_survive_restart(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        node = registry.member
        await register(node, payment(1, ttl_s=60))
        newest = node.revision
        other = b"/kvstore/services/default/other/x"
        await put(node, other, VALUE)
        again = await put(node, other, VALUE)
        await put(node, ONE, VALUE)
        await deregister(node, InstanceName(*PAYMENT, "one"))
        await put(node, b"elsewhere", b"1")
        data = {PAYMENT: newest, ServiceName("default", "other"): again}
        assert await revisions(registry) == data
        assert await revisions(await cluster.add("a")) == data


@on_loop
async def test_invalid_values_and_keys_are_reported(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        catalog = registry.catalog
        await put(registry.member, ONE, b"not JSON")
        entry = catalog.entry(InstanceName(*PAYMENT, "one"))
        assert entry is not None
        assert entry.instance is None
        assert "not JSON" in entry.problem
        service = catalog.service(PAYMENT)
        assert service is not None
        assert list(service.instances()) == []
        stray = b"/kvstore/services/Payment"
        await put(registry.member, stray, VALUE)
        assert list(catalog.invalid_keys) == [stray]
        await put(registry.member, settings_key(PAYMENT), b'{"guard":7}')
        assert settings_key(PAYMENT) in catalog.invalid_keys
        await put(registry.member, settings_key(PAYMENT), b'{"guard":{"percent":50}}')
        assert catalog.settings(PAYMENT).percent == 50
        await registry.member.kv.write_batch_async(
            [
                BatchItem(key, ANY_REVISION, BatchAction.DELETE)
                for key in (stray, settings_key(PAYMENT))
            ]
        )
        assert not catalog.invalid_keys
        assert catalog.settings(PAYMENT).percent == limits.SELF_PRESERVATION_PERCENT


@on_loop
async def test_sidecar_addresses(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        key = address_key(PAYMENT)
        await put(registry.member, key, b"127.83.12.1")
        assert registry.catalog.table(ADDRESSES_PREFIX).by_name == {PAYMENT: (key, b"127.83.12.1")}
        await registry.member.kv.write_batch_async(
            [BatchItem(key, ANY_REVISION, BatchAction.DELETE)]
        )
        assert not registry.catalog.table(ADDRESSES_PREFIX).by_name


@on_loop
async def test_table_indexes_see_only_their_keys(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        catalog, node = registry.catalog, registry.member
        plan, stray = GATEWAY_PREFIX + b"plans/gold", ADDRESSES_PREFIX + b"no-service"
        seen: list[object] = []

        def changed(changes: Sequence[KeyChange]) -> None:
            revisions = {each.key: each.revision for each in changes}
            seen.append((revisions, list(catalog.table(GATEWAY_PREFIX).by_key)))

        indexer = catalog.follow_table("test", GATEWAY_PREFIX, changed)
        indexer.start()
        for key in (USAGE_PREFIX + b"2026-01-01/alice", MESH_PREFIX + b"x", stray, plan):
            await put(node, key, b"{}")
        assert seen == [({plan: node.revision}, [plan])]
        assert list(catalog.invalid_keys) == [stray]
        assert not catalog.table(b"/kvstore/undeclared/").by_key

        seen.clear()
        version = catalog.table(GATEWAY_PREFIX).version
        open_gap(node)
        revision = await put(node, plan, b"{ }")
        await catalog.wait_in_sync()
        assert seen == [({plan: revision}, [plan])]
        assert catalog.table(GATEWAY_PREFIX).version != version

        indexer.stop()
        await node.kv.write_batch_async([BatchItem(plan, ANY_REVISION, BatchAction.DELETE)])
        assert len(seen) == 1
        assert not catalog.table(GATEWAY_PREFIX).by_key


@pytest.mark.patches
@on_loop
async def test_new_catalog_loads_existing_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        await register(registry.member, *(payment(n, ttl_s=60) for n in range(25)))
        await put(registry.member, namespace_key("team"), b"{}")
        await put(registry.member, GATEWAY_PREFIX + b"plans/gold", b"{}")
        for day in range(10):
            await put(registry.member, USAGE_PREFIX + b"2026-01-0%d/alice" % day, b"{}")
        slice_finely(monkeypatch, 4)
        late = await cluster.add("a")
        assert list(late.catalog.table(GATEWAY_PREFIX).by_key) == [GATEWAY_PREFIX + b"plans/gold"]
        assert late.catalog.instances == 25
        assert late.catalog.has_namespace("team")
        assert late.catalog.service_revision(PAYMENT) <= late.member.revision


@pytest.mark.patches
@on_loop
async def test_too_many_changes_trigger_reload_without_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        node, seen = registry.member, Observer(registry)
        await register(node, *(payment(n, ttl_s=60) for n in range(30)))
        slice_finely(monkeypatch)
        with patch("kvstore.store.statemachine.write_txn.CHANGES_MAX", 10):
            request = rpc_pb2.DeleteRangeRequest(
                key=b"/kvstore/services/default/payment/payment-1",
                range_end=b"/kvstore/services/default/payment/payment-3",
            )
            await node.write_async(CommandKind.DELETE_RANGE, request.SerializeToString())
            # The old content is served during the reload, and concurrent changes are not lost.
            assert registry.catalog.instances == 30
            await asyncio.gather(
                register(node, payment(100, ttl_s=60)),
                deregister(node, InstanceName(*PAYMENT, "payment-3")),
            )
            await until_async(lambda: seen.gaps)
        service = registry.catalog.service(PAYMENT)
        assert service is not None
        assert sorted(service.entries) == sorted(f"payment-{n}" for n in (0, 4, 5, 6, 7, 8, 9, 100))
        assert registry.catalog.instances == 8


@pytest.mark.integration
@on_loop
async def test_catalog_reflects_installed_snapshot(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b", "c") as made:
        behind = await made.follower()
        name = behind.member.config.name
        await behind.stop()
        await behind.member.stop()
        leader = await made.leader()
        await register(leader.member, *(payment(n, ttl_s=60) for n in range(5)))
        await forget_logs(leader.member)
        cluster = made.nodes.urls("a", "b", "c")
        await made.nodes.start(name, cluster)
        back = await made.add(name)
        await until_async(lambda: back.catalog.instances == 5)
        assert made.nodes.network.snapshots == 1
        assert back.member.machine.clock_ms == leader.member.machine.clock_ms
        assert await revisions(back) == await revisions(leader)


@on_loop
async def test_revision_does_not_decrease_during_reload(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        catalog, node = registry.catalog, registry.member
        for number in (1, 2):
            await register(node, payment(number, ttl_s=20))
            await put(node, b"other", b"%d" % number)
            before = catalog.revision
            assert before == node.revision
            open_gap(node)
            assert catalog.revision == before
            await catalog.wait_in_sync()
            assert catalog.revision == before
        # Two consecutive reloads do not lower the revision either.
        open_gap(node)
        assert catalog.revision == before


@on_loop
async def test_catalog_serves_reads_without_quorum(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        left = await cluster.leader()
        await register(left.member, payment(1, ttl_s=1, grace_s=1))
        for registry in list(cluster.registries.values()):
            if registry is not left:
                await registry.stop()
                await registry.member.stop()
        await until_async(lambda: not left.member.leader_id)
        await asyncio.sleep(2.5)
        entry = left.catalog.entry(InstanceName(*PAYMENT, "payment-1"))
        assert entry is not None
        assert entry.instance is not None
        assert entry.instance.status is Status.UP
        with pytest.raises(EtcdError):
            await grant(left.member, 5)


@on_loop
async def test_subscribers_receive_removal_reason(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        node, seen = registry.member, Observer(registry)
        leases = await register(node, *(payment(n, ttl_s=60) for n in range(3)))
        revoke = rpc_pb2.LeaseRevokeRequest(ID=leases[0])
        await node.write_async(CommandKind.LEASE_REVOKE, revoke.SerializeToString())
        delete = rpc_pb2.DeleteRangeRequest(key=b"/kvstore/services/default/payment/payment-1")
        await node.write_async(CommandKind.DELETE_RANGE, delete.SerializeToString())
        await deregister(node, InstanceName(*PAYMENT, "payment-2"), "SIGTERM")
        data = [(d.event, d.reason.text) for _, d in seen.deltas if d.after is None]
        assert data == [
            ("deregistered", "its lease was revoked"),
            ("deregistered", "deleted by a client"),
            ("deregistered", "SIGTERM"),
        ]
        assert registry.catalog.service(ServiceName("default", "payment")) is None


@pytest.mark.patches
@on_loop
async def test_new_member_is_not_ready_until_caught_up(
    tmp_path: Path,
) -> None:
    async with registry_cluster(tmp_path, "a", strict_reconfig_check=False) as made:
        first = made.nodes.by_name["a"]
        await register(first, payment(1, ttl_s=60))
        cluster = made.nodes.urls("a", "b")
        await first.cluster.add(list(cluster["b"]), True)
        # Drop all incoming messages, so the member has joined but has no data.
        with patch.object(MemberCore, "receive", lambda *_: None):
            joined = await made.nodes.start("b", cluster, initial_cluster_state="existing")
            registry = Registry(joined)
            made.registries["b"] = registry
            registry.start()
            await registry.catalog.wait_in_sync()
            assert not joined.cluster.joined
            assert not registry.catalog.ready
        await registry.catalog.wait_ready()
        assert joined.cluster.joined
        assert registry.catalog.instances == 1


@on_loop
async def test_service_list_rebuilds_only_what_was_written(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        catalog, node = registry.catalog, registry.member
        for name in (b"team/pay", b"default/paz", b"default/payment", b"default/pa"):
            await put(node, b"/kvstore/services/%b/one" % name, VALUE)
        before = await summarize(catalog, "", "pay")
        assert [each.name for each in before] == [PAYMENT, ServiceName("team", "pay")]
        rewritten = await put(node, ONE, VALUE)
        after = await summarize(catalog, "", "pay")
        assert after[0].revision == rewritten
        assert after[1] is before[1]
        assert catalog.knows_namespace("team")
        await deregister(node, InstanceName("team", "pay", "one"))
        assert not catalog.knows_namespace("team")
        assert catalog.service_names("", "pay") == [PAYMENT]


@on_loop
async def test_service_list_is_of_one_revision(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        catalog, node, many = registry.catalog, registry.member, limits.READING_SLICE_INSTANCES
        await register(node, *(payment(each, ttl_s=600) for each in range(many)))
        await put(node, b"/kvstore/services/default/x/one", VALUE)
        await put(node, b"/kvstore/services/default/y/one", VALUE)
        listing = summarize(catalog, "", "")
        listing.send(None)  # runs the first time slice
        await deregister(node, InstanceName("default", "x", "one"))
        await put(node, b"/kvstore/services/default/y/two", VALUE)
        assert [each.instances for each in await asyncio.create_task(listing)] == [many, 1, 1]
        assert [each.instances for each in await summarize(catalog, "", "")] == [many, 2]
