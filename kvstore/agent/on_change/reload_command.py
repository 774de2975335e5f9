"""Runs a short command, such as `nginx -s reload`, to completion after each change."""

from __future__ import annotations

import asyncio
import logging
import signal
import tempfile
from typing import Final

from kvstore.agent.guarded_process import GuardedProcess
from kvstore.agent.on_change.action import Round
from kvstore.agent.on_change.instance_data import as_json, variables
from kvstore.agent.on_change.settings import GRACE_S, Settings

TIMED_OUT: Final = 124
"""The exit code for a command that has timed out, as with timeout(1)."""

_LOG = logging.getLogger(__name__)


class ReloadCommand:
    """An `Action` that waits for the command, and reports its failure for a retry."""

    forwarded_signals: tuple[signal.Signals, ...] = (signal.SIGUSR1, signal.SIGUSR2)

    def __init__(self, settings: Settings, kill_now: asyncio.Event, *, has_templates: bool) -> None:
        self.finished = asyncio.Event()
        self._settings = settings
        self._kill_now = kill_now
        self._has_templates = has_templates
        self._process: GuardedProcess | None = None

    async def apply(self, state: Round) -> int:
        """See `Action`."""
        if not self._settings.command or (self._has_templates and not state.has_new_output):
            return 0
        environment, too_long = variables(state.instances, state.changed_services)
        for name in too_long:
            _LOG.warning(
                "%s is too long for an environment variable; read the instances from standard "
                "input",
                name,
            )
        return await self._run(environment, as_json(state.instances))

    def forward(self, number: signal.Signals) -> None:
        """See `Action`."""
        if self._process is not None:
            self._process.signal(number)

    async def stop(self, number: signal.Signals) -> int:
        """See `Action`."""
        code = 128 + number
        if self._process is not None:
            code = await self._process.stop(number, self._settings.stop_timeout_s, self._kill_now)
        return code if self._settings.once else 0

    async def _run(self, environment: dict[str, str], payload: bytes) -> int:
        with tempfile.TemporaryFile() as stdin:
            stdin.write(payload)
            stdin.seek(0)
            process = GuardedProcess(
                self._settings.command,
                environment,
                grace_s=GRACE_S,
                leaves_daemons=True,  # a reload may start a new server process
                stdin=stdin,
            )
            self._process = process
            await process.start()
        try:
            async with asyncio.timeout(self._settings.exec_timeout_s or None):
                code = await process.wait()
        except TimeoutError:
            _LOG.warning(
                "%s has not finished within %g s; stopping it. If it needs longer, raise "
                "--exec-timeout",
                process.name,
                self._settings.exec_timeout_s,
            )
            await process.stop(signal.SIGTERM, GRACE_S, self._kill_now)
            return TIMED_OUT
        if code:
            _LOG.warning("%s %s", process.name, process.exit_description)
            await process.wait_for_descendants()  # they must not overlap with the retry
        return code
