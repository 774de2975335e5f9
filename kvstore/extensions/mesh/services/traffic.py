"""The GetTraffic RPC, which enables and reads the agents' traffic reports.

The member writes the viewer keys itself, so a user needs only read permission. Each channel has its
own lease, because an agent may use a lease only if it may write all keys of that lease.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import batched
from typing import Any, Final, NamedTuple

from kvstore.api.context import ExtensionContext
from kvstore.errors import EtcdError, detach
from kvstore.extensions.mesh.limits import (
    STATS_READ_INTERVAL_S,
    VIEWER_LEASE_S,
    VIEWER_WRITE_TIMEOUT_S,
)
from kvstore.extensions.mesh.traffic_stats import (
    NAMESPACES_PREFIX,
    OLD_AGENTS_ONLY,
    SHARED_CHANNEL,
    Channel,
    TrafficReports,
    channel_of,
)
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.keys import prefix_end
from kvstore.model.fields import DEFAULT_NAMESPACE, InstanceName
from kvstore.model.names import check_label
from kvstore.pb import mesh_pb2 as pb
from kvstore.pb.rpc_pb2 import PutRequest, RangeRequest
from kvstore.store.statemachine.auth.principal import MEMBER

_RENEW_AFTER_S: Final = VIEWER_LEASE_S / 3
_CONCURRENT_WRITES: Final = 64


class _Viewer(NamedTuple):
    """This member's viewer key in a channel."""

    lease: int
    renewed_at: float


class MeshTraffic:
    """Serves the GetTraffic RPC. Concurrent requests share their viewer keys and reads."""

    def __init__(self, context: ExtensionContext) -> None:
        self._store = context.store
        self._registry = context.registry
        self._access = context.access
        self._viewers: dict[Channel, _Viewer] = {}
        self._reports = TrafficReports()
        self._current: dict[InstanceName, Any] = {}
        self._read_at = self._retry_at = float("-inf")
        self._lock = asyncio.Lock()
        self._clock = asyncio.get_running_loop().time

    async def traffic(self, request: pb.TrafficRequest, call: Call) -> pb.TrafficResponse:
        """Returns the reports of the last few seconds."""
        if request.namespace:
            prefix = channel_of(check_label(request.namespace, "namespace")).reports
            self._access.permit_read(call.principal, prefix, prefix_end(prefix))

        def is_visible(namespace: str) -> bool:
            permissions = self._access.permissions(call.principal)
            prefix = channel_of(namespace).reports
            return request.namespace in ("", namespace) and (
                permissions is None or permissions.readable.covers(prefix, prefix_end(prefix))
            )

        await self._registry.wait_ready()
        namespaces = {DEFAULT_NAMESPACE, *(name.namespace for name in self._registry.services)}
        channels = [channel_of(each) for each in sorted(namespaces) if is_visible(each)]
        async with self._lock:
            if channels and self._clock() >= self._retry_at:
                await self._register_viewers([SHARED_CHANNEL, *channels])
            if self._clock() - self._read_at >= STATS_READ_INTERVAL_S:
                await self._read()
        visible = set(filter(is_visible, {name.namespace for name in self._current}))
        return pb.TrafficResponse(
            reports=[
                pb.TrafficReport(key=kv.key, value=kv.value, mod_revision=kv.mod_revision)
                for name, kv in self._current.items()
                if name.namespace in visible
            ]
        )

    async def _read(self) -> None:
        kvs: list[Any] = []
        for prefix in (SHARED_CHANNEL.reports, NAMESPACES_PREFIX):
            request = RangeRequest(key=prefix, range_end=prefix_end(prefix), serializable=True)
            kvs += (await self._store.range(request)).kvs
        self._read_at = self._clock()
        self._current = self._reports.current(kvs, self._read_at)

    async def _register_viewers(self, channels: Sequence[Channel]) -> None:
        """Creates or renews viewer keys. Errors are ignored: without a leader, existing reports can
        still be read."""
        now = self._clock()
        self._viewers = {
            channel: each
            for channel, each in self._viewers.items()
            if now - each.renewed_at < VIEWER_LEASE_S
        }
        try:
            async with asyncio.timeout(VIEWER_WRITE_TIMEOUT_S):
                for batch in batched(channels, _CONCURRENT_WRITES, strict=False):
                    await asyncio.gather(*(self._register_viewer(each, now) for each in batch))
        except TimeoutError:
            # Otherwise each waiting request would spend the timeout again.
            self._retry_at = self._clock() + STATS_READ_INTERVAL_S

    async def _register_viewer(self, channel: Channel, now: float) -> None:
        store, viewer = self._store, self._viewers.get(channel)
        if viewer and now - viewer.renewed_at < _RENEW_AFTER_S:
            return
        try:
            if viewer and await store.renew(viewer.lease, MEMBER):
                lease = viewer.lease
            else:
                lease = store.new_lease_id()
                await store.grant(lease, VIEWER_LEASE_S, MEMBER)
                value = OLD_AGENTS_ONLY if channel == SHARED_CHANNEL else b""
                key = channel.viewers + f"{lease:x}".encode()
                await store.write(PutRequest(key=key, value=value, lease=lease), MEMBER)
        except EtcdError as error:
            detach(error)
            return
        # Store the lease last. If the request were canceled earlier, later requests would renew a
        # lease that has no key.
        self._viewers[channel] = _Viewer(lease, now)
