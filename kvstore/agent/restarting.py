"""Restarts an application that exits. Its instances are DOWN in the meantime."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from kvstore.agent.envoy import limits
from kvstore.agent.exits import StartError
from kvstore.agent.program import Program
from kvstore.model.checks.tally import Standing

__all__ = ("WORD", "keep_running")

_LOG = logging.getLogger(__name__)
WORD: Final = "program"
"""Check name under which the process's state is reported."""


async def keep_running(program: Program, tell: Callable[[Standing, str], None]) -> None:
    """Restarts a started process whenever it exits, with exponential backoff that resets after a
    stable run."""
    clock = asyncio.get_running_loop().time
    pause_s = limits.RESTART_MIN_S
    tell(Standing.UP, f"{program.name} is running")
    while True:
        began = clock()
        await program.wait()
        if clock() - began > limits.STABLE_S:
            pause_s = limits.RESTART_MIN_S
        _LOG.warning("%s %s; restarting in %g s", program.name, program.end, pause_s)
        tell(Standing.DOWN, f"{program.name} {program.end} and will be restarted")
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, limits.RESTART_MAX_S)
        try:
            await program.start()
        except StartError as error:
            _LOG.error("%s; retrying", error.sentence)
        else:
            tell(Standing.UP, f"{program.name} was restarted")
