"""A registry subscriber that records each event and its arrival time."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import grpc.aio

from benchmarks.registry.harness import Api
from kvstore.pb import registry_pb2 as pb

__all__ = ("ReceivedEvent", "Watcher")


class ReceivedEvent(NamedTuple):
    """An event that a watcher received."""

    at: float
    """The arrival time on the monotonic clock."""
    event: str
    code: str
    stale: bool


class Watcher:
    """Records the events of one watch stream. Call `close` when done."""

    def __init__(self, api: Api, service: str = "") -> None:
        """Watches `service`, or by default all services in the default namespace."""
        self.events_by_id: dict[str, list[ReceivedEvent]] = {}
        """The received events, by instance ID."""
        self.no_leader = False
        self.updated = asyncio.Event()
        """Set on each response, and cleared by `until`."""
        request = pb.WatchRequest(
            service=pb.ServiceName(namespace="default", service=service),
            selection=pb.Selection(health=pb.Selection.ALL),
        )
        self._stream: Any = api.watch(request)
        self._ready = asyncio.Event()
        self._task = asyncio.ensure_future(self._read())

    async def ready(self) -> Watcher:
        """Waits for the initial snapshot."""
        await asyncio.wait_for(self._ready.wait(), 60)
        return self

    async def _read(self) -> None:
        try:
            async for message in self._stream:
                self._take(time.monotonic(), pb.WatchResponse.FromString(message))
        except grpc.aio.AioRpcError:
            pass  # The measurement stopped the member.

    def _take(self, now: float, response: Any) -> None:
        self._ready.set()
        self.no_leader = response.header.no_leader
        for each in response.events:
            received = ReceivedEvent(now, each.event, each.reason.code, each.instance.stale)
            self.events_by_id.setdefault(each.instance.name.id, []).append(received)
        self.updated.set()

    def first(self, id_: str, event: str, code: str = "") -> float | None:
        """Returns the arrival time of an instance's first matching event, or None."""
        for each in self.events_by_id.get(id_, ()):
            if each.event == event and code in ("", each.code):
                return each.at
        return None

    def received_at(self, id_: str, event: str) -> float:
        """Like `first`, for an event that must have been received."""
        at = self.first(id_, event)
        assert at is not None, f"no {event} event was received for {id_}"
        return at

    def count(self, *events: str) -> int:
        """Returns the number of received events of these types."""
        return sum(each.event in events for some in self.events_by_id.values() for each in some)

    def ids(self, *events: str) -> set[str]:
        """Returns the IDs of the instances that had one of these events."""
        return {
            id_
            for id_, some in self.events_by_id.items()
            if any(each.event in events for each in some)
        }

    async def until(self, holds: Callable[[], bool], timeout_s: float) -> bool:
        """Waits until `holds()` is true after an update. Returns False on timeout."""
        deadline = time.monotonic() + timeout_s
        while not holds():
            self.updated.clear()
            try:
                await asyncio.wait_for(self.updated.wait(), deadline - time.monotonic())
            except TimeoutError:
                return holds()
        return True

    async def close(self) -> None:
        self._task.cancel()
        self._stream.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
