"""The service list cache stays consistent under cancellation and concurrent changes."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any, cast

import pytest

from kvstore.doors.http import turns
from kvstore.doors.web.board import Board
from kvstore.model.instances import Instance, encode
from kvstore.model.names import ServiceName
from kvstore.registry.catalog import Catalog, Entry
from tests.unit.store.node.on_loop import on_loop

pytestmark = pytest.mark.patches

NAMES = [ServiceName("default", f"s{number}") for number in range(5)]


class Service:
    def __init__(self, entry: Entry) -> None:
        self.revision = entry.revision
        self.entries = {entry.name.id: entry}


class Shelf:
    """The part of a catalog that the service list reads."""

    def __init__(self) -> None:
        self.revision = 10
        self.guards: dict[Any, Any] = {}
        self.services: dict[ServiceName, Service] = {}
        for name in NAMES:
            self.put(name, "1")

    def put(self, name: ServiceName, version: str) -> None:
        instance = Instance(*name, id="i", address="h", ports={"main": 1}, version=version)
        entry = Entry(instance.name, encode(instance), self.revision, 0, self.revision)
        self.services[name] = Service(entry)

    def service(self, name: ServiceName) -> Service | None:
        return self.services.get(name)

    def subscribe(self, told: Any) -> Any:
        self.told = told
        return self

    def close(self) -> None:
        pass

    async def wait_ready(self) -> None:
        pass


@pytest.fixture
def shelf(monkeypatch: pytest.MonkeyPatch) -> Shelf:
    monkeypatch.setattr(turns, "TURN_S", -1.0)  # yield after every item
    return Shelf()


@on_loop
async def test_canceled_refresh_loses_no_service(shelf: Shelf) -> None:
    board = Board(cast("Catalog", shelf))
    asked = asyncio.ensure_future(board.lines())
    for _ in range(3):
        await asyncio.sleep(0)
    asked.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asked
    assert [each.name for each in await board.lines()] == NAMES
    board.close()


@on_loop
async def test_change_during_refresh_is_reported(shelf: Shelf) -> None:
    board = Board(cast("Catalog", shelf))
    await board.lines()
    shelf.revision = 11
    shelf.told(None)
    asked = asyncio.ensure_future(board.lines())
    for _ in range(3):
        await asyncio.sleep(0)
    shelf.revision = 12
    gone, changed = NAMES[-2:]
    deltas = [next(iter(shelf.services[each].entries.values())) for each in (gone, changed)]
    del shelf.services[gone]
    shelf.put(changed, "2")
    shelf.told(deltas)
    await asked
    # This client received everything up to revision 11 from another member.
    news = await board.news(11)
    assert ([each.name for each in news.lines], news.gone) == ([changed], [gone])
    board.close()


@on_loop
async def test_cursors_sort_like_rows(shelf: Shelf) -> None:
    for name in (ServiceName("shop", "z"), ServiceName("shop-eu", "a"), ServiceName("shop", "a-b")):
        shelf.put(name, "1")
    board = Board(cast("Catalog", shelf))
    places = [each.place for each in await board.lines()]
    assert places == sorted(places)
    board.close()
