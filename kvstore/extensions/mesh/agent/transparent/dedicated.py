"""A dedicated network namespace and /etc overrides for an application that the agent starts."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import socket
import threading
from collections.abc import AsyncIterator, Coroutine, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from kvstore.agent.config import MeshConfig, ServiceConfig
from kvstore.agent.exits import AgentExit, StartError
from kvstore.base.network.listeners import ConnectionListener
from kvstore.extensions.mesh.agent.envoy.port_claims import SIDECAR_ADDRESSES
from kvstore.extensions.mesh.agent.sidecar.sockets import listening_at
from kvstore.extensions.mesh.agent.transparent import enter, resolver_files
from kvstore.extensions.mesh.agent.transparent.limits import NAME_SERVER
from kvstore.extensions.mesh.agent.transparent.network_commands import failed, run_tools
from kvstore.extensions.mesh.agent.transparent.port_firewall import PortFirewall
from kvstore.extensions.mesh.agent.transparent.rules import NamespaceConfig, commands, rules
from kvstore.model.checks.probes import Prober, Target, address_of
from kvstore.model.checks.spec import Check, CommandProbe, GrpcProbe
from kvstore.model.checks.target_policy import is_loopback
from kvstore.model.checks.thresholds import ProbeResult

_ETC: Final = Path("/etc")


class DedicatedNetwork:
    """A dedicated network namespace. Must be closed, even if `open` fails."""

    def __init__(self, config: ServiceConfig, namespace: NamespaceConfig, directory: Path) -> None:
        """`directory` receives the rules and the /etc overrides."""
        self._config = config
        self._namespace = namespace
        self._etc = directory / "etc"
        self._rules = directory / "rules.nft"
        self._network = NetworkNamespace()
        host_ports = (config.mesh or MeshConfig()).host_ports or ()
        self._firewall = PortFirewall(host_ports, self._install)
        self._prober: NamespaceProber | None = None

    @property
    def command_prefix(self) -> tuple[str, ...]:
        """Command prefix that runs a command in the namespace."""
        return (*enter.COMMAND, self._network.path, str(self._etc))

    @property
    def node_metadata(self) -> Mapping[str, Any]:
        """Node metadata that tells the control plane the namespace's path."""
        return {"network": self._network.path}

    async def open(self) -> None:
        """Creates the namespace. Raises StartError."""
        self._write_files()
        await self._network.open([*commands(self._namespace), ("nft", "-f", str(self._rules))])
        await self._firewall.open()
        self._prober = NamespaceProber(self._network, self.command_prefix)

    async def _install(self, text: str) -> None:
        path = self._rules.with_name("host.nft")
        path.write_text(text)
        await self._network.run(run_tools([("nft", "-f", str(path))]))

    async def name_server(self, kind: int) -> socket.socket:
        """Returns a socket that receives the application's DNS queries. Raises OSError."""
        return await self._network.bound(NAME_SERVER, 53, kind)

    async def probe(self, check: Check, target: Target) -> ProbeResult:
        """Runs a health check. Never raises."""
        assert self._prober is not None
        return await self._prober.probe(check, target)

    async def close(self) -> None:
        """Releases the namespace, which persists while other processes use it."""
        await self._firewall.close()
        if self._prober is not None:
            await self._prober.close()
        await self._network.close()

    def _write_files(self) -> None:
        """Writes the nftables rules and the /etc overrides."""
        self._rules.write_text(rules(self._namespace))
        self._etc.mkdir()
        try:
            host_config = (_ETC / "resolv.conf").read_text()
            overrides = {
                "resolv.conf": resolver_files.resolv_conf(host_config, self._config.namespace)
            }
            if (switch := _ETC / "nsswitch.conf").exists():
                overrides["nsswitch.conf"] = resolver_files.switch_conf(switch.read_text())
        except OSError as error:
            raise StartError(
                AgentExit.FAILED, f"--transparent: {error.filename}: {error.strerror}"
            ) from None
        for name, text in overrides.items():
            path = self._etc / name
            path.write_text(text)
            path.chmod(0o644)  # the application may run as another user


# ---- prober -------------------------------------------------------------------------------------
# Runs the health checks of an application that has its own network namespace.
#
# Commands run inside the namespace, as do checks with no host or with a loopback port that is
# listening there. All others, such as a check of an external database, run in the host's network.


_LOOPBACK: Final = "127.0.0.1"
_RELAY_IP: Final = str(SIDECAR_ADDRESSES[-1])
"""The relay bypasses the sidecar, so it listens on an address that transparent workloads cannot
reach."""
_CHUNK_BYTES: Final = 65_536


