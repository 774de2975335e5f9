"""A member's cached view of the mesh configuration."""

from __future__ import annotations

import asyncio
from pathlib import Path

from kvstore.api.registry import RegistryApi
from kvstore.extensions.mesh.manifests.parser import encode
from kvstore.extensions.mesh.resources.traffic import DestinationRule
from kvstore.extensions.mesh.services import config as mesh_config
from kvstore.extensions.mesh.services.config import MeshConfigSource
from kvstore.model.names import (
    MESH_PREFIX,
    ServiceName,
)
from kvstore.store.statemachine import ANY_REVISION, BatchAction, BatchItem
from tests.support.event_loops import on_loop
from tests.unit.extensions.mesh.builders import document, route
from tests.unit.registry.cluster import registry_cluster
from tests.unit.store.member.nodes import open_gap, put


@on_loop
async def test_snapshot_includes_all_acknowledged_writes(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        registry = await cluster.follower()
        revisions: list[int] = []
        source = MeshConfigSource(RegistryApi(registry.service))
        source.follow(
            "test", lambda: revisions.append(registry.catalog.table(MESH_PREFIX).revision)
        ).start()
        revisions.clear()
        assert (await source.snapshot()).policies.resources == []
        assert await source.snapshot() is await source.snapshot()
        for number in range(5):
            each = document("vs", route("timeout: 1s"), f"v{number}")
            revision = await put(registry.member, each.key, encode(each))
        await put(registry.member, b"/kvstore/services/default/payment/one", b"{}")
        first, second = await asyncio.gather(source.snapshot(), source.snapshot())
        assert first is second
        assert first.revision == revision == revisions[-1]
        assert [each.name.name for each in first.policies.resources] == [
            "v0",
            "v1",
            "v2",
            "v3",
            "v4",
        ]
        await registry.member.kv.write_batch_async(
            [BatchItem(each.key, ANY_REVISION, BatchAction.DELETE)]
        )
        assert len((await source.snapshot()).policies.resources) == 4
        # A gap gives the same configuration at a new revision.
        open_gap(registry.member)
        await registry.catalog.wait_in_sync()
        assert len(revisions) == 7
        assert len((await source.snapshot()).policies.resources) == 4


@on_loop
async def test_large_configuration_is_linked_in_a_thread(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        count = mesh_config._LINK_INLINE_MAX + 1
        for number in range(count):
            await put(registry.member, b"/kvstore/mesh/virtualservice/shop/v%d" % number, b"{}")
        snapshot = await MeshConfigSource(RegistryApi(registry.service)).snapshot()
        assert len(snapshot.problems) == count


@on_loop
async def test_host_names_use_the_cluster_domain(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        rule = document("dr", "host: payment.shop.svc.b.example")
        await put(registry.member, rule.key, encode(rule))
        for domain, found in (
            ("b.example", ServiceName("shop", "payment")),
            ("cluster.local", None),
        ):
            snapshot = await MeshConfigSource(RegistryApi(registry.service), domain).snapshot()
            (read,) = snapshot.policies.resources
            assert isinstance(read.spec, DestinationRule)
            assert read.spec.host.service == found
