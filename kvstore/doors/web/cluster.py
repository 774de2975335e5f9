"""Cluster status: each member's role, replication lag, disk usage, request rate and latency.

Requests are always counted, but latency is measured only while a client is viewing it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Any, Final

from aiohttp import web

from kvstore.base.metrics import Durations, exponential
from kvstore.doors.grpc.call import MethodTable, UnaryMethod
from kvstore.doors.http.surroundings import Surroundings
from kvstore.doors.web import limits
from kvstore.doors.web.overview import alarms, standing
from kvstore.doors.web.peer_methods import FIGURES
from kvstore.doors.web.request import Ask
from kvstore.doors.web.response import json_bytes, respond_json
from kvstore.errors import EtcdError, detach
from kvstore.store.node.node import Node

__all__ = ("Cluster", "Figures")


class Cluster:
    """Serves this member's view of the cluster."""

    def __init__(self, surroundings: Surroundings, figures: Figures) -> None:
        self._node = surroundings.node
        self._figures = figures
        self._lock = asyncio.Lock()
        self._made_at = float("-inf")
        self._body = b""

    async def cluster(self, ask: Ask) -> web.StreamResponse:
        """Handles GET /cluster. The response is cached for one second."""
        async with self._lock:
            now = asyncio.get_running_loop().time()
            if now - self._made_at >= limits.CLUSTER_S:
                self._body = json_bytes(await self._told())
                self._made_at = now
        return respond_json(self._body)

    async def _told(self) -> dict[str, Any]:
        node = self._node
        told = standing(node)
        members = node.machine.members
        numbers = [int(each["id"], 16) for each in told["members"]]
        found = await asyncio.gather(*map(self._ask, numbers))
        newest = max((each["raft_index"] for each in found if each), default=0)
        for each, number, figures in zip(told["members"], numbers, found, strict=True):
            each["client_urls"] = list(members[number].client_urls) if number in members else []
            each["answers"] = bool(figures)
            if figures:
                each["lag"] = max(newest - figures["applied_index"], 0)
                each.update(figures)
        return {"revision": node.revision, **told, "alarms": alarms(node)}

    async def _ask(self, member: int) -> dict[str, Any]:
        """Returns a member's statistics, or an empty dict if it is unresponsive or runs an
        incompatible version."""
        if member == self._node.member_id:
            return self._figures.told()
        try:
            answer = await self._node.calls.ask(member, FIGURES, None, limits.FIGURES_ANSWER_S)
        except EtcdError as error:
            detach(error)
            return {}
        return answer if isinstance(answer, dict) and "applied_index" in answer else {}


# ---- statistics of one member --------------------------------------------------------------------


_BOUNDS_S: Final = exponential(0.0001, 1.25, 56)
"""Histogram buckets, up to 20 s."""
_WAITING: Final = frozenset(("v3lockpb.Lock", "v3electionpb.Election"))
"""Services excluded from latency statistics, because their calls block until another client
releases a lock."""


class _Noted(Durations):
    """Records a method's latency in a shared histogram, and in the method's own histogram if it has
    one."""

    def __init__(self, together: Durations, own: Durations | None) -> None:
        super().__init__(())
        self.own = own
        self.sum_s = 0.0 if own is None else own.sum_s
        self.is_exported = own is not None
        self._together = together

    def add(self, seconds: float) -> None:
        self._together.add(seconds)
        if self.own is not None:
            self.own.add(seconds)
            self.sum_s = self.own.sum_s

    def buckets(self) -> list[tuple[str, float]]:
        return [] if self.own is None else self.own.buckets()


class Figures:
    """Samples the request rate and latency of one member."""

    def __init__(self, node: Node, table: MethodTable) -> None:
        self._node = node
        self._table = table
        self._durations = Durations(_BOUNDS_S)
        self._seen_at = 0.0
        self._taking: asyncio.Task[None] | None = None
        self._requests: deque[float] = deque(maxlen=limits.SAMPLES)
        self._latency_ms: deque[float | None] = deque(maxlen=limits.SAMPLES)

    def told(self) -> dict[str, Any]:
        """Returns the member's statistics, and keeps sampling active for several more minutes."""
        loop = asyncio.get_running_loop()
        self._seen_at = loop.time()
        if self._taking is None or self._taking.done():
            self._taking = loop.create_task(self._take(), name="web UI statistics")
        status = self._node.status()
        return {
            "version": status.version,
            "applied_index": status.applied_index,
            "raft_index": status.raft_index,
            "store_bytes": status.db_size,
            "store_in_use_bytes": status.db_in_use,
            "quota_bytes": status.quota,
            "disk_free_bytes": self._node.free_disk_bytes(),
            "problems": status.errors,
            "requests": list(self._requests),
            "latency_ms": list(self._latency_ms),
        }

    def stop(self) -> None:
        """Stops sampling."""
        if self._taking is not None:
            self._taking.cancel()

    async def _take(self) -> None:
        """Takes a sample every few seconds for as long as the statistics are being requested."""
        loop = asyncio.get_running_loop()
        methods = [
            each
            for each in self._table
            if isinstance(each, UnaryMethod) and each.service not in _WAITING
        ]
        for each in methods:
            each.durations = _Noted(self._durations, each.durations)
        try:
            count, counts, at = self._count(), self._durations.counts, loop.time()
            while loop.time() - self._seen_at < limits.FIGURES_UNSEEN_S:
                await asyncio.sleep(limits.SAMPLE_S)
                now, passed_s = self._count(), loop.time() - at
                within = self._durations.within(0.99, counts)
                self._requests.append(round((now - count) / passed_s, 1))
                self._latency_ms.append(None if within is None else round(within * 1000, 2))
                count, counts, at = now, self._durations.counts, loop.time()
        finally:
            for each in methods:
                if isinstance(each.durations, _Noted):
                    each.durations = each.durations.own

    def _count(self) -> int:
        """Returns the total number of requests. Each message on a stream is one request."""
        return sum(each.received for each in self._table)
