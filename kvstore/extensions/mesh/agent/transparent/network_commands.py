"""Runs `ip` and `nft` to configure the network."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Sequence
from typing import Final

from kvstore.agent.exits import AgentExit, StartError
from kvstore.model.checks.probes import run_command

SETUP_S: Final = 10.0
"""Timeout for setting up the network."""

_TOOLS: Final = {"ip": "iproute2", "nft": "nftables"}
"""Required tools and their Debian packages."""
_SYSTEM: Final = ("/usr/sbin", "/sbin")
"""System directories that may be missing from PATH."""


async def run_tools(commands: Sequence[Sequence[str]]) -> None:
    """Runs commands such as `ip link set lo up`. Raises StartError."""
    path = os.pathsep.join((os.environ.get("PATH", os.defpath), *_SYSTEM))
    tools = {name: shutil.which(name, path=path) for name in _TOOLS}
    if missing := [name for name, location in tools.items() if location is None]:
        packages = " and ".join(_TOOLS[each] for each in missing)
        raise failed(f"cannot find {' and '.join(missing)}; install {packages}")
    try:
        async with asyncio.timeout(SETUP_S):
            for command in commands:
                code, output = await run_command((str(tools[command[0]]), *command[1:]))
                if code:
                    message = " ".join(output.decode(errors="replace").split())
                    raise failed(f"`{' '.join(command)}` failed: {message or f'exit code {code}'}")
    except TimeoutError:
        raise failed(f"timed out after {SETUP_S:.0f} s") from None


def failed(reason: str) -> StartError:
    """Returns the error for a failed network setup."""
    return StartError(
        AgentExit.FAILED, f"--transparent: cannot set up the application's network: {reason}"
    )
