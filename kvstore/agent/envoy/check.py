"""Monitors a running Envoy's health and keeps its auth token valid."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final, NamedTuple

from kvstore.agent.envoy import limits
from kvstore.agent.envoy.admin import AdminError
from kvstore.agent.envoy.fronted import Fronted
from kvstore.client.errors import KvError
from kvstore.model.checks.tally import Standing

__all__ = ("FINE", "EnvoyCheck", "ReportState", "State")

_LOG = logging.getLogger(__name__)

ReportState = Callable[[Standing, str], None]
"""Receives Envoy's status and a description."""


class State(NamedTuple):
    """The result of one check."""

    standing: Standing
    text: str


_NOTHING: Final = State(Standing.STARTING, "not checked yet")
FINE: Final = State(Standing.UP, "envoy is ready")


class EnvoyCheck:
    """The health monitor of one Envoy."""

    def __init__(self, proxy: Fronted, name: str) -> None:
        """`name` identifies the proxy in log messages."""
        self._proxy = proxy
        self._name = name
        self._seen = _NOTHING
        self._clock = asyncio.get_running_loop().time
        self._connected_at = self._clock()
        self._answered = (proxy.envoy, proxy.envoy.ends, self._clock())
        """The Envoy that last responded, its exit count at that point, and the time."""
        self.was_up = False
        self.is_over = False
        """Whether Envoy is shutting down, after which state changes are not reported."""

    async def keep(self, tell: ReportState) -> None:
        """Polls Envoy until shutdown and reports state changes. Raises Refused."""
        pause_s = limits.START_LOOK_S
        while not self.is_over:
            self._proxy.envoy.ended.clear()
            try:
                seen = await self._look()
                await self._keep_token()
                envoy = self._proxy.envoy
                self._answered = (envoy, envoy.ends, self._clock())
            except AdminError as error:
                seen = self._seen if self._is_late else State(Standing.DOWN, str(error))
            if seen != self._seen and not self.is_over:
                self._seen = seen
                self.was_up |= seen is FINE
                level = logging.INFO if seen is FINE else logging.ERROR
                _LOG.log(level, "%s: %s", self._name, seen.text)
                tell(*seen)
                pause_s = limits.START_LOOK_S
            pause_s = await self._rest(pause_s)

    @property
    def _is_late(self) -> bool:
        """Whether an unresponsive Envoy is still within its grace period.

        On a loaded host, the admin API can be slow while Envoy keeps serving traffic.
        """
        envoy, ends, at = self._answered
        has_ended = self._proxy.envoy is envoy and envoy.ends != ends
        return not has_ended and self._clock() - at < limits.LATE_S

    async def _rest(self, pause_s: float) -> float:
        """Waits for the next check and returns the following delay."""
        try:
            async with asyncio.timeout(pause_s):
                await self._proxy.envoy.ended.wait()
        except TimeoutError:
            return min(2 * pause_s, limits.LOOK_S)
        return limits.START_LOOK_S

    async def _look(self) -> State:
        if missing := await self._proxy.missing():
            where = ", ".join(sorted(missing))
            return State(Standing.DOWN, f"envoy is not listening on {where}")
        return await self.look_further()

    async def look_further(self) -> State:
        """Hook for further checks once Envoy is listening. Raises AdminError or Refused."""
        return FINE

    async def _keep_token(self) -> None:
        """Renews the token if Envoy has been disconnected for a while, in case it has expired."""
        now = self._clock()
        members = self._proxy.members
        if not members.has_login or await self._proxy.admin.is_connected():
            self._connected_at = now
        elif now - self._connected_at > limits.TOKEN_S:
            self._connected_at = now
            try:
                await members.renew_token()
            except KvError as error:
                _LOG.debug("cannot renew envoy's token: %s", error)
