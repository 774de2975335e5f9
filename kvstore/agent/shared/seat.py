"""An Envoy shared by all workloads of an agent, and each workload's slot in it.

A slot acts as a sidecar, with its own addresses and certificate. Envoy identifies the calling
workload by the destination address and uses that workload's certificate upstream. It starts once
all workloads have supplied their configuration.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from kvstore.agent.config import MeshConfig, ServiceConfig
from kvstore.agent.envoy import limits
from kvstore.agent.envoy.addresses import ReservedAddresses
from kvstore.agent.envoy.admin import Admin, AdminError, ask_envoy
from kvstore.agent.envoy.binary import find_envoy
from kvstore.agent.envoy.bootstrap import KEYS_SOCKET, bootstrap
from kvstore.agent.envoy.fronted import Fronted, Make
from kvstore.agent.envoy.members import DISCOVERY, Members
from kvstore.agent.envoy.process import Envoy
from kvstore.agent.envoy.proxy import Proxy
from kvstore.agent.shared.answers import KEPT_S, Answers
from kvstore.agent.shared.names import MARK, marked
from kvstore.agent.shared.relay import Relay
from kvstore.client.aio import AsyncClient
from kvstore.client.base import connection_of

__all__ = ("Seat", "SharedEnvoy")

_NAME: Final = "this-machine"
"""Name of the shared Envoy in logs, its runtime directory and its xDS node."""


class SharedEnvoy:
    """An Envoy shared by several workloads. Close it after their slots, even if it was never
    started."""

    def __init__(
        self, services: Sequence[ServiceConfig], client: AsyncClient, *, stop_with_agent: bool
    ) -> None:
        """`services` must have IDs and addresses, and each must take a slot. Raises StartError."""
        mesh = services[0].mesh or MeshConfig()
        self._share = mesh.share
        self._client = client
        config = ServiceConfig(service=_NAME, ports=services[0].ports, mesh=mesh)
        binary = find_envoy(mesh.envoy)
        self.proxy: Final = Proxy(config, client, binary, stop_with_agent=stop_with_agent)
        self.relay: Final = Relay(connection_of(client))
        self.taken: Final[set[tuple[str, int]]] = set()
        """The addresses that Envoy listens on."""
        admin = partial(ask_envoy, self.proxy.directory / "admin.sock")
        self.answers: Final = Answers(admin, lambda: (self.proxy.envoy, self.proxy.envoy.ends))
        self._expected = self._waiting = len(services)
        self._clusters: list[Mapping[str, Any]] = []
        """Static clusters other than the relay."""
        self._started = asyncio.Event()

    def seat(self, config: ServiceConfig) -> Seat:
        """Returns the slot for one workload."""
        return Seat(self, config, self._client)

    async def take(self, mark: str, told: Mapping[str, Any]) -> None:
        """Adds a workload's bootstrap configuration and waits until the shared Envoy has started.
        Raises StartError."""
        self.describe(mark, told)
        self._clusters += (
            _named(each, marked(each["name"], mark))
            for each in told["static_resources"]["clusters"]
            if each["name"] != DISCOVERY
        )
        self._expected -= 1
        if self._expected:
            await self._started.wait()
            return
        await self.relay.open(self.proxy.directory / "members.sock")
        await self.proxy.start(self._make, frozenset())
        self._started.set()

    def seated(self) -> None:
        """Records that one more workload is ready."""
        self._waiting -= 1
        if not self._waiting:
            self.answers.kept_s = KEPT_S

    def describe(self, mark: str, told: Mapping[str, Any]) -> None:
        """Passes a workload's xDS node to the relay."""
        node = dict(told["node"])
        about = dict(node["metadata"]["kvstore"])
        if tracing := about["tracing"]:
            about["tracing"] = {**tracing, "cluster": marked(tracing["cluster"], mark)}
        self.relay.describe(mark, {**node, "metadata": {"kvstore": about}})

    def _make(self, _identity: str, socket: str) -> dict[str, Any]:
        who = {"id": _NAME, "cluster": _NAME}
        relay = {
            "name": DISCOVERY,
            "type": "STATIC",
            "connect_timeout": f"{limits.CONNECT_S}s",
            "typed_extension_protocol_options": _HTTP2,
            "load_assignment": {
                "cluster_name": DISCOVERY,
                "endpoints": [{"lb_endpoints": [{"endpoint": {"address": self._members}}]}],
            },
        }
        return bootstrap(who, socket, (relay, *self._clusters), self._share)

    @property
    def _members(self) -> dict[str, Any]:
        return {"pipe": {"path": str(self.proxy.directory / "members.sock")}}

    async def close(self) -> None:
        """Stops Envoy and releases all resources."""
        await self.proxy.close()
        await self.relay.close()


_OPTIONS: Final = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
_HTTP2: Final = {
    _OPTIONS: {
        "@type": f"type.googleapis.com/{_OPTIONS}",
        "explicit_http_config": {"http2_protocol_options": {}},
    }
}


def _named(cluster: Mapping[str, Any], name: str) -> dict[str, Any]:
    """Returns a copy of a cluster with a different name."""
    assignment = {**cluster["load_assignment"], "cluster_name": name}
    return {**cluster, "name": name, "load_assignment": assignment}


class _Members(Members):
    """The control plane as seen from a slot, where the relay connects instead of Envoy."""

    @property
    def has_login(self) -> bool:
        """Always False, because the relay authenticates."""
        return False


class Seat(Fronted):
    """One workload's slot in the shared Envoy."""

    def __init__(self, shared: SharedEnvoy, config: ServiceConfig, client: AsyncClient) -> None:
        """`config` must have an ID and an address."""
        self._shared = shared
        # The port makes the prefix unique on this host.
        self._mark = f"{config.service}-{config.port}"
        directory = shared.proxy.directory
        self._own = directory / str(config.port)
        self._own.mkdir(0o700)
        super().__init__(
            config,
            client,
            directory=directory,
            admin=Admin(
                directory / "admin.sock",
                f"{self._mark}{MARK}",
                config.ports.values(),
                shared.answers.ask,
            ),
            members=_Members(connection_of(client), directory),
            reserved=ReservedAddresses(shared.taken),
            identity=self._own / "identity",
            keys=self._own / KEYS_SOCKET,
        )
        self._make: Make | None = None

    @property
    def envoy(self) -> Envoy:
        return self._shared.proxy.envoy

    async def start(self, make: Make, listens: frozenset[str]) -> None:
        self._make, self._listens = make, listens
        self.begin(self.issuers.keep(), "JWKS server")
        await self._shared.take(self._mark, self._told(self._shown_identity))
        await self._wait_ready(self.envoy, self.admin)
        self._shared.seated()

    def _told(self, identity: str) -> Mapping[str, Any]:
        """Returns the bootstrap configuration that a dedicated Envoy would use."""
        assert self._make is not None
        return self._make(identity, str(self._own / "admin.sock"))

    async def _show(self, identity: str) -> Awaitable[None]:
        self._shared.describe(self._mark, self._told(identity))
        self._shared.relay.ask_again()
        # Advertise mutual TLS only once Envoy accepts it. Under some policies it never will, so
        # limit the wait.
        clock = asyncio.get_running_loop().time
        end = clock() + limits.PATIENCE_S
        while clock() < end:
            with suppress(AdminError):
                if await self.admin.knows_certificates():
                    break
            await asyncio.sleep(limits.READY_LOOK_S)
        return asyncio.sleep(0)

    async def close(self) -> None:
        await self._end_tasks()
        self.reserved.close()
