"""A dedicated network namespace and /etc overrides for an application that the agent starts."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from kvstore.agent.config import MeshConfig, ServiceConfig
from kvstore.agent.exits import AgentExit, StartError
from kvstore.extensions.mesh.agent.transparent import enter, resolver_files
from kvstore.extensions.mesh.agent.transparent.limits import NAME_SERVER
from kvstore.extensions.mesh.agent.transparent.network import NetworkNamespace
from kvstore.extensions.mesh.agent.transparent.network_commands import run_tools
from kvstore.extensions.mesh.agent.transparent.port_firewall import PortFirewall
from kvstore.extensions.mesh.agent.transparent.prober import NamespaceProber
from kvstore.extensions.mesh.agent.transparent.rules import NamespaceConfig, commands, rules
from kvstore.model.checks.probes import Target
from kvstore.model.checks.spec import Check
from kvstore.model.checks.thresholds import ProbeResult

__all__ = ("DedicatedNetwork",)

_ETC: Final = Path("/etc")


class DedicatedNetwork:
    """A dedicated network namespace. Must be closed, even if `open` fails."""

    def __init__(self, config: ServiceConfig, own: NamespaceConfig, directory: Path) -> None:
        """`directory` receives the rules and the /etc overrides."""
        self._config = config
        self._own = own
        self._etc = directory / "etc"
        self._rules = directory / "rules.nft"
        self._network = NetworkNamespace()
        self._firewall = PortFirewall((config.mesh or MeshConfig()).host_ports, self._install)
        self._prober: NamespaceProber | None = None

    @property
    def command_prefix(self) -> tuple[str, ...]:
        """Command prefix that runs a command in the namespace."""
        return (*enter.COMMAND, self._network.path, str(self._etc))

    @property
    def node_metadata(self) -> Mapping[str, Any]:
        """Node metadata that tells the control plane the namespace's path."""
        return {"network": self._network.path}

    async def open(self, inbound: Mapping[int, int]) -> None:
        """Creates the namespace. Raises StartError."""
        del inbound  # only Envoy can reach the application
        self._write_files()
        await self._network.open([*commands(self._own), ("nft", "-f", str(self._rules))])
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
        self._rules.write_text(rules(self._own))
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
