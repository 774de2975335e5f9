"""Debounces changes, then renders the templates and runs the command.

After a success, nothing runs until the instances change. After a failure, the work is retried with
the latest instances until it succeeds.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import tempfile
from collections.abc import Sequence
from typing import Final

from kvstore.agent.exits import StartError
from kvstore.agent.guarded_process import GuardedProcess
from kvstore.agent.limits import DEFAULT_STOP_TIMEOUT_S
from kvstore.agent.on_change.instance_data import as_json, variables
from kvstore.agent.on_change.service_watch import ServiceWatch
from kvstore.agent.on_change.settings import Settings
from kvstore.agent.on_change.templates import BadTemplateError, TemplateFile
from kvstore.base.backoff import Backoff
from kvstore.base.tasks import cancel_and_wait, wait_either, wait_event
from kvstore.client.aio import AsyncClient
from kvstore.client.base import connection_of
from kvstore.client.errors import DeadlineError
from kvstore.client.registry.resolving import subscriber_name

RETRY_MIN_S: Final = 1.0
RETRY_MAX_S: Final = 60.0
"""Maximum delay of the exponential backoff for retrying a failed command."""
GRACE_S: Final = 5.0
"""Time between SIGTERM and SIGKILL for a command that has timed out, and for descendants."""
TIMED_OUT: Final = 124
"""The exit code for a command that has timed out, as with timeout(1)."""

_LOG = logging.getLogger(__name__)
_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_FORWARDED_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)


class OnChangeRunner:
    """The main loop. `run` may be called once and returns the exit code."""

    def __init__(
        self, settings: Settings, files: Sequence[TemplateFile], client: AsyncClient
    ) -> None:
        self._settings = settings
        self._files = files
        self._timeout_s = connection_of(client).timeout_s
        self._changed = asyncio.Event()
        self._process: GuardedProcess | None = None
        self._stop = asyncio.Event()
        self._kill = asyncio.Event()
        self._stopped_by = signal.SIGTERM
        subscriber = "" if settings.once else subscriber_name()
        self._watches = [
            ServiceWatch(
                connection_of(client), service, settings.selection, subscriber, self._changed.set
            )
            for service in settings.services
        ]
        self._run_pending = True
        """Whether the command has yet to succeed since startup or the last file change."""

    async def run(self) -> int:
        """Runs until a stop signal or, with `once`, for a single round.

        Raises KvError, BadTemplateError, StartError or OSError if the first round fails.
        """
        self._install_signal_handlers()
        for each in self._watches:
            each.start()
        working = asyncio.create_task(self._work())
        try:
            await wait_either(working, self._stop)
            if working.done():
                return working.result()
            working.cancel()  # cancel first, so that the stopped command is not retried
            code = 128 + self._stopped_by
            if self._process is not None:
                code = await self._process.stop(
                    self._stopped_by, DEFAULT_STOP_TIMEOUT_S, self._kill
                )
            return code if self._settings.once else 0
        finally:
            await cancel_and_wait(working)
            await asyncio.gather(*(each.stop() for each in self._watches))

    def _install_signal_handlers(self) -> None:
        loop = asyncio.get_running_loop()
        for number in _STOP_SIGNALS:
            if signal.getsignal(number) is not signal.SIG_IGN:  # as with nohup
                loop.add_signal_handler(number, self._stop_by, number)
        for number in _FORWARDED_SIGNALS:
            loop.add_signal_handler(number, self._forward_signal, number)

    def _stop_by(self, number: signal.Signals) -> None:
        if self._stop.is_set():
            self._kill.set()
        self._stopped_by = number
        self._stop.set()

    def _forward_signal(self, number: int) -> None:
        if self._process is not None:
            self._process.signal(number)

    # ---- scheduling ----------------------------------------------------------------------------

    async def _work(self) -> int:
        await self._wait_initial()
        # Errors in the first round are likely permanent, so they propagate instead of being
        # retried.
        code = await self._act()
        if self._settings.once:
            return code
        backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S)
        while True:
            if code:
                _LOG.warning("retrying in %g s, or after the next change", backoff.delay_s)
                has_change = await self._wait_change(backoff.next_s())
            else:
                backoff.reset()
                has_change = await self._wait_change()
            if has_change:
                await self._debounce()
            if code or any(each.changed for each in self._watches):
                code = await self._try()

    async def _wait_initial(self) -> None:
        """Waits for the initial instances of all services. Raises KvError if a watch is
        rejected."""
        try:
            async with asyncio.timeout(self._timeout_s if self._settings.once else None):
                while any(each.instances is None for each in self._watches):
                    await self._wait_change()
                    for each in self._watches:
                        if each.rejected and each.error is not None:
                            raise each.error
        except TimeoutError:
            errors = [each.error for each in self._watches if each.error is not None]
            raise (
                errors[0] if errors else DeadlineError("timed out waiting for the cluster")
            ) from None

    async def _wait_change(self, timeout_s: float | None = None) -> bool:
        """Waits for a change. Returns False on timeout."""
        if not await wait_event(self._changed, timeout_s):
            return False
        self._changed.clear()
        return True

    async def _debounce(self) -> None:
        """Waits until there have been no changes for `debounce_s`, or until `max_wait_s`
        elapses."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + self._settings.max_wait_s
        while (remaining := deadline - clock()) > 0:
            if not await self._wait_change(min(self._settings.debounce_s, remaining)):
                return

    # ---- actions -------------------------------------------------------------------------------

    async def _try(self) -> int:
        """Calls `_act`, logging errors instead of raising them."""
        try:
            return await self._act()
        except (StartError, BadTemplateError, OSError) as error:
            _LOG.error("%s", error)
        return 1

    async def _act(self) -> int:
        """Renders the templates and runs the command if needed. Returns the command's exit code."""
        self._changed.clear()  # this round covers all changes so far
        changed = [each.service for each in self._watches if each.changed]
        done = [each.checkpoint() for each in self._watches]
        instances = {each.service: each.instances or () for each in self._watches}
        for each in self._files:
            if each.render(instances):
                self._run_pending = True  # set now, in case the next file fails
                if each.out is not None:
                    _LOG.info("wrote %s", each.out)
        if (self._run_pending or not self._files) and self._settings.command:
            environment, too_long = variables(instances, changed)
            for name in too_long:
                _LOG.warning(
                    "%s is too long for an environment variable; read the instances from standard "
                    "input",
                    name,
                )
            if code := await self._run(environment, as_json(instances)):
                return code
        self._run_pending = False
        for each_done in done:
            each_done()
        return 0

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
            await process.stop(signal.SIGTERM, GRACE_S, self._kill)
            return TIMED_OUT
        if code:
            _LOG.warning("%s %s", process.name, process.exit_description)
            await process.wait_for_descendants()  # they must not overlap with the retry
        return code
