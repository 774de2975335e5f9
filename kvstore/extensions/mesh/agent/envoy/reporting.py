"""Reports an application's outbound traffic while `kvstore mesh top` is running.

Members do not see mesh traffic, and continuous reports would mostly go unread. Each agent
therefore watches a prefix of its namespace, which is free while it is empty. A member writes a
leased key there for `kvstore mesh top`. While that key exists, each agent writes its statistics to
its own key under the same lease, so the reports disappear along with the viewer.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping

from kvstore.agent.config import ServiceConfig
from kvstore.base.backoff import Backoff
from kvstore.client import KeyValue, KvError
from kvstore.client.aio import AsyncClient, AsyncTreeCache
from kvstore.errors import Code
from kvstore.extensions.mesh.agent.envoy import limits
from kvstore.extensions.mesh.agent.envoy.admin import Admin, AdminError
from kvstore.extensions.mesh.limits import STATS_INTERVAL_S
from kvstore.extensions.mesh.traffic_stats import (
    OLD_AGENTS_ONLY,
    SHARED_CHANNEL,
    Callee,
    RequestStats,
    TrafficReport,
    channel_of,
    increase,
    report_key,
    write_report,
)

_LOG = logging.getLogger(__name__)


async def run_reporter(client: AsyncClient, admin: Admin, config: ServiceConfig) -> None:
    """Reports traffic until the cluster denies permission."""

    async def to_own_channel() -> None:
        key = report_key(config.namespace, config.service, config.id)
        denial = await _serve_viewers(client, admin, channel_of(config.namespace).viewers, key)
        _LOG.info(
            "cannot report the traffic of %s to `kvstore mesh top`: %s", config.service, denial
        )

    # Viewers of version 1.1.0 read only the shared channel. A team has no permission there.
    shared_key = (
        SHARED_CHANNEL.reports + f"{config.namespace}/{config.service}/{config.id}".encode()
    )
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(to_own_channel())
        tasks.create_task(_serve_viewers(client, admin, SHARED_CHANNEL.viewers, shared_key))


async def _serve_viewers(client: AsyncClient, admin: Admin, prefix: bytes, key: bytes) -> str:
    """Writes reports to `key` for the viewers under a prefix. Returns the cluster's denial."""
    backoff = Backoff(STATS_INTERVAL_S, limits.REPEATED_S)
    while True:
        try:
            async with AsyncTreeCache(client, prefix) as viewers:
                await _report(client, admin, key, viewers)
        except KvError as error:
            if error.code in (Code.PERMISSION_DENIED, Code.UNAUTHENTICATED):
                return error.explanation
            _LOG.debug("cannot report traffic statistics: %s", error)
        await asyncio.sleep(backoff.next_s())


def _newest_viewer(viewers: AsyncTreeCache) -> KeyValue | None:
    """Returns the viewer that is likely to stay longest."""
    candidates = (each for each in viewers.items() if each.value != OLD_AGENTS_ONLY)
    return max(candidates, key=lambda each: each.create_revision, default=None)


async def _report(client: AsyncClient, admin: Admin, key: bytes, viewers: AsyncTreeCache) -> None:
    clock = asyncio.get_running_loop().time
    while True:
        await viewers.wait_for(_newest_viewer)
        before, started_at = await _read_stats(admin), clock()
        while True:
            await asyncio.sleep(STATS_INTERVAL_S)
            viewer = _newest_viewer(viewers)
            if viewer is None:
                break
            now, ended_at = await _read_stats(admin), clock()
            report = TrafficReport(
                ended_at - started_at, {} if now is None else increase(now, before or now)
            )
            before, started_at = now, ended_at
            try:
                await client.put(key, write_report(report), lease=viewer.lease)
            except KvError as error:
                if error.code is not Code.NOT_FOUND:  # NOT_FOUND: the viewer's lease is gone
                    raise


async def _read_stats(admin: Admin) -> Mapping[Callee, RequestStats] | None:
    """Returns the statistics, or None if Envoy does not respond, as during a restart."""
    try:
        return await admin.calls()
    except AdminError as error:
        _LOG.debug("%s", error)
        return None
