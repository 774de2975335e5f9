"""Server-sent events deliver every change, including across reconnects."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest

from kvstore.extensions.ui import limits
from kvstore.extensions.ui.service_list import ServiceList
from tests.support.event_loops import on_loop
from tests.support.in_process.frontends import Frontends
from tests.support.ui.site import site
from tests.unit.extensions.ui.test_services import fetch_error, fetch_json


class Event(NamedTuple):
    kind: str
    id: int
    data: Any


class Stream:
    """Reads events as browsers do."""

    def __init__(self, content: Any) -> None:
        self._content = content
        self.last = 0

    async def next(self) -> Event:
        """Returns the next dispatched event, skipping comments and bare IDs."""
        kind, data = "", ""
        async with asyncio.timeout(10):
            while True:
                line = (await self._content.readline()).decode()
                assert line, "the stream has ended"
                name, _, value = line.rstrip("\n").partition(": ")
                if name == "event":
                    kind = value
                elif name == "id":
                    self.last = int(value)
                elif name == "data":
                    data = value
                elif not name and data:
                    return Event(kind, self.last, json.loads(data))


@asynccontextmanager
async def listening(
    opened: Frontends, query: str = "", last: int = 0, member: str = ""
) -> AsyncIterator[Stream]:
    headers = {"Last-Event-ID": str(last)} if last else {}
    url = opened.urls[member or next(iter(opened.urls))]
    async with opened.session.get(f"{url}/api/v1/events{query}", headers=headers) as response:
        assert response.status == 200, await response.text()
        stream = Stream(response.content)
        await response.content.readuntil(b"\n\n")
        yield stream


async def register(opened: Frontends, service: str, id_: str = "i") -> None:
    path = f"/api/v1/services/{service}/instances"
    await fetch_json(opened, "POST", path, 201, json={"id": id_, "address": "h:1"})


async def deregister(opened: Frontends, service: str, id_: str = "i") -> None:
    await fetch_json(opened, "DELETE", f"/api/v1/services/{service}/instances/{id_}")


@on_loop
async def test_no_service_change_is_missed(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        await register(opened, "before")
        async with (
            listening(opened, "?services=*") as all_,
            listening(opened, "?services=b,c") as some,
        ):
            await register(opened, "a")
            event = await all_.next()
            assert (event.kind, event.id) == ("services", event.data["revision"])
            (line,) = event.data["services"]
            assert line == (await fetch_json(opened, "GET", "/api/v1/services"))["services"][0]
            await register(opened, "b")
            assert [each["service"] for each in (await all_.next()).data["services"]] == ["b"]
            result = await some.next()
            assert [each["service"] for each in result.data["services"]] == ["b"]
            last = result.id
        # Changes while no client is connected.
        await register(opened, "c")
        await register(opened, "d")
        await deregister(opened, "b")
        async with listening(opened, "?services=*", last) as stream:
            result = (await stream.next()).data
            assert {each["service"] for each in result["services"]} == {"c", "d"}
            assert result["gone"] == [{"namespace": "default", "service": "b"}]
            assert not result["anew"]
            await deregister(opened, "d")
            assert (await stream.next()).data["gone"][0]["service"] == "d"
        # A member that was not tracking changes makes the client reload.
        async with listening(opened, "?services=*&after=1") as stream:
            assert (await stream.next()).data["anew"]


@on_loop
async def test_no_key_change_is_missed(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:

        async def put(key: str, value: bytes) -> int:
            result = await fetch_json(opened, "PUT", f"/api/v1/keys/{key}", data=value)
            return int(result["revision"])

        async with listening(opened, "?keys=a/") as stream:
            await put("b", b"")
            revision = await put("a/1", b"one")
            event = await stream.next()
            assert (event.kind, event.id) == ("keys", revision)
            (result,) = event.data["events"]
            assert (result["event"], result["key"], result["text"]) == ("put", "a/1", "one")
            last = event.id
        await put("a/2", b"\xff")
        await fetch_json(opened, "DELETE", "/api/v1/keys/a/1")
        async with listening(opened, "?keys=a/&services=*&cluster", last) as stream:
            keys: list[Any] = []
            kinds = set()
            while len(keys) < 2 or len(kinds) < 2:
                event = await stream.next()
                kinds.add(event.kind)
                assert event.id >= last
                keys += event.data["events"] if event.kind == "keys" else []
            assert [(each["event"], each["key"], each["value"]) for each in keys] == [
                ("put", "a/2", "/w=="),
                ("delete", "a/1", ""),
            ]
        # Compacted history cannot be sent.
        node = opened.world.registries["a"].member
        from kvstore.pb.rpc_pb2 import CompactionRequest
        from kvstore.store.member.member import CommandKind

        compact = CompactionRequest(revision=node.revision)
        await node.write_async(CommandKind.COMPACT, compact.SerializeToString())
        async with listening(opened, "?keys=", last) as stream:
            assert (await stream.next()).data["anew"]
            revision = await put("x", b"")
            event = await stream.next()
            assert (event.id, event.data["events"][0]["key"]) == (revision, "x")


@pytest.mark.patches
@on_loop
async def test_client_with_a_future_revision_is_reset(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens to a browser tab that stays open while its cluster is recreated."""
    monkeypatch.setattr(limits, "READY_WAIT_S", 0.1)
    async with site(tmp_path) as opened, listening(opened, "?keys=&services=*", 5_000) as stream:
        for _ in range(2):
            event = await stream.next()
            assert event.data["anew"]
            assert event.id < 5_000
        result = await fetch_json(opened, "PUT", "/api/v1/keys/a", data=b"")
        event = await stream.next()
        assert (event.kind, event.data["revision"]) == ("keys", result["revision"])


