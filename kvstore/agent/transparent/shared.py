"""The network that the agent shares with a program in another container.

The program and Envoy are in one network, so rules have to tell their connections apart. The agent
and all that it starts belong to a group that nobody else has. What they send is left alone, and
everything else is the program's.

The rules stay when the agent ends: a program whose calls have to be encrypted must not go on
without its sidecar. They end with the containers.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from kvstore.agent.config import OpenPort
from kvstore.agent.exits import AgentExit, StartError
from kvstore.agent.transparent.limits import GROUP, NAME_PORT
from kvstore.agent.transparent.rules import shared_commands, shared_rules
from kvstore.agent.transparent.tools import run_tools
from kvstore.model.checks.probes import Prober, Target
from kvstore.model.checks.spec import Check
from kvstore.model.checks.tally import Finding

__all__ = ("SharedNetwork",)

_OF_MACHINES: Final = Path("/proc/sys/net/core/bpf_jit_enable")
"""The system shows this setting in the machine's own network, and in no other."""


class SharedNetwork:
    """Open it, and close it in any case."""

    entrance: Final[tuple[str, ...]] = ()
    told: Final[Mapping[str, Any]] = {}

    def __init__(self, folder: Path, servers: Sequence[str]) -> None:
        """`servers` are the name servers that the program asks."""
        self._servers = servers
        self._rules = folder / "rules.nft"
        self._prober = Prober()

    async def open(self, inbound: Mapping[int, int], open_ports: Sequence[OpenPort] = ()) -> None:
        """Sets up the rules. `inbound` has the port of the sidecar for each port of the program.
        All other inbound ports are closed, except for `open_ports`. Raises StartError."""
        if _OF_MACHINES.exists():
            raise StartError(
                AgentExit.USAGE,
                "--transparent needs a COMMAND here: without one, it is for a container that "
                "shares its network with the program's, and this is the whole machine's",
            )
        try:
            os.setegid(GROUP)
        except PermissionError:
            raise StartError(
                AgentExit.FAILED,
                "--transparent takes root, or the capabilities NET_ADMIN and SETGID",
            ) from None
        self._rules.write_text(shared_rules(inbound, self._servers, open_ports))
        await run_tools([*shared_commands(), ("nft", "-f", str(self._rules))])

    async def name_server(self, kind: int) -> socket.socket:
        """Returns a socket that gets the program's questions for names. Raises OSError."""
        found = socket.socket(socket.AF_INET, kind)
        found.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        found.bind(("127.0.0.1", NAME_PORT))
        return found

    async def probe(self, check: Check, target: Target) -> Finding:
        """Runs a check of the program. Never raises."""
        return await self._prober.probe(check, target)

    async def close(self) -> None:
        """Gives back what was opened."""
        await self._prober.close()
