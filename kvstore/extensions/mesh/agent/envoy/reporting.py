"""Reports an application's outbound traffic while `kvstore mesh top` is running.

Members do not see mesh traffic, and continuous reports would mostly go unread. Each agent
therefore watches a prefix, which is free while it is empty. `kvstore mesh top` writes a leased
key there. While that key exists, each agent writes its statistics to its own key under the same
lease, so the reports disappear along with the viewer.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping

from kvstore.agent.config import ServiceConfig
from kvstore.base.backoff import Backoff
from kvstore.client import KvError
from kvstore.client.aio import AsyncClient, AsyncTreeCache
from kvstore.errors import Code
from kvstore.extensions.mesh.agent.envoy import limits
from kvstore.extensions.mesh.agent.envoy.admin import Admin, AdminError
from kvstore.extensions.mesh.limits import STATS_INTERVAL_S
from kvstore.extensions.mesh.traffic_stats import (
    WATCHERS_PREFIX,
    Callee,
    RequestStats,
    TrafficReport,
    increase,
    report_key,
    write_report,
)

_LOG = logging.getLogger(__name__)


async def run_reporter(client: AsyncClient, admin: Admin, config: ServiceConfig) -> None:
    """Reports traffic until the cluster denies permission."""
    backoff = Backoff(STATS_INTERVAL_S, limits.REPEATED_S)
    while True:
        try:
            async with AsyncTreeCache(client, WATCHERS_PREFIX) as viewers:
                await _report(client, admin, config, viewers)
        except KvError as error:
            if error.code in (Code.PERMISSION_DENIED, Code.UNAUTHENTICATED):
                _LOG.info(
                    "cannot report the traffic of %s to `kvstore mesh top`: %s; grant read and "
                    "write access to /kvstore/figures/",
                    config.service,
                    error.message,
                )
                return
            _LOG.debug("cannot report traffic statistics: %s", error)
        await asyncio.sleep(backoff.next_s())


async def _report(
    client: AsyncClient, admin: Admin, config: ServiceConfig, viewers: AsyncTreeCache
) -> None:
    clock = asyncio.get_running_loop().time
    key = report_key(config.namespace, config.service, config.id)
    while True:
        await viewers.wait_for(len)
        before, started_at = await _read_stats(admin), clock()
        while True:
            await asyncio.sleep(STATS_INTERVAL_S)
            # The newest viewer is likely to stay longest.
            viewer = max(viewers.items(), key=lambda each: each.create_revision, default=None)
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
