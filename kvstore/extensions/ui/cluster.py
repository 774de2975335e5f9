"""Cluster status: each member's role, replication lag, disk usage, request rate and latency.

Requests are always counted, but latency is measured only while a client is viewing it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Final

from kvstore import __version__
from kvstore.api.context import ExtensionContext
from kvstore.api.member import MemberApi
from kvstore.base.extension import contributed
from kvstore.base.metrics import FastHistogram, exponential
from kvstore.extensions.ui import limits
from kvstore.extensions.ui.overview import alarms, cluster_status
from kvstore.extensions.ui.peer_methods import STATS_METHOD
from kvstore.extensions.ui.request import ApiRequest, HandlerGroup
from kvstore.extensions.ui.response import json_bytes, respond_json
from kvstore.frontends.grpc.call import UnaryMethod
from kvstore.frontends.grpc.in_process import InProcessCalls
from kvstore.frontends.http.response import Response

_BACKUP_STATUS: Final[Callable[[MemberApi, float], Awaitable[dict[str, Any] | None]] | None] = next(
    iter(contributed("ui.backup_status")), None
)


class ClusterHandlers(HandlerGroup):
    """Serves this member's view of the cluster."""

    def __init__(
        self, context: ExtensionContext, calls: InProcessCalls, stats: MemberStats
    ) -> None:
        super().__init__(context, calls)
        self._stats = stats
        self._lock = asyncio.Lock()
        self._built_at = float("-inf")
        self._body = b""

    async def cluster(self, req: ApiRequest) -> Response:
        """Handles GET /cluster. The response is cached for one second.

        Building it queries every member.
        """
        async with self._lock:
            now = asyncio.get_running_loop().time()
            if now - self._built_at >= limits.CLUSTER_S:
                self._body = json_bytes(await self._build())
                self._built_at = now
        return respond_json(self._body)

    async def _build(self) -> dict[str, Any]:
        status, members = cluster_status(self._member), self._member.members
        all_stats, backup = await asyncio.gather(self._fetch_stats(), self._fetch_backup_status())
        newest = max(each["raft_index"] for each in all_stats.values())
        for each in status["members"]:
            number = int(each["id"], 16)
            each["client_urls"] = list(members[number].client_urls)
            each["answers"] = number in all_stats
            if stats := all_stats.get(number):
                each["lag"] = max(newest - stats["applied_index"], 0)
                each.update(stats)
        return {
            "revision": self._store.revision,
            **status,
            "alarms": alarms(self._member),
            "backup": backup,
        }

    async def _fetch_backup_status(self) -> dict[str, Any] | None:
        """Returns None if no reachable member takes scheduled backups."""
        if _BACKUP_STATUS is None:
            return None
        return await _BACKUP_STATUS(self._member, limits.STATS_TIMEOUT_S)

    async def _fetch_stats(self) -> dict[int, dict[str, Any]]:
        """Returns the statistics by member ID, except those of members that are unresponsive or
        run an incompatible version."""
        member = self._member
        own = self._stats.report()
        responses = await member.call_peers(
            member.peers, STATS_METHOD, None, limits.STATS_TIMEOUT_S
        )
        return {member.id: own} | {
            number: response
            for number, response in responses.items()
            if isinstance(response, dict) and "applied_index" in response
        }


# ---- statistics of one member --------------------------------------------------------------------


_BOUNDS_S: Final = exponential(0.0001, 1.25, 56)
"""Histogram buckets, up to 20 s."""
_BLOCKING_SERVICES: Final = frozenset(("v3lockpb.Lock", "v3electionpb.Election"))
"""Services excluded from latency statistics, because their calls block until another client
releases a lock."""


class _TeeDurations(FastHistogram):
    """Records a method's latency in a shared histogram, and in the method's own histogram if it has
    one."""

    def __init__(self, shared: FastHistogram, own: FastHistogram | None) -> None:
        super().__init__(())
        self.own = own
        self.sum_s = 0.0 if own is None else own.sum_s
        self.is_exported = own is not None
        self._shared = shared

    def add(self, seconds: float) -> None:
        self._shared.add(seconds)
        if self.own is not None:
            self.own.add(seconds)
            self.sum_s = self.own.sum_s

    def buckets(self) -> list[tuple[str, float]]:
        return [] if self.own is None else self.own.buckets()


class MemberStats:
    """Samples the request rate and latency of one member."""

    def __init__(self, context: ExtensionContext) -> None:
        self._member = context.member
        self._store = context.store
        self._serve = context.serve
        self._durations = FastHistogram(_BOUNDS_S)
        self._requested_at = 0.0
        self._sampler: asyncio.Task[None] | None = None
        self._requests: deque[float] = deque(maxlen=limits.SAMPLES)
        self._latency_ms: deque[float | None] = deque(maxlen=limits.SAMPLES)

    def report(self) -> dict[str, Any]:
        """Returns the member's statistics, and keeps sampling active for several more minutes."""
        self._requested_at = asyncio.get_running_loop().time()
        if self._sampler is None or self._sampler.done():
            self._sampler = self._member.start_task("web UI statistics", self._sample)
        status = self._member.status()
        return {
            "version": status.version,
            "kvstore_version": __version__,
            "applied_index": status.applied_index,
            "raft_index": status.raft_index,
            "store_bytes": status.db_size,
            "store_in_use_bytes": status.db_in_use,
            "quota_bytes": status.quota,
            "quota_charged_bytes": self._store.quota_charged_bytes,
            "disk_free_bytes": self._member.free_disk_bytes,
            "problems": status.errors,
            "requests": list(self._requests),
            "latency_ms": list(self._latency_ms),
        }

    def stop(self) -> None:
        """Stops sampling."""
        if self._sampler is not None:
            self._sampler.cancel()

    async def _sample(self) -> None:
        """Takes a sample every few seconds for as long as the statistics are being requested."""
        loop = asyncio.get_running_loop()
        methods = [
            each
            for each in self._serve.rpc_methods()
            if isinstance(each, UnaryMethod) and each.service not in _BLOCKING_SERVICES
        ]
        for each in methods:
            each.durations = _TeeDurations(self._durations, each.durations)
        try:
            count, counts, sampled_at = self._count(), self._durations.counts, loop.time()
            while loop.time() - self._requested_at < limits.STATS_IDLE_S:
                await asyncio.sleep(limits.SAMPLE_S)
                now, elapsed_s = self._count(), loop.time() - sampled_at
                p99_s = self._durations.quantile(0.99, counts)
                self._requests.append(round((now - count) / elapsed_s, 1))
                self._latency_ms.append(None if p99_s is None else round(p99_s * 1000, 2))
                count, counts, sampled_at = now, self._durations.counts, loop.time()
        finally:
            for each in methods:
                if isinstance(each.durations, _TeeDurations):
                    each.durations = each.durations.own

    def _count(self) -> int:
        """Returns the total number of requests. Each message on a stream is one request."""
        return sum(each.received for each in self._serve.rpc_methods())
