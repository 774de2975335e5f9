"""A member's cached view of the mesh configuration."""

from __future__ import annotations

import asyncio
from pathlib import Path

from kvstore.doors.grpc import documents
from kvstore.doors.grpc.documents import Documents
from kvstore.mesh.reading import encode
from kvstore.mesh.traffic import DestinationRule
from kvstore.model.names import ServiceName
from kvstore.store.machine import ANY_REVISION, BatchAction, BatchItem
from tests.unit.mesh.texts import document, route
from tests.unit.registry.world import world
from tests.unit.store.node.nodes import put
from tests.unit.store.node.on_loop import on_leaping_loop


@on_leaping_loop
async def test_snapshot_includes_all_acknowledged_writes(tmp_path: Path) -> None:
    async with world(tmp_path, "a", "b", "c") as made:
        registry = await made.follower()
        told: list[int] = []
        known = Documents(registry.catalog)
        known.follow(lambda: told.append(registry.catalog.documents.revision))
        assert (await known.edition()).policies.documents == []
        assert await known.edition() is await known.edition()
        for number in range(5):
            each = document("vs", route("timeout: 1s"), f"v{number}")
            revision = await put(registry.node, each.key, encode(each))
        await put(registry.node, b"/kvstore/services/default/payment/one", b"{}")
        first, second = await asyncio.gather(known.edition(), known.edition())
        assert first is second
        assert first.revision == revision == told[-1]
        assert [each.name.name for each in first.policies.documents] == [
            "v0",
            "v1",
            "v2",
            "v3",
            "v4",
        ]
        await registry.node.submit_batch([BatchItem(each.key, ANY_REVISION, BatchAction.DELETE)])
        assert len((await known.edition()).policies.documents) == 4
        # A full reload gives the same configuration and notifies subscribers.
        registry.catalog.load()
        await registry.catalog.wait_in_step()
        assert len(told) == 7
        assert len((await known.edition()).policies.documents) == 4


@on_leaping_loop
async def test_large_configuration_is_linked_in_a_thread(tmp_path: Path) -> None:
    async with world(tmp_path, "a") as made:
        registry = await made.leader()
        count = documents._BOUND_AT_ONCE + 1
        for number in range(count):
            await put(registry.node, b"/kvstore/mesh/virtualservice/shop/v%d" % number, b"{}")
        edition = await Documents(registry.catalog).edition()
        assert len(edition.problems) == count


@on_leaping_loop
async def test_host_names_use_the_cluster_domain(tmp_path: Path) -> None:
    async with world(tmp_path, "a") as made:
        registry = await made.leader()
        rule = document("dr", "host: payment.shop.svc.b.example")
        await put(registry.node, rule.key, encode(rule))
        for domain, found in (
            ("b.example", ServiceName("shop", "payment")),
            ("cluster.local", None),
        ):
            edition = await Documents(registry.catalog, domain).edition()
            (read,) = edition.policies.documents
            assert isinstance(read.spec, DestinationRule)
            assert read.spec.host.service == found
