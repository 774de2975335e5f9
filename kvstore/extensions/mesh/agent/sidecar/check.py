"""Detects whether an application is reachable without going through its sidecar.

An application that listens on all addresses can be reached without encryption or authorization,
which is logged once. Under STRICT mutual TLS, such an application is rejected at startup, or marked
DEGRADED if the policy is applied while it runs.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from kvstore.agent.interface import ServiceConfig
from kvstore.agent.runtime_interface import RegistrationRejectedError
from kvstore.extensions.mesh.agent.envoy.addresses import parse_proc_address
from kvstore.extensions.mesh.agent.envoy.check import READY, EnvoyCheck, EnvoyState
from kvstore.extensions.mesh.agent.envoy.proxied_instance import ProxiedInstance
from kvstore.extensions.mesh.agent.sidecar.environment import LOOPBACK
from kvstore.model.checks.interface import CheckStatus

_LOG = logging.getLogger(__name__)
_STARTING: Final = EnvoyState(CheckStatus.STARTING, "the application is not listening yet")


class SidecarCheck(EnvoyCheck):
    """The health monitor of one sidecar."""

    def __init__(
        self, config: ServiceConfig, proxy: ProxiedInstance, *, is_transparent: bool = False
    ) -> None:
        """`config` has the application's own ports. With `is_transparent`, the sidecar cannot be
        bypassed."""
        super().__init__(proxy, f"sidecar of {config.service}")
        self._config = config
        self._is_transparent = is_transparent
        self._has_warned = False

    async def check_more(self) -> EnvoyState:
        """Checks that the sidecar cannot be bypassed, if the policy requires mutual TLS."""
        is_strict = await self._proxy.admin.rejects_plaintext()
        if is_strict and self._proxy.no_identity:
            return self._reject(
                CheckStatus.DOWN, f"there is no certificate: {self._proxy.no_identity}"
            )
        if self._is_transparent:
            return READY
        listens, exposed = await asyncio.to_thread(self._application_listens)
        if exposed and is_strict:
            return self._reject(
                CheckStatus.DEGRADED,
                f"the application listens on {exposed}, bypassing its sidecar; bind it to "
                f"{LOOPBACK} only, as given in the HOST variable",
            )
        if exposed and not self._has_warned:
            self._has_warned = True
            _LOG.warning(
                "%s is reachable at %s, bypassing its sidecar's encryption and authorization; "
                "bind it to %s only, as given in the HOST variable",
                self._config.service,
                exposed,
                LOOPBACK,
            )
        return _STARTING if is_strict and not (listens or self.was_up) else READY

    def _reject(self, status: CheckStatus, reason: str) -> EnvoyState:
        """Reports a policy violation. Raises RegistrationRejectedError if the application has never
        been UP."""
        text = f"mutual TLS is required (STRICT), but {reason}"
        if not self.was_up:
            raise RegistrationRejectedError(f"cannot register {self._config.service}: {text}")
        return EnvoyState(status, text)

    def _application_listens(self) -> tuple[bool, str]:
        """Returns whether the application is listening, and its non-loopback addresses."""
        listeners = [
            (address, port)
            for port in self._config.ports.values()
            for address in listening_at(port)
        ]
        exposed = [
            f"{address}:{port}"
            for address, port in listeners
            if not ipaddress.ip_address(address).is_loopback
        ]
        return bool(listeners), ", ".join(exposed)


_TABLES: Final = ("tcp", "tcp6")
_LISTEN: Final = "0A"


def listening_at(port: int, proc_entry: str = "self") -> list[str]:
    """Returns the addresses on which a port is listening. `0.0.0.0` and `::` mean all.

    `proc_entry` is the /proc entry that selects the network namespace, such as `thread-self`.
    """
    addresses: list[str] = []
    for table in _TABLES:
        try:
            with Path(f"/proc/{proc_entry}/net/{table}").open() as lines:
                addresses += (ip for ip, number in read_listening(lines) if number == port)
        except FileNotFoundError:
            continue  # not Linux, or IPv6 is disabled
    return addresses


def read_listening(lines: Iterator[str]) -> Iterator[tuple[str, int]]:
    """Yields the address and port of each listening socket.

    The kernel lists these first, so the potentially many connections are never read.
    """
    next(lines, None)
    for line in lines:
        _, local, _, state, *_ = line.split()
        if state != _LISTEN:
            return
        yield parse_proc_address(local)
