"""Monitors a running Envoy's health and keeps its auth token valid."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final, NamedTuple

from kvstore.base.backoff import Backoff
from kvstore.base.tasks import wait_event
from kvstore.client import KvError
from kvstore.extensions.mesh.agent.envoy import limits
from kvstore.extensions.mesh.agent.envoy.admin import AdminError
from kvstore.extensions.mesh.agent.envoy.proxied_instance import ProxiedInstance
from kvstore.model.checks.thresholds import CheckStatus

_LOG = logging.getLogger(__name__)

UNRESPONSIVE_S: Final = 15.0
"""Time after which an unresponsive Envoy is marked DOWN."""
CHECK_INTERVAL_MIN_S: Final = 0.2
TOKEN_S: Final = 5.0
"""Time without a control plane connection after which Envoy gets a new token."""

ReportState = Callable[[CheckStatus, str], None]
"""Receives Envoy's status and a description."""


class EnvoyState(NamedTuple):
    """The result of one check."""

    status: CheckStatus
    text: str


_UNCHECKED: Final = EnvoyState(CheckStatus.STARTING, "not checked yet")
READY: Final = EnvoyState(CheckStatus.UP, "envoy is ready")


class EnvoyCheck:
    """The health monitor of one Envoy."""

    def __init__(self, proxy: ProxiedInstance, name: str) -> None:
        """`name` identifies the proxy in log messages."""
        self._proxy = proxy
        self._name = name
        self._state = _UNCHECKED
        self._clock = asyncio.get_running_loop().time
        self._connected_at = self._clock()
        self._last_response = (proxy.envoy, proxy.envoy.exit_count, self._clock())
        """The Envoy that last responded, its exit count at that point, and the time."""
        self.was_up = False
        self.is_stopping = False
        """Whether Envoy is shutting down, after which state changes are not reported."""

    async def run(self, report: ReportState) -> None:
        """Polls Envoy until shutdown and reports state changes. Raises Refused."""
        backoff = Backoff(CHECK_INTERVAL_MIN_S, limits.CHECK_INTERVAL_MAX_S)
        while not self.is_stopping:
            self._proxy.envoy.exited.clear()
            try:
                state = await self._check()
                await self._renew_token_if_needed()
                envoy = self._proxy.envoy
                self._last_response = (envoy, envoy.exit_count, self._clock())
            except AdminError as error:
                state = (
                    self._state
                    if self._is_within_grace
                    else EnvoyState(CheckStatus.DOWN, str(error))
                )
            if state != self._state and not self.is_stopping:
                self._state = state
                self.was_up |= state is READY
                level = logging.INFO if state is READY else logging.ERROR
                _LOG.log(level, "%s: %s", self._name, state.text)
                report(*state)
                backoff.reset()
            if await wait_event(self._proxy.envoy.exited, backoff.next_s()):
                backoff.reset()

    @property
    def _is_within_grace(self) -> bool:
        """Whether an unresponsive Envoy is still within its grace period.

        On a loaded host, the admin API can be slow while Envoy keeps serving traffic.
        """
        envoy, ends, at = self._last_response
        has_ended = self._proxy.envoy is envoy and envoy.exit_count != ends
        return not has_ended and self._clock() - at < UNRESPONSIVE_S

    async def _check(self) -> EnvoyState:
        if missing := await self._proxy.missing():
            addresses = ", ".join(sorted(missing))
            return EnvoyState(CheckStatus.DOWN, f"envoy is not listening on {addresses}")
        return await self.check_more()

    async def check_more(self) -> EnvoyState:
        """Hook for further checks once Envoy is listening. Raises AdminError or Refused."""
        return READY

    async def _renew_token_if_needed(self) -> None:
        """Renews the token if Envoy has been disconnected for a while, in case it has expired."""
        now = self._clock()
        members = self._proxy.members
        if not members.has_login or await self._proxy.admin.is_connected():
            self._connected_at = now
        elif now - self._connected_at > TOKEN_S:
            self._connected_at = now
            try:
                await members.renew_token()
            except KvError as error:
                _LOG.debug("cannot renew envoy's token: %s", error)
