"""An Envoy shared by all workloads of an agent, and each workload's slot in it.

A slot acts as a sidecar, with its own addresses and certificate. Envoy identifies the calling
workload by the destination address and uses that workload's certificate upstream. It starts once
all workloads have supplied their configuration.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from kvstore.agent.config import MeshConfig, ServiceConfig
from kvstore.base.tasks import shielded
from kvstore.client.aio import AsyncClient
from kvstore.client.base import connection_of
from kvstore.extensions.mesh.agent.envoy import limits
from kvstore.extensions.mesh.agent.envoy.addresses import ReservedAddresses
from kvstore.extensions.mesh.agent.envoy.admin import Admin, AdminError, SendRequest, admin_request
from kvstore.extensions.mesh.agent.envoy.binary import find_envoy
from kvstore.extensions.mesh.agent.envoy.bootstrap import KEYS_SOCKET, bootstrap, socket_cluster
from kvstore.extensions.mesh.agent.envoy.members import DISCOVERY, Members
from kvstore.extensions.mesh.agent.envoy.process import Envoy
from kvstore.extensions.mesh.agent.envoy.proxied_instance import BootstrapBuilder, ProxiedInstance
from kvstore.extensions.mesh.agent.envoy.proxy import Proxy
from kvstore.extensions.mesh.agent.shared_proxy.names import SEPARATOR, prefixed
from kvstore.extensions.mesh.agent.shared_proxy.relay import Relay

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
        self._resources = mesh.share
        self._client = client
        config = ServiceConfig(service=_NAME, ports=services[0].ports, mesh=mesh)
        binary = find_envoy(mesh.envoy)
        self.proxy: Final = Proxy(config, client, binary, stop_with_agent=stop_with_agent)
        self.relay: Final = Relay(connection_of(client))
        self.taken: Final[set[tuple[str, int]]] = set()
        """The addresses that Envoy listens on."""
        admin = partial(admin_request, self.proxy.directory / "admin.sock")
        self.admin_cache: Final = AdminCache(
            admin, lambda: (self.proxy.envoy, self.proxy.envoy.exit_count)
        )
        self._expected = self._waiting = len(services)
        self._clusters: list[Mapping[str, Any]] = []
        """Static clusters other than the relay."""
        self._started = asyncio.Event()

    def slot(self, config: ServiceConfig) -> SharedEnvoySlot:
        """Returns the slot for one workload."""
        return SharedEnvoySlot(self, config, self._client)

    async def add_workload(self, prefix: str, config_dict: Mapping[str, Any]) -> None:
        """Adds a workload's bootstrap configuration and waits until the shared Envoy has started.
        Raises StartError."""
        self.describe(prefix, config_dict)
        self._clusters += (
            _named(each, prefixed(each["name"], prefix))
            for each in config_dict["static_resources"]["clusters"]
            if each["name"] != DISCOVERY
        )
        self._expected -= 1
        if self._expected:
            await self._started.wait()
            return
        await self.relay.open(self.proxy.directory / "members.sock")
        await self.proxy.start(self._bootstrap, frozenset())
        self._started.set()

    def slot_ready(self) -> None:
        """Records that one more workload is ready."""
        self._waiting -= 1
        if not self._waiting:
            self.admin_cache.ttl_s = CACHE_TTL_S

    def describe(self, prefix: str, config_dict: Mapping[str, Any]) -> None:
        """Passes a workload's xDS node to the relay."""
        node = dict(config_dict["node"])
        metadata = dict(node["metadata"]["kvstore"])
        if tracing := metadata["tracing"]:
            metadata["tracing"] = {**tracing, "cluster": prefixed(tracing["cluster"], prefix)}
        self.relay.describe(prefix, {**node, "metadata": {"kvstore": metadata}})

    def _bootstrap(self, _identity: str, socket: str) -> dict[str, Any]:
        node_info = {"id": _NAME, "cluster": _NAME}
        relay = socket_cluster(DISCOVERY, str(self.proxy.directory / "members.sock"), is_grpc=True)
        return bootstrap(node_info, socket, (relay, *self._clusters), self._resources)

    async def close(self) -> None:
        """Stops Envoy and releases all resources."""
        await self.proxy.close()
        await self.relay.close()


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