@pytest.mark.patches
@on_loop
async def test_client_ahead_of_this_member_waits_for_it_to_catch_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "READY_WAIT_S", 60.0)
    async with site(tmp_path) as opened:
        result = await fetch_json(opened, "PUT", "/api/v1/keys/a", data=b"")

        async def change() -> None:
            await fetch_json(opened, "PUT", "/api/v1/keys/a", data=b"new")
            await fetch_json(opened, "PUT", "/api/v1/keys/a", data=b"newer")

        changing = asyncio.get_running_loop().call_later(0.1, asyncio.ensure_future, change())
        async with (
            asyncio.timeout(20),
            listening(opened, "?keys=a", result["revision"] + 1) as stream,
        ):
            assert (await stream.next()).data["events"][0]["text"] == "newer"
        changing.cancel()


@pytest.mark.integration
@pytest.mark.patches
@on_loop
async def test_unread_stream_is_closed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "WRITE_TIMEOUT_S", 0.2)
    async with site(tmp_path) as opened:
        host, _, port = opened.urls["a"].removeprefix("http://").partition(":")
        reader, writer = await asyncio.open_connection(host, port, limit=1)
        writer.write(b"GET /api/v1/events?keys= HTTP/1.1\r\nHost: x\r\n\r\n")
        await reader.read(1)
        async with asyncio.timeout(20):
            while not writer.transport.is_closing():  # write far more than the kernel buffers
                await fetch_json(opened, "PUT", "/api/v1/keys/a", data=b"x" * 60_000)
                writer.write(b" ")  # a write detects the closed connection
                await asyncio.sleep(0.01)


@on_loop
async def test_stopping_member_closes_its_streams(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        async with listening(opened) as stream:
            assert (await stream.next()).data["cluster"]["healthy"]
            opened.stop()
            with pytest.raises(AssertionError, match="has ended"):
                await stream.next()
        assert (await fetch_error(opened, "GET", "/api/v1/events"))[:2] == (503, "busy")


@pytest.mark.patches
@on_loop
async def test_failed_broadcast_is_reported_and_clients_resume(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        async with listening(opened, "?services=*") as stream:
            await register(opened, "before")
            last = (await stream.next()).id
            with patch.object(ServiceList, "changes_since", side_effect=RuntimeError("injected")):
                await register(opened, "missed")
                with pytest.raises(AssertionError, match="has ended"):
                    await stream.next()
        metrics = opened.world.registries["a"].member.status.metrics.registry
        failures = "kvstore_background_task_failures_total"
        assert metrics.get_sample_value(failures, {"task": "web UI events"}) == 1
        async with listening(opened, "?services=*", last) as stream:
            assert (await stream.next()).data["services"][0]["service"] == "missed"
            await register(opened, "after")
            assert (await stream.next()).data["services"][0]["service"] == "after"
