"""The history and the watches of a cluster that was restored from a backup."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from kvstore.errors import Code, EtcdError
from kvstore.model.instances import Status
from kvstore.model.names import InstanceName
from kvstore.registry.selection import HEALTHY
from kvstore.registry.service import RegistryService
from tests.support.event_loops import on_loop
from tests.unit.registry.cluster import PAYMENT, RegistryCluster, registry_cluster
from tests.unit.registry.test_history import compact
from tests.unit.registry.watch.test_watching import batch, events, single, slow
from tests.unit.store.member.data.test_incarnations import save, start_restored

pytestmark = pytest.mark.integration


class Restored(NamedTuple):
    cluster: RegistryCluster
    service: RegistryService
    saved: int
    """The revision of the backup, which has instances 1 and 2."""
    lost: int
    """A later revision of the former cluster, which also had instances 3 and 4."""


def name(number: int) -> InstanceName:
    return InstanceName(*PAYMENT, f"payment-{number}")


async def restore(cluster: RegistryCluster, backup: Path) -> RegistryService:
    await cluster.registries["a"].stop()
    await start_restored(cluster.nodes, backup, "a")
    return (await cluster.add("a")).service


@asynccontextmanager
async def restored(directory: Path) -> AsyncIterator[Restored]:
    async with registry_cluster(directory, "a") as cluster:
        former = single(cluster)
        await former.register(slow(1))
        saved = (await former.register(slow(2, reported=Status.DOWN))).entry.revision
        backup = await save(former.member, directory / "backup")
        await former.register(slow(3))
        lost = (await former.register(slow(4))).entry.revision
        yield Restored(cluster, await restore(cluster, backup), saved, lost)


@pytest.mark.parametrize("later", ["nothing", "compaction", "compaction and another restore"])
@on_loop
async def test_history_rejects_lost_revisions_and_has_the_others(
    tmp_path: Path, later: str
) -> None:
    async with restored(tmp_path) as (cluster, service, saved, lost):
        restored_ms = service.member.wall_ms()
        newest = (await service.register(slow(5))).entry.revision
        if later != "nothing":
            await compact(service.member)
        if later.endswith("restore"):
            service = await restore(cluster, await save(service.member, tmp_path / "second"))
        history = service.history
        for query in (
            lambda: history.at(PAYMENT, revision=saved + 1),
            lambda: history.at(PAYMENT, revision=lost),
            lambda: history.since(PAYMENT, revision=lost),
            lambda: history.since(PAYMENT, until=lost + 1),
        ):
            with pytest.raises(EtcdError, match="was lost in a restore") as raised:
                await query()
            assert raised.value.code is Code.OUT_OF_RANGE

        for past in (
            await history.at(PAYMENT, revision=saved),
            await history.at(PAYMENT, time_ms=restored_ms - 1),
        ):
            assert [each.name for each in past.instances] == [name(1), name(2)]
        for scope in (PAYMENT, None):
            pages = (
                await history.since(scope, until=saved + 1),
                await history.since(scope, revision=saved + 1),
            )
            assert [[each.revision for each in page] for page in pages] == [
                [saved - 1, saved],
                [newest],
            ]


@pytest.mark.parametrize("compacted", [False, True])
@on_loop
async def test_watch_that_resumes_at_a_lost_revision_learns_what_is_gone(
    tmp_path: Path, compacted: bool
) -> None:
    async with restored(tmp_path) as (_, service, saved, lost):
        await service.register(slow(4))
        await service.deregister(name(4))
        if compacted:
            await compact(service.member)
        message = await batch(
            await service.watching.subscribe(PAYMENT, HEALTHY, after_revision=lost)
        )
        assert [entry.name for entry in message.entries] == [name(1)]
        assert events(message) == [("deregistered", name(4).id, True)]
        assert message.unselected == [name(2)]

        message = await batch(
            await service.watching.subscribe(PAYMENT, HEALTHY, after_revision=saved)
        )
        assert (message.events, message.unselected) == ((), None)