class NamespaceProber:
    """The prober for one application. Must be closed."""

    def __init__(self, network: NetworkNamespace, command_prefix: Sequence[str]) -> None:
        """`command_prefix` is the command prefix that enters the namespace."""
        self._network = network
        self._command_prefix = tuple(command_prefix)
        self._inside, self._outside = Prober(), Prober()

    async def close(self) -> None:
        """Closes both probers."""
        await self._network.run(self._inside.close())
        await self._outside.close()

    async def probe(self, check: Check, target: Target) -> ProbeResult:
        """Runs a check within its timeout. Never raises."""
        probe = check.probe
        if isinstance(probe, CommandProbe):
            inside = replace(check, probe=CommandProbe((*self._command_prefix, *probe.argv)))
            return await self._outside.probe(inside, target)
        host, port = address_of(probe, target)
        if not (is_loopback(host) and await self._network.run(_is_application_port(port, target))):
            return await self._outside.probe(check, target)
        if not isinstance(probe, GrpcProbe):
            return await self._network.run(self._inside.probe(check, target))
        # gRPC connects from its own threads, which are outside the namespace.
        async with self._relay(port) as relay:
            relayed = replace(probe, target=f"{_RELAY_IP}:{relay}")
            return await self._outside.probe(replace(check, probe=relayed), target)

    @contextlib.asynccontextmanager
    async def _relay(self, port: int) -> AsyncIterator[int]:
        """Forwards a host port to a port in the namespace for the duration of a check."""

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.suppress(OSError), contextlib.closing(writer):
                sock = await self._network.run(_connected(port))
                upstream_reader, upstream_writer = await asyncio.open_connection(sock=sock)
                with contextlib.closing(upstream_writer):
                    await asyncio.gather(
                        _copy(reader, upstream_writer), _copy(upstream_reader, writer)
                    )

        def make() -> asyncio.Protocol:
            return asyncio.StreamReaderProtocol(asyncio.StreamReader(), serve)

        listener = socket.socket()
        listener.bind((_RELAY_IP, 0))
        with contextlib.closing(ConnectionListener("health check relay", make, [listener])):
            yield listener.getsockname()[1]


async def _is_application_port(port: int, target: Target) -> bool:
    """Returns whether a port belongs to the application. Must run inside the namespace."""
    return port == target.port or bool(listening_at(port, "thread-self"))


async def _connected(port: int) -> socket.socket:
    """Connects to the application. Must run inside the namespace."""
    sock = socket.socket()
    sock.setblocking(False)
    try:
        await asyncio.get_running_loop().sock_connect(sock, (_LOOPBACK, port))
    except BaseException:
        sock.close()
        raise
    return sock


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(_CHUNK_BYTES):
        writer.write(data)
        await writer.drain()
    writer.close()


# ---- network ------------------------------------------------------------------------------------
# An application's network namespace, which exists until its last process exits.
#
# Namespace membership is per thread. One agent thread therefore lives in the namespace with its own
# event loop, and sockets created on that loop belong to the namespace.


_MIGRATE: Final = Path("/proc/sys/net/ipv4/tcp_migrate_req")
_UNPRIVILEGED_PORTS: Final = Path("/proc/sys/net/ipv4/ip_unprivileged_port_start")


class NetworkNamespace:
    """A network namespace. Must be closed, even if `open` fails."""

    def __init__(self) -> None:
        self._loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(
            target=self._loop.run_forever, name="network namespace", daemon=True
        )
        self._file = -1

    @property
    def path(self) -> str:
        """A path through which other processes can join the namespace while the agent runs."""
        return f"/proc/{os.getpid()}/fd/{self._file}"

    async def open(self, commands: Sequence[Sequence[str]]) -> None:
        """Creates the namespace and runs the setup commands in it. Raises StartError."""
        self._thread.start()
        try:
            await self.run(self._enter())
        except PermissionError:
            raise failed(
                "root or the capabilities SYS_ADMIN and NET_ADMIN are required; without "
                "--transparent, the application can reach upstreams through environment variables"
            ) from None
        except OSError as error:
            raise failed(error.strerror or str(error)) from None
        await self.run(run_tools(commands))

    async def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine inside the namespace and returns its result."""
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))

    async def bound(self, ip: str, port: int, kind: int) -> socket.socket:
        """Returns a socket bound inside the namespace. Raises OSError."""

        async def bind() -> socket.socket:
            sock = socket.socket(socket.AF_INET, kind)
            try:
                sock.bind((ip, port))
            except OSError:
                sock.close()
                raise
            return sock

        return await self.run(bind())

    async def close(self) -> None:
        """Releases the namespace, which persists while other processes use it."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._loop.stop)
            await asyncio.to_thread(self._thread.join)
        self._loop.close()
        if self._file >= 0:
            os.close(self._file)
            self._file = -1

    async def _enter(self) -> None:
        """Moves this thread to a new network namespace. Raises OSError."""
        enter.check_errno(ctypes.CDLL(None, use_errno=True).unshare(enter.CLONE_NEWNET))
        self._file = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        # Migrate queued connections to a replacement Envoy. The setting is per namespace, and older
        # kernels lack it.
        with contextlib.suppress(OSError):
            _MIGRATE.write_text("1")
        with contextlib.suppress(OSError):  # any user may listen on port 80, as in a container
            _UNPRIVILEGED_PORTS.write_text("0")
