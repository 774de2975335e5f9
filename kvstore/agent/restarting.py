"""Restarts an application that exits. Its instances are DOWN in the meantime."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from kvstore.agent import limits
from kvstore.agent.child_process import ChildProcess
from kvstore.agent.exits import StartError
from kvstore.model.checks.thresholds import CheckStatus

_LOG = logging.getLogger(__name__)
CHECK_NAME: Final = "program"
"""Check name under which the process's state is reported."""


async def keep_running(process: ChildProcess, report: Callable[[CheckStatus, str], None]) -> None:
    """Restarts a started process whenever it exits, with exponential backoff that resets after a
    stable run."""
    clock = asyncio.get_running_loop().time
    backoff_s = limits.RESTART_MIN_S
    report(CheckStatus.UP, f"{process.name} is running")
    while True:
        started_at = clock()
        await process.wait()
        if clock() - started_at > limits.STABLE_S:
            backoff_s = limits.RESTART_MIN_S
        _LOG.warning("%s %s; restarting in %g s", process.name, process.exit_description, backoff_s)
        report(CheckStatus.DOWN, f"{process.name} {process.exit_description} and will be restarted")
        await asyncio.sleep(backoff_s)
        backoff_s = min(2 * backoff_s, limits.RESTART_MAX_S)
        try:
            await process.start()
        except StartError as error:
            _LOG.error("%s; retrying", error.message)
        else:
            report(CheckStatus.UP, f"{process.name} was restarted")
