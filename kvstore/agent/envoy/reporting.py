"""Reports an application's outbound traffic while `kvstore mesh top` is running.

Members do not see mesh traffic, and continuous reports would mostly go unread. Each agent therefore
watches a prefix, which is free while it is empty. `kvstore mesh top` writes a leased key there.
While that key exists, each agent writes its statistics to its own key under the same lease, so the
reports disappear along with the viewer.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping

from kvstore.agent.config import ServiceConfig
from kvstore.agent.envoy import limits
from kvstore.agent.envoy.admin import Admin, AdminError
from kvstore.client.aio import AsyncClient, AsyncTreeCache
from kvstore.client.errors import KvError
from kvstore.errors import Code
from kvstore.mesh.figures import (
    ONLOOKERS_PREFIX,
    Callee,
    Calls,
    Report,
    grown,
    report_key,
    write_report,
)

__all__ = ("keep_reporting",)

_LOG = logging.getLogger(__name__)


async def keep_reporting(client: AsyncClient, admin: Admin, config: ServiceConfig) -> None:
    """Reports traffic until the cluster denies permission."""
    pause_s = limits.TELL_S
    while True:
        try:
            async with AsyncTreeCache(client, ONLOOKERS_PREFIX) as onlookers:
                await _tell(client, admin, config, onlookers)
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
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, limits.REPEATED_S)


async def _tell(
    client: AsyncClient, admin: Admin, config: ServiceConfig, onlookers: AsyncTreeCache
) -> None:
    clock = asyncio.get_running_loop().time
    key = report_key(config.namespace, config.service, config.id)
    while True:
        await onlookers.wait_for(len)
        before, began = await _figures(admin), clock()
        while True:
            await asyncio.sleep(limits.TELL_S)
            # The newest viewer is likely to stay longest.
            looking = max(onlookers.items(), key=lambda each: each.create_revision, default=None)
            if looking is None:
                break
            now, ended = await _figures(admin), clock()
            report = Report(ended - began, {} if now is None else grown(now, before or now))
            before, began = now, ended
            try:
                await client.put(key, write_report(report), lease=looking.lease)
            except KvError as error:
                if error.code is not Code.NOT_FOUND:  # NOT_FOUND: the viewer's lease is gone
                    raise


async def _figures(admin: Admin) -> Mapping[Callee, Calls] | None:
    """Returns the statistics, or None if Envoy does not respond, as during a restart."""
    try:
        return await admin.calls()
    except AdminError as error:
        _LOG.debug("%s", error)
        return None
