"""Keeps a long-running program current, by restarting it or sending it a reload signal."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
from contextlib import suppress

from kvstore.agent.exits import StartError
from kvstore.agent.guarded_process import GuardedProcess
from kvstore.agent.on_change.action import Round
from kvstore.agent.on_change.instance_data import address_variables
from kvstore.agent.on_change.settings import GRACE_S, Settings
from kvstore.base.tasks import cancel_and_wait, shielded

_LOG = logging.getLogger(__name__)


class Program:
    """An `Action` whose command keeps running. At most one copy of it runs at a time."""

    forwarded_signals: tuple[signal.Signals, ...] = (
        signal.SIGHUP,
        signal.SIGQUIT,
        signal.SIGUSR1,
        signal.SIGUSR2,
        signal.SIGWINCH,
    )

    def __init__(self, settings: Settings, kill_now: asyncio.Event, *, has_templates: bool) -> None:
        self.finished = asyncio.Event()
        self._settings = settings
        self._kill_now = kill_now
        self._has_templates = has_templates
        self._environment: dict[str, str] = {}
        self._process: GuardedProcess | None = None
        self._exit_watch: asyncio.Task[None] | None = None
        self._stopping: asyncio.Task[int] | None = None
        self._code_without_process: int | None = None
        """The exit code if `on-change` finishes while no program has been started."""

    async def apply(self, state: Round) -> int:
        """See `Action`. With `once`, this waits for the program and returns its exit code."""
        environment = self._variables(state)
        if self._process is None:
            process = await self._start(environment)
            if self._settings.once:
                await process.wait()
                return await self.stop(self._settings.stop_signal)
        elif environment != self._environment:
            await self._restart(self._process, environment, "its variables have changed")
        elif state.has_new_output:
            if (number := self._settings.reload_signal) is None:
                await self._restart(self._process, environment, "an output file has changed")
            else:
                _LOG.info("sending %s to %s", number.name, self._process.name)
                self.forward(number)
        return 0

    def forward(self, number: signal.Signals) -> None:
        """Signals only the main process, because a server's workers may not expect the signal."""
        if self._process is None:
            if number in (signal.SIGHUP, signal.SIGQUIT):  # These would have ended the program.
                self._code_without_process = 128 + number
                self.finished.set()
        elif self._exit_watch is not None and self._process.running:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(self._process.pid, number)

    async def stop(self, number: signal.Signals) -> int:
        """See `Action`."""
        if self._code_without_process is not None:
            return self._code_without_process
        if self._process is None:
            return 128 + number
        return await self._stop(self._process, number)

    def _variables(self, state: Round) -> dict[str, str]:
        if self._has_templates:  # Addresses in variables would turn every reload into a restart.
            return dict(state.key_variables)
        addresses, too_long = address_variables(state.instances)
        for name in too_long:
            _LOG.warning("%s is too long for an environment variable; use a template", name)
        return {**state.key_variables, **addresses}

    async def _start(self, environment: dict[str, str]) -> GuardedProcess:
        process = GuardedProcess(self._settings.command, environment, grace_s=GRACE_S)
        self._process, self._environment, self._stopping = process, environment, None
        await process.start()
        self._exit_watch = asyncio.create_task(self._watch_exit(process))
        return process

    async def _watch_exit(self, process: GuardedProcess) -> None:
        await process.wait()
        _LOG.info("%s %s", process.name, process.exit_description)
        self.finished.set()

    async def _restart(
        self, process: GuardedProcess, environment: dict[str, str], reason: str
    ) -> None:
        if not process.running:  # It has just exited by itself, which ends `on-change`.
            return
        _LOG.info("restarting %s, because %s", process.name, reason)
        await self._stop(process, self._settings.stop_signal)
        try:
            await self._start(environment)
        except StartError as error:
            self._code_without_process = error.code
            self.finished.set()
            _LOG.error("%s", error.message)

    async def _stop(self, process: GuardedProcess, number: signal.Signals) -> int:
        """Signals the program only once, because a second signal often skips its cleanup."""
        exit_watch, self._exit_watch = self._exit_watch, None
        if process.running:
            await cancel_and_wait(exit_watch)
        if self._stopping is None:
            self._stopping = asyncio.create_task(
                process.stop(number, self._settings.stop_timeout_s, self._kill_now)
            )
        return await shielded(self._stopping)
