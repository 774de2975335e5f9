"""Detects whether an application is reachable without going through its sidecar.

An application that listens on all addresses can be reached without encryption or authorization.
While no policy applies to it, that is logged once. Under a policy, the agent stops the application,
whichever of the two came first: removing it from the registry would leave its port open.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from kvstore.agent.config import ServiceConfig
from kvstore.agent.registration import RegistrationRejectedError
from kvstore.extensions.mesh.agent.envoy.addresses import format_address
from kvstore.extensions.mesh.agent.envoy.check import READY, EnvoyCheck, EnvoyState
from kvstore.extensions.mesh.agent.envoy.port_claims import parse_claims, socket_names
from kvstore.extensions.mesh.agent.envoy.proxied_instance import ProxiedInstance
from kvstore.extensions.mesh.agent.sidecar.environment import LOOPBACK
from kvstore.extensions.mesh.agent.sidecar.sockets import exposed_by_application, listening_at
from kvstore.extensions.mesh.protocols import declares_protocol
from kvstore.model.checks.spec import GrpcProbe, HttpProbe, TcpProbe
from kvstore.model.checks.thresholds import CheckStatus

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
        self._undeclared = {it for name, it in config.ports.items() if not declares_protocol(name)}
        self._is_server = any(
            isinstance(each.probe, HttpProbe | GrpcProbe | TcpProbe) for each in config.checks
        )
        """Whether the application is expected to listen. One that only makes calls never does."""

    async def check_more(self) -> EnvoyState:
        """Checks that the policies hold. Raises RegistrationRejectedError if they cannot."""
        service = self._config.service
        await self._report_other_protocols()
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
        sockets = [each for port in self._config.ports.values() for each in listening_at(port)]
        exposed = {(each.address, each.port) for each in exposed_by_application(sockets)}
        if exposed:  # a sidecar or gateway may use the same port number on another address
            exposed -= parse_claims(socket_names()).public
        listens = bool(exposed) or any(each.is_loopback for each in sockets)
        return listens, ", ".join(format_address(*each) for each in sorted(exposed))

    async def _report_other_protocols(self) -> None:
        """Logs once for each port that declares no protocol that it has rejected other traffic."""
        if not self._undeclared:
            return
        for port in self._undeclared & await self._proxy.admin.ports_with_protocol_errors():
            self._undeclared.remove(port)
            _LOG.warning(
                "the sidecar of %s rejected a connection to port %d that did not carry valid HTTP; "
                "if the application uses another protocol, name the port: --port tcp=%d",
                self._config.service,
                port,
                port,
            )
