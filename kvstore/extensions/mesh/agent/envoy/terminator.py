"""Terminates established connections and streams that authorization policies now deny.

Envoy logs long-lived connections every ten seconds. Each report is checked against Envoy's current
policies (`kvstore.extensions.mesh.reauthorization`). Denied connections are reset without affecting
the others.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from kvstore.extensions.mesh.agent.envoy import limits
from kvstore.extensions.mesh.agent.envoy.admin import Admin, AdminError
from kvstore.extensions.mesh.agent.envoy.sockets import ConnectionAddresses, reset_connections
from kvstore.extensions.mesh.reauthorization import OpenStream

__all__ = ("ConnectionTerminator",)

_LOG = logging.getLogger(__name__)


class ConnectionTerminator:
    """Processes the connection reports from one instance's Envoys."""

    def __init__(self, service: str, admin: Admin, renew: Callable[[], Awaitable[None]]) -> None:
        """`renew` replaces Envoy, closing all connections. It is the fallback if the agent may not
        reset individual ones."""
        self._service = service
        self._admin = admin
        self._renew = renew
        self._reported: dict[OpenStream, int] = {}
        """Pending reports, with the PID of the Envoy that sent each."""
        self._has_reports: Final = asyncio.Event()

    def add(self, report: OpenStream, pid: int) -> None:
        """Queues a report."""
        if len(self._reported) < limits.REPORTS_MAX:  # dropped reports will be repeated
            self._reported[report] = pid
        self._has_reports.set()

    async def run(self) -> None:
        """Processes reports until canceled."""
        while True:
            await self._has_reports.wait()
            await asyncio.sleep(limits.REPORTS_S)  # collect a batch
            reported, self._reported = self._reported, {}
            self._has_reports.clear()
            try:
                rules = await self._admin.authorization_rules()
            except AdminError as error:
                _LOG.debug("%s", error)
                continue
            denied = [each for each in reported if rules.denies(each)]
            for pid in {reported[each] for each in denied}:
                await self._terminate(pid, [each for each in denied if reported[each] == pid])

    async def _terminate(self, pid: int, denied: list[OpenStream]) -> None:
        ends = {ConnectionAddresses(each.near, each.far) for each in denied}
        try:
            await asyncio.to_thread(reset_connections, pid, ends)
        except (ProcessLookupError, FileNotFoundError):
            return  # that Envoy has exited, which closed its connections
        except OSError as error:
            _LOG.warning(
                "%s has connections that policy now denies, but cannot reset them individually "
                "(%s); replacing Envoy, which closes all connections",
                self._service,
                error.strerror,
            )
            await self._renew()
            return
        callers = sorted({each.caller or each.far for each in denied})
        _LOG.info(
            "closed connections to %s that authorization policies now deny: %d, from %s%s",
            self._service,
            len(ends),
            ", ".join(callers[: limits.NAMED_MAX]),
            " and others" if len(callers) > limits.NAMED_MAX else "",
        )
