"""Detects whether an application is reachable without going through its sidecar.

An application that listens on all addresses can be reached without encryption or authorization.
While no policy applies to it, that is logged once. Under a policy, the agent stops the application,
whichever of the two came first: removing it from the registry would leave its port open.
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
from kvstore.extensions.mesh.agent.envoy.addresses import format_address, parse_proc_address
from kvstore.extensions.mesh.agent.envoy.check import READY, EnvoyCheck, EnvoyState
from kvstore.extensions.mesh.agent.envoy.port_claims import parse_claims, socket_names
from kvstore.extensions.mesh.agent.envoy.proxied_instance import ProxiedInstance
from kvstore.extensions.mesh.agent.sidecar.environment import LOOPBACK
from kvstore.model.checks.interface import CheckStatus, GrpcProbe, HttpProbe, TcpProbe

_LOG = logging.getLogger(__name__)
_STARTING: Final = EnvoyState(CheckStatus.STARTING, "the application is not listening yet")
_STRICT: Final = "mutual TLS is required (STRICT)"
_REMEDY: Final = f"bind it to {LOOPBACK} only, as given in the HOST variable"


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
        self._is_server = any(
            isinstance(each.probe, HttpProbe | GrpcProbe | TcpProbe) for each in config.checks
        )
        """Whether the application is expected to listen. One that only makes calls never does."""

    async def check_more(self) -> EnvoyState:
        """Checks that the policies hold. Raises RegistrationRejectedError if they cannot."""
        service = self._config.service
        is_strict = await self._proxy.admin.rejects_plaintext()
        if is_strict and self._proxy.no_identity:
            text = f"{_STRICT}, but there is no certificate: {self._proxy.no_identity}"
            if not self.was_up:
                raise RegistrationRejectedError(f"cannot register {service}: {text}")
            return EnvoyState(CheckStatus.DOWN, text)
        if self._is_transparent:
            return READY
        listens, exposed = await asyncio.to_thread(self._application_listens)
        is_starting = self._is_server and not (listens or self.was_up)
        if not (exposed or is_starting):
            return READY
        has_policy = is_strict or await self._proxy.admin.enforces_policies()
        if is_starting:
            return _STARTING if has_policy else READY
        if has_policy:
            policy = _STRICT if is_strict else "an access policy applies to it"
            raise RegistrationRejectedError(
                f"cannot run {service}: {policy}, but the application listens on {exposed}, "
                f"bypassing its sidecar; {_REMEDY}, or use --transparent"
            )
        if not self._has_warned:
            self._has_warned = True
            _LOG.warning(
                "%s is reachable at %s, bypassing its sidecar's encryption, and will be stopped if "
                "a policy selects it; %s",
                service,
                exposed,
                _REMEDY,
            )
        return READY

    def _application_listens(self) -> tuple[bool, str]:
        """Returns whether the application is listening, and its non-loopback addresses."""
        listeners = {
            (address, port)
            for port in self._config.ports.values()
            for address in listening_at(port)
        }
        local = {each for each in listeners if ipaddress.ip_address(each[0]).is_loopback}
        exposed = listeners - local
        if exposed:  # a sidecar or gateway may use the same port number on another address
            exposed -= parse_claims(socket_names()).public
        return bool(local or exposed), ", ".join(format_address(*each) for each in sorted(exposed))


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
