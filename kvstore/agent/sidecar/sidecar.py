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
from kvstore.agent.envoy import limits
from kvstore.agent.envoy.addresses import listening_ip, spelled
from kvstore.agent.envoy.binary import find_envoy
from kvstore.agent.envoy.check import ReportState
from kvstore.agent.envoy.fronted import Change, Fronted
from kvstore.agent.envoy.members import system_authorities
from kvstore.agent.envoy.proxy import Proxy
from kvstore.agent.exits import AgentExit, StartError
from kvstore.agent.sidecar.bootstrap import Inbound, Surroundings, bootstrap
from kvstore.agent.sidecar.check import SidecarCheck
from kvstore.agent.sidecar.environment import LOOPBACK, Reached, variables
from kvstore.agent.sidecar.outbound import beside, find_ways
from kvstore.client.aio import AsyncClient
from kvstore.mesh.shapes import USUAL_PORTS
from kvstore.model.checks.spec import Check, TcpProbe

if TYPE_CHECKING:
    from kvstore.agent.shared.seat import SharedEnvoy
    from kvstore.agent.transparent.enclosure import Enclosure

__all__ = ("Sidecar",)

_LOG = logging.getLogger(__name__)


class Sidecar:
    """One application's sidecar. Must be closed, even if it was never opened."""

    word: Final = "sidecar"
    """Check name under which the sidecar's health is reported."""

    def __init__(
        self,
        config: ServiceConfig,
        client: AsyncClient,
        *,
        stop_with_agent: bool,
        has_program: bool = True,
        neighbours: Iterable[ServiceConfig] = (),
        shared: SharedEnvoy | None = None,
        agent_ports: Iterable[OpenPort] = (),
    ) -> None:
        """`config` is the user's configuration, with an ID and an address. Raises StartError.

        `has_program` is whether the agent starts the application, and `neighbours` are all of the
        agent's services. Without `shared`, the sidecar runs a dedicated Envoy. `agent_ports` are
        the agent's own listeners.
        """
        self.program = replace(config, checks=config.checks or (Check(TcpProbe()),))
        """The service with the application's own ports. The default health check is a TCP check."""
        self.registered = self.program
        """The registration to publish, final once the sidecar is open."""
        self.program_ip: Final = LOOPBACK
        self.environment: Mapping[str, str] = {}
        """Environment variables for the application."""
        self._mesh = config.mesh or MeshConfig()
        self._leaves_port = self._mesh.transparent and has_program
        """Whether the application has its own network namespace, so that the sidecar can use the
        same port."""
        self._client = client
        self._neighbours = neighbours
        self._agent_ports = agent_ports
        self.enclosure: Enclosure | None = None
        """Set if the application's traffic is intercepted transparently."""
        self._proxy: Fronted
        if shared:
            self._proxy = shared.seat(self.program)
        else:
            binary = find_envoy(self._mesh.envoy)
            own = Proxy(self.program, client, binary, stop_with_agent=stop_with_agent)
            self._proxy = own
            if self._mesh.transparent:
                from kvstore.agent.transparent.enclosure import Enclosure

                self.enclosure = Enclosure(self.program, client, own, has_program=has_program)
        self.admin: Final = self._proxy.admin
        self.issuers: Final = self._proxy.issuers
        self.claims: Final = self._proxy.reserved.claims
        self._check: SidecarCheck | None = None

    # ---- startup -------------------------------------------------------------------------------

    async def open(self) -> None:
        """Starts Envoy and waits until it accepts connections. Raises StartError."""
        proxy = self._proxy
        proxy.keep_log(self._mesh.access_log)
        await proxy.get_identity()
        around = Surroundings(
            inbound=self._find_inbound(), identity="", authorities=system_authorities()
        )
        if self.enclosure:
            reached = await self.enclosure.open(around.inbound, self._agent_ports)
            around = self.enclosure.surround(around)
        else:
            ways = await find_ways(self.program, self._client, proxy.reserved, self._neighbours)
            reached = [way.reached for way in ways]
            proxy_port = proxy.reserved.take_port(LOOPBACK, 0)
            await self.claims.add_private((*self.program.ports.values(), proxy_port))
            around = replace(
                around,
                outbound=tuple(each for way in ways for each in way.outbound),
                proxy=spelled(LOOPBACK, proxy_port),
            )
        self.registered = self._as_registered(around.inbound)
        hosts = proxy.members.hosts
        self.environment = variables(self.program.port, reached, around.proxy, hosts, os.environ)
        self._check = SidecarCheck(self.program, proxy, is_enclosed=self.enclosure is not None)

        def make(identity: str, socket: str) -> dict[str, Any]:
            now = self.enclosure.surround(around) if self.enclosure else around
            now = replace(now, identity=identity)
            return bootstrap(self.program, now, proxy.members.cluster(), socket)

        await proxy.start(make, around.listens)
        proxy.report_calls()
        self._say_where(reached)

    def _find_inbound(self) -> tuple[Inbound, ...]:
        """Allocates the inbound ports, preferring the application's port plus 10000.

        If the application has its own network namespace, the sidecar uses the same port number.
        """
        ip = listening_ip(self.program.address)
        found = []
        for name, port in self.program.ports.items():
            given = self._mesh.ports.get(name)
            usual = port if self._leaves_port else beside(port)
            taken = self._proxy.reserved.take_port(ip, given or usual)
            if given and taken != given:
                raise _failed(f"--sidecar-port: {spelled(ip, given)} is already in use")
            self.claims.add_public(ip, taken)
            found.append(Inbound(name, port, ip, taken))
        return tuple(found)

    def _as_registered(self, inbound: tuple[Inbound, ...]) -> ServiceConfig:
        usual = " ".join(f"{each.name}={each.port}" for each in inbound)
        return replace(
            self.program,
            ports={each.name: each.listen for each in inbound},
            metadata={**self.program.metadata, USUAL_PORTS: usual, **self._proxy.proof},
        )

    def _say_where(self, reached: Iterable[Reached]) -> None:
        program, registered = self.program, self.registered
        _LOG.info(
            "the sidecar of %s accepts inbound traffic at %s",
            program.service,
            spelled(registered.address, registered.port),
        )
        for word, ip, ports in reached:
            port = next(iter(ports.values()))
            _LOG.info("%s_ADDRESS is %s", word, spelled(ip, port))
        for name in ("http_proxy", "HTTP_PROXY"):
            if os.environ.get(name):  # do not log the value, which may contain a password
                _LOG.warning("the sidecar overrides the proxy set in %s", name)
                break

    # ---- monitoring ----------------------------------------------------------------------------

    async def keep(self, tell: ReportState, change: Change) -> None:
        """Monitors the sidecar, reporting health and registration changes. Runs until canceled or
        Refused."""
        assert self._check is not None
        self._proxy.join(self.registered, change)
        await self._check.keep(tell)

    # ---- shutdown ------------------------------------------------------------------------------

    async def drain(self, timeout_s: float, *, everyone_knows: bool) -> None:
        """Waits until the deregistered application can be stopped safely."""
        if everyone_knows:
            await self.quiet(timeout_s)
            return
        _LOG.info(
            "draining %s for %.1f s because not all clients acknowledged",
            self.program.service,
            timeout_s,
        )
        await asyncio.sleep(timeout_s)

    async def quiet(self, timeout_s: float) -> None:
        """Waits until there are no new or in-flight requests, or until `timeout_s` elapses."""
        await self._proxy.quiet(self.admin.requests, limits.QUIET_S, timeout_s)

    async def close(self) -> None:
        """Stops Envoy after it has delivered the last responses, and releases all resources."""
        if self._proxy.envoy.is_running:
            await self.quiet(limits.LAST_ANSWERS_S)
        await self._proxy.close()
        if self.enclosure:
            await self.enclosure.close()


def _failed(sentence: str) -> StartError:
    return StartError(AgentExit.FAILED, sentence)
