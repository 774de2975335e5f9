"""An application's sidecar: an Envoy that proxies its inbound and outbound traffic.

open   reserves addresses, obtains a certificate and starts Envoy;
       the agent then starts the application and registers its service
quiet  after deregistration, waits until traffic stops;
       the agent then stops the application
close  stops Envoy
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from kvstore.agent.config import MeshConfig, OpenPort, ServiceConfig
from kvstore.client.aio import AsyncClient
from kvstore.extensions.mesh.agent.envoy.addresses import format_address, listening_ip
from kvstore.extensions.mesh.agent.envoy.binary import find_envoy
from kvstore.extensions.mesh.agent.envoy.check import ReportState
from kvstore.extensions.mesh.agent.envoy.members import system_ca_bundle
from kvstore.extensions.mesh.agent.envoy.proxied_instance import (
    ProxiedInstance,
    UpdateRegistration,
    failed,
)
from kvstore.extensions.mesh.agent.envoy.proxy import Proxy
from kvstore.extensions.mesh.agent.sidecar.bootstrap import Inbound, SidecarContext, bootstrap
from kvstore.extensions.mesh.agent.sidecar.check import SidecarCheck
from kvstore.extensions.mesh.agent.sidecar.environment import LOOPBACK, UpstreamAddress, variables
from kvstore.extensions.mesh.agent.sidecar.outbound import allocate_upstreams, offset_port
from kvstore.extensions.mesh.resources.common_types import APP_PORTS_KEY
from kvstore.model.checks.spec import Check, TcpProbe

if TYPE_CHECKING:
    from kvstore.extensions.mesh.agent.shared_proxy.shared_envoy import SharedEnvoy
    from kvstore.extensions.mesh.agent.transparent.interception import Interception


_LOG = logging.getLogger(__name__)

LAST_RESPONSES_S: Final = 1.0
"""Time allowed for Envoy to deliver the last responses after the application exits."""
IDLE_S: Final = 0.1
"""Time without requests after which draining is complete."""


class Sidecar:
    """One application's sidecar. Must be closed, even if it was never opened."""

    check_name: Final = "sidecar"
    """Check name under which the sidecar's health is reported."""

    def __init__(
        self,
        config: ServiceConfig,
        client: AsyncClient,
        *,
        stop_with_agent: bool,
        has_process: bool = True,
        local_services: Iterable[ServiceConfig] = (),
        shared: SharedEnvoy | None = None,
        agent_ports: Iterable[OpenPort] = (),
    ) -> None:
        """`config` is the user's configuration, with an ID and an address. Raises StartError.

        `has_process` is whether the agent starts the application, and `local_services` are all of
        the agent's services. Without `shared`, the sidecar runs a dedicated Envoy. `agent_ports`
        are the agent's own listeners.
        """
        self.application = replace(config, checks=config.checks or (Check(TcpProbe()),))
        """The service with the application's own ports. The default health check is a TCP check."""
        self.registered = self.application
        """The registration to publish, final once the sidecar is open."""
        self.application_ip: Final = LOOPBACK
        self.environment: Mapping[str, str] = {}
        """Environment variables for the application."""
        self._mesh = config.mesh or MeshConfig()
        self._uses_same_port = self._mesh.transparent and has_process
        """Whether the application has its own network namespace, so that the sidecar can use the
        same port."""
        self._client = client
        self._local_services = local_services
        self._agent_ports = agent_ports
        self.interception: Interception | None = None
        """Set if the application's traffic is intercepted transparently."""
        self._proxy: ProxiedInstance
        if shared:
            self._proxy = shared.slot(self.application)
        else:
            binary = find_envoy(self._mesh.envoy)
            own = Proxy(self.application, client, binary, stop_with_agent=stop_with_agent)
            self._proxy = own
            if self._mesh.transparent:
                from kvstore.extensions.mesh.agent.transparent.interception import Interception

                self.interception = Interception(
                    self.application, client, own, has_process=has_process
                )
        self.admin: Final = self._proxy.admin
        self.report_issuers: Final = self._proxy.issuers.report
        self.claims: Final = self._proxy.reserved.claims
        self.inherited: Final = self.claims.descriptors
        self._check: SidecarCheck | None = None

    # ---- startup -------------------------------------------------------------------------------

    async def open(self) -> None:
        """Starts Envoy and waits until it accepts connections. Raises StartError."""
        proxy = self._proxy
        proxy.watch_access_log(self._mesh.access_log)
        await proxy.get_identity()
        context = SidecarContext(
            inbound=self._find_inbound(), identity="", authorities=system_ca_bundle()
        )
        if self.interception:
            upstreams = await self.interception.open(context.inbound, self._agent_ports)
            context = self.interception.extend_context(context)
        else:
            routes = await allocate_upstreams(
                self.application, self._client, proxy.reserved, self._local_services
            )
            upstreams = [route.upstream for route in routes]
            proxy_port = proxy.reserved.reserve_port(LOOPBACK, 0)
            await self.claims.add_private((*self.application.ports.values(), proxy_port))
            context = replace(
                context,
                outbound=tuple(each for route in routes for each in route.outbound),
                proxy=format_address(LOOPBACK, proxy_port),
            )
        self.registered = self._as_registered(context.inbound)
        hosts = proxy.members.hosts
        self.environment = variables(
            self.application.port, upstreams, context.proxy, hosts, os.environ
        )
        self._check = SidecarCheck(
            self.application, proxy, is_transparent=self.interception is not None
        )

        def build_bootstrap(identity: str, socket: str) -> dict[str, Any]:
            now = self.interception.extend_context(context) if self.interception else context
            now = replace(now, identity=identity)
            return bootstrap(self.application, now, proxy.members.cluster(), socket)

        await proxy.start(build_bootstrap, context.listens)
        proxy.report_traffic()
        self._log_addresses(upstreams)

    def _find_inbound(self) -> tuple[Inbound, ...]:
        """Allocates the inbound ports, preferring the application's port plus 10000.

        If the application has its own network namespace, the sidecar uses the same port number.
        """
        ip = listening_ip(self.application.address)
        inbound = []
        for name, port in self.application.ports.items():
            configured = self._mesh.ports.get(name)
            preferred = port if self._uses_same_port else offset_port(port)
            taken = self._proxy.reserved.reserve_port(ip, configured or preferred)
            if configured and taken != configured:
                raise failed(f"--sidecar-port: {format_address(ip, configured)} is already in use")
            self.claims.add_public(ip, taken)
            inbound.append(Inbound(name, port, ip, taken))
        return tuple(inbound)

    def _as_registered(self, inbound: tuple[Inbound, ...]) -> ServiceConfig:
        application_ports = " ".join(f"{each.name}={each.port}" for each in inbound)
        return replace(
            self.application,
            ports={each.name: each.listen for each in inbound},
            metadata={
                **self.application.metadata,
                APP_PORTS_KEY: application_ports,
                **self._proxy.tls_metadata,
            },
        )

    def _log_addresses(self, upstreams: Iterable[UpstreamAddress]) -> None:
        application, registered = self.application, self.registered
        _LOG.info(
            "the sidecar of %s accepts inbound traffic at %s",
            application.service,
            format_address(registered.address, registered.port),
        )
        for variable_prefix, ip, ports in upstreams:
            port = next(iter(ports.values()))
            _LOG.info("%s_ADDRESS is %s", variable_prefix, format_address(ip, port))
        for name in ("http_proxy", "HTTP_PROXY"):
            if os.environ.get(name):  # do not log the value, which may contain a password
                _LOG.warning("the sidecar overrides the proxy set in %s", name)
                break

    # ---- monitoring ----------------------------------------------------------------------------

    async def monitor(self, report: ReportState, update_registration: UpdateRegistration) -> None:
        """Monitors the sidecar, reporting health and registration changes. Runs until canceled or
        Refused."""
        assert self._check is not None
        self._proxy.retry_identity(self.registered, update_registration)
        await self._check.run(report)

    # ---- shutdown ------------------------------------------------------------------------------

    async def drain(self, timeout_s: float, *, all_acknowledged: bool) -> None:
        """Waits until the deregistered application can be stopped safely."""
        if all_acknowledged:
            await self.wait_idle(timeout_s)
            return
        _LOG.info(
            "draining %s for %.1f s because not all clients acknowledged",
            self.application.service,
            timeout_s,
        )
        await asyncio.sleep(timeout_s)

    async def wait_idle(self, timeout_s: float) -> None:
        """Waits until there are no new or in-flight requests, or until `timeout_s` elapses."""
        await self._proxy.wait_idle(self.admin.requests, IDLE_S, timeout_s)

    async def close(self) -> None:
        """Stops Envoy after it has delivered the last responses, and releases all resources."""
        if self._proxy.envoy.is_running:
            await self.wait_idle(LAST_RESPONSES_S)
        await self._proxy.close()
        if self.interception:
            await self.interception.close()
