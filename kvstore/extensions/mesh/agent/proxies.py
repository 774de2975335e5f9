"""Creates and closes the sidecars or the gateway of one agent, and their metrics endpoint."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from kvstore.agent.config import AgentConfig, OpenPort, ServiceConfig, parse_listen
from kvstore.agent.exits import AgentExit, StartError
from kvstore.base.async_import import load
from kvstore.base.extras import missing_extra
from kvstore.client.aio import AsyncClient

if TYPE_CHECKING:
    from kvstore.extensions.mesh.agent.gateway.gateway import Gateway
    from kvstore.extensions.mesh.agent.metrics import MetricsServer
    from kvstore.extensions.mesh.agent.shared_proxy.shared_envoy import SharedEnvoy
    from kvstore.extensions.mesh.agent.sidecar.sidecar import Sidecar


async def _load_with_xds(module: str, feature: str) -> None:
    """Loads a module that imports Envoy's messages. Raises StartError if they are missing."""
    try:
        await load(module)
    except ImportError:
        raise StartError(AgentExit.FAILED, missing_extra(feature, "mesh")) from None


class Envoys:
    """The mesh's `kvstore.agent.addon.ProxyGroup`."""

    def __init__(
        self, config: AgentConfig, client: AsyncClient, shared: SharedEnvoy | None
    ) -> None:
        """`shared` is the Envoy of all applications, with `one_envoy`."""
        self._config = config
        self._client = client
        self._shared = shared
        self._proxies: list[Sidecar | Gateway] = []
        self._metrics: MetricsServer | None = None

    @classmethod
    async def prepare(cls, config: AgentConfig, client: AsyncClient) -> Envoys:
        """Creates the group. Raises StartError."""
        if not config.one_envoy:
            return cls(config, client, None)
        await _load_with_xds("kvstore.extensions.mesh.agent.shared_proxy.shared_envoy", "one_envoy")
        from kvstore.extensions.mesh.agent.shared_proxy.shared_envoy import SharedEnvoy

        sharing = [each for each in config.services if each.mesh]
        shared = SharedEnvoy(sharing, client, stop_with_agent=config.stop_with_agent)
        return cls(config, client, shared)

    async def create(self, service: ServiceConfig) -> Sidecar | Gateway | None:
        config = self._config
        proxy: Sidecar | Gateway
        if service.edge:
            await _load_with_xds("kvstore.extensions.mesh.agent.gateway.gateway", "a gateway")
            from kvstore.extensions.mesh.agent.gateway.gateway import Gateway

            proxy = Gateway(service, self._client, stop_with_agent=config.stop_with_agent)
        elif service.mesh:
            await load("kvstore.extensions.mesh.agent.sidecar.sidecar")
            if service.mesh.transparent:
                await load("kvstore.extensions.mesh.agent.transparent.interception")
            from kvstore.extensions.mesh.agent.sidecar.sidecar import Sidecar

            proxy = Sidecar(
                service,
                self._client,
                stop_with_agent=config.stop_with_agent,
                has_process=bool(service.command or config.command),
                local_services=config.services,
                shared=self._shared,
                agent_ports=self._agent_ports(),
            )
        else:
            return None
        self._proxies.append(proxy)
        return proxy

    def _agent_ports(self) -> list[OpenPort]:
        if not self._config.metrics_listen:
            return []
        ip, port = parse_listen(self._config.metrics_listen)
        return [OpenPort(port, "tcp", "" if ip == "::" else ip)]  # :: also accepts IPv4

    async def start(self) -> None:
        if not self._config.metrics_listen:
            return
        await load("kvstore.extensions.mesh.agent.metrics")
        from kvstore.extensions.mesh.agent.metrics import MetricsServer

        callers = {
            f"{each.application.service}.{each.application.namespace}": each.admin
            for each in self._proxies
        }
        self._metrics = MetricsServer(parse_listen(self._config.metrics_listen), callers)

    async def close(self) -> None:
        if self._metrics:
            await self._metrics.close()
        await asyncio.gather(*(each.close() for each in self._proxies))
        if self._shared:
            await self._shared.close()