class SharedEnvoySlot(ProxiedInstance):
    """One workload's slot in the shared Envoy."""

    def __init__(self, shared: SharedEnvoy, config: ServiceConfig, client: AsyncClient) -> None:
        """`config` must have an ID and an address."""
        self._shared = shared
        # The port makes the prefix unique on this host.
        self._prefix = f"{config.service}-{config.port}"
        directory = shared.proxy.directory
        self._directory = directory / str(config.port)
        self._directory.mkdir(0o700)
        super().__init__(
            config,
            client,
            directory=directory,
            admin=Admin(
                directory / "admin.sock",
                f"{self._prefix}{SEPARATOR}",
                config.ports.values(),
                shared.admin_cache.request,
            ),
            members=_Members(connection_of(client), directory),
            reserved=ReservedAddresses(shared.taken),
            identity=self._directory / "identity",
            keys=self._directory / KEYS_SOCKET,
        )

    @property
    def envoy(self) -> Envoy:
        return self._shared.proxy.envoy

    async def start(self, build_bootstrap: BootstrapBuilder, listens: frozenset[str]) -> None:
        self._build_bootstrap, self._listens = build_bootstrap, listens
        self.spawn(self.issuers.serve(), "JWKS server")
        await self._shared.add_workload(self._prefix, self._bootstrap(self._active_identity))
        await self._wait_ready(self.envoy, self.admin)
        self._shared.slot_ready()

    def _bootstrap(self, identity: str) -> Mapping[str, Any]:
        """Returns the bootstrap configuration that a dedicated Envoy would use."""
        assert self._build_bootstrap is not None
        return self._build_bootstrap(identity, str(self._directory / "admin.sock"))

    async def _use_certificate(self, identity: str) -> Awaitable[None]:
        self._shared.describe(self._prefix, self._bootstrap(identity))
        self._shared.relay.force_reconnect()
        # Advertise mutual TLS only once Envoy accepts it. Under some policies it never will, so
        # limit the wait.
        clock = asyncio.get_running_loop().time
        end = clock() + limits.STARTUP_WARNING_S
        while clock() < end:
            with suppress(AdminError):
                if await self.admin.accepts_mutual_tls():
                    break
            await asyncio.sleep(limits.READY_POLL_S)
        return asyncio.sleep(0)

    async def close(self) -> None:
        await super().close()
        self.reserved.close()


# ---- admin cache --------------------------------------------------------------------------------
# A short-lived cache of the shared Envoy's admin responses, since all workloads send the same
# requests.


CACHE_TTL_S: Final = 1.0
_CACHEABLE: Final = ("/ready", "/listeners", "/config_dump")
"""Paths whose responses change slowly. All others bypass the cache."""


class _CacheEntry(NamedTuple):
    """A cached or in-flight response."""

    response: asyncio.Future[str]
    run: object
    """Identifies the Envoy process that produced it."""
    expires_at: float


class AdminCache:
    """The admin response cache of one Envoy."""

    def __init__(self, send: SendRequest, run: Callable[[], object]) -> None:
        """`run` returns a value that changes whenever Envoy is restarted or replaced."""
        self._send = send
        self._run = run
        self._entries: dict[str, _CacheEntry] = {}
        self.ttl_s = 0.0
        """Cache TTL. It is 0 during startup, when workloads need fresh responses."""

    async def request(self, path: str, method: str) -> str:
        """Returns a cached or fresh response. Raises OSError or HTTPException."""
        if method != "GET" or not path.startswith(_CACHEABLE):
            return await self._send(path, method)
        now, run = asyncio.get_running_loop().time(), self._run()
        entry = self._entries.get(path)
        if entry is None or entry.run != run or (entry.response.done() and now >= entry.expires_at):
            response = asyncio.ensure_future(self._send(path, method))
            response.add_done_callback(partial(self._evict_failure, path))
            entry = self._entries[path] = _CacheEntry(response, run, now + self.ttl_s)
        # Shielded so that one canceled caller does not cancel the request for the others.
        return await shielded(entry.response)

    def _evict_failure(self, path: str, response: asyncio.Future[str]) -> None:
        entry = self._entries.get(path)
        if (response.cancelled() or response.exception()) and entry and entry.response is response:
            del self._entries[path]
