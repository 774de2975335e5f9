"""Interception in a network namespace that the agent shares with an application container.

The rules must distinguish Envoy's connections from the application's. The agent and its children
therefore run with a dedicated group ID, whose traffic is not redirected.

The rules persist after the agent exits, so that an application whose traffic must be encrypted
cannot continue without its sidecar. They are removed with the containers. A restarted agent finds
them in place, so it must join the group before it contacts the cluster.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from kvstore.agent.config import OpenPort
from kvstore.agent.exits import AgentExit, StartError
from kvstore.extensions.mesh.agent.transparent import limits
from kvstore.extensions.mesh.agent.transparent.network_commands import run_tools
from kvstore.extensions.mesh.agent.transparent.rules import (
    shared_commands,
    shared_rules,
)
from kvstore.model.checks.probes import Prober, Target
from kvstore.model.checks.spec import Check
from kvstore.model.checks.thresholds import ProbeResult

_HOST_ONLY_SYSCTL: Final = Path("/proc/sys/net/core/bpf_jit_enable")
"""This sysctl exists only in the host's initial network namespace."""


def join_group() -> None:
    """Exempts this process and its children from the rules. Raises PermissionError.

    The real group ID changes too. If it differed, Linux would clear the signal that stops Envoy
    when the agent dies.
    """
    os.setgid(limits.GROUP)


class SharedNetwork:
    """A shared network namespace. Must be closed, even if `open` fails."""

    command_prefix: Final[tuple[str, ...]] = ()
    node_metadata: Final[Mapping[str, Any]] = {}

    def __init__(self, directory: Path, servers: Sequence[str]) -> None:
        """`servers` are the name servers that the application uses."""
        self._servers = servers
        self._rules = directory / "rules.nft"
        self._prober = Prober()

    async def open(self, inbound: Mapping[int, int], open_ports: Sequence[OpenPort] = ()) -> None:
        """Installs the rules. `inbound` maps application ports to sidecar ports.

        All other inbound ports are closed, except for `open_ports`. Raises StartError.
        """
        if _HOST_ONLY_SYSCTL.exists():
            raise StartError(
                AgentExit.USAGE,
                "--transparent: cannot intercept traffic in the host's network namespace; pass a "
                "COMMAND, or run the agent in a sidecar container",
            )
        try:
            join_group()
        except PermissionError:
            raise StartError(
                AgentExit.FAILED,
                "--transparent requires root, or the capabilities NET_ADMIN and SETGID",
            ) from None
        self._rules.write_text(shared_rules(inbound, self._servers, open_ports))
        await run_tools([*shared_commands(), ("nft", "-f", str(self._rules))])

    async def name_server(self, kind: int) -> socket.socket:
        """Returns a socket that receives the application's DNS queries. Raises OSError."""
        sock = socket.socket(socket.AF_INET, kind)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(("127.0.0.1", limits.DNS_PORT))
        return sock

    async def probe(self, check: Check, target: Target) -> ProbeResult:
        """Runs a health check. Never raises."""
        return await self._prober.probe(check, target)

    async def close(self) -> None:
        """Closes the prober."""
        await self._prober.close()
