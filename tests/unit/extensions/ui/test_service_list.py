"""The service list cache stays consistent under cancellation and concurrent changes."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any, cast

import pytest

from kvstore.api.registry import RegistryApi
from kvstore.extensions.ui.service_list import ServiceList
from kvstore.frontends.http import time_slicing
from kvstore.model.instances import Instance, encode
from kvstore.model.names import ServiceName
from kvstore.registry.catalog import CatalogEntry, Delta
from kvstore.store.member.users import UserPermissions
from kvstore.store.statemachine.auth.permissions import KeyRanges
from tests.support.event_loops import on_loop
from tests.support.fake_catalog import FollowedCatalog

pytestmark = pytest.mark.patches

NAMES = [ServiceName("default", f"s{number}") for number in range(5)]


class Service:
    def __init__(self, entry: CatalogEntry) -> None:
        self.revision = entry.revision
        self.entries = {entry.name.id: entry}


class FakeCatalog(FollowedCatalog):
    """The part of a catalog that the service list reads."""

    def __init__(self) -> None:
        super().__init__()
        self.revision = 10
        self.self_preservation: dict[Any, Any] = {}
        for name in NAMES:
            self.put(name, "1")

    def put(self, name: ServiceName, version: str) -> None:
        instance = Instance(*name, id="i", address="h", ports={"main": 1}, version=version)
        entry = CatalogEntry(instance.name, encode(instance), self.revision, 0, self.revision)
        self.services[name] = Service(entry)
        self.publish(Delta(self.revision, None, entry, None))

    def remove(self, name: ServiceName) -> None:
        (entry,) = self.services.pop(name).entries.values()
        self.publish(Delta(self.revision, entry, None, None))

    def service(self, name: ServiceName) -> Service | None:
        return self.services.get(name)

    async def wait_ready(self) -> None:
        pass


@pytest.fixture
def catalog(monkeypatch: pytest.MonkeyPatch) -> FakeCatalog:
    monkeypatch.setattr(time_slicing, "TIME_SLICE_S", -1.0)  # yield after every item
    return FakeCatalog()


@on_loop
async def test_canceled_refresh_loses_no_service(catalog: FakeCatalog) -> None:
    service_list = ServiceList(cast("RegistryApi", catalog))
    pending = asyncio.ensure_future(service_list.rows())
    for _ in range(3):
        await asyncio.sleep(0)
    pending.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await pending
    assert [each.name for each in await service_list.rows()] == NAMES
    service_list.close()


@on_loop
async def test_change_during_refresh_is_reported(catalog: FakeCatalog) -> None:
    service_list = ServiceList(cast("RegistryApi", catalog))
    await service_list.rows()
    catalog.revision = 11
    catalog.close_gap(*catalog._existing())
    pending = asyncio.ensure_future(service_list.rows())
    for _ in range(3):
        await asyncio.sleep(0)
    catalog.revision = 12
    gone, changed = NAMES[-2:]
    catalog.remove(gone)
    catalog.put(changed, "2")
    await pending
    # This client received everything up to revision 11 from another member.
    changes = await service_list.changes_since(11)
    assert ([each.name for each in changes.rows], changes.removed) == ([changed], [gone])
    service_list.close()


@on_loop
async def test_cursors_sort_like_rows(catalog: FakeCatalog) -> None:
    for name in (ServiceName("shop", "z"), ServiceName("shop-eu", "a"), ServiceName("shop", "a-b")):
        catalog.put(name, "1")
    service_list = ServiceList(cast("RegistryApi", catalog))
    cursors = [each.cursor for each in await service_list.rows()]
    assert cursors == sorted(cursors)
    service_list.close()


@on_loop
async def test_user_list_follows_changes_and_revocation(catalog: FakeCatalog) -> None:
    prefix = b"/kvstore/services/default/"
    user = UserPermissions(KeyRanges([(prefix, prefix + b"s2")]))
    service_list = ServiceList(cast("RegistryApi", catalog))
    assert await service_list.rows(iter((user, UserPermissions())).__next__) == []
    added = ServiceName("default", "a")
    for name in (added, NAMES[1], NAMES[3]):
        catalog.put(name, "2")
    catalog.remove(NAMES[0])
    rows = await service_list.rows(lambda: user)
    assert [each.name for each in rows] == [added, NAMES[1]]
    assert rows == (await service_list.rows())[:2]
    service_list.close()
