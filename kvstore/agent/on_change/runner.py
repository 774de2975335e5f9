"""Debounces changes, then renders the templates and runs the command.

After a success, nothing runs until the instances or keys change. After a failure, the work is
retried with the latest state until it succeeds.
"""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Sequence
from typing import Final

from kvstore.agent.exits import StartError
from kvstore.agent.on_change.action import Action, Round
from kvstore.agent.on_change.key_snapshot import BadKeyError
from kvstore.agent.on_change.program import Program
from kvstore.agent.on_change.reload_command import ReloadCommand
from kvstore.agent.on_change.renderer import Renderer
from kvstore.agent.on_change.service_watch import ServiceWatch
from kvstore.agent.on_change.settings import Settings
from kvstore.agent.on_change.templates import BadTemplateError, TemplateFile
from kvstore.base.backoff import Backoff
from kvstore.base.tasks import cancel_and_wait, running, wait_event
from kvstore.client.aio import AsyncClient
from kvstore.client.base import connection_of
from kvstore.client.errors import DeadlineError, KvError
from kvstore.client.registry.resolving import subscriber_name
from kvstore.client.registry.stream import is_transient

RETRY_MIN_S: Final = 1.0
RETRY_MAX_S: Final = 60.0
"""Maximum delay of the exponential backoff for retrying a failed command."""
OUTAGE_RETRY_S: Final = 1.0
"""Delay before keys are read again while the cluster is unavailable."""

_LOG = logging.getLogger(__name__)
_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


class OnChangeRunner:
    """The main loop. `run` may be called once and returns the exit code."""

    def __init__(
        self, settings: Settings, files: Sequence[TemplateFile], client: AsyncClient
    ) -> None:
        self._settings = settings
        self._files = files
        self._timeout_s = connection_of(client).timeout_s
        self._changed = asyncio.Event()
        self._stop = asyncio.Event()
        self._kill = asyncio.Event()
        self._stopped_by = signal.SIGTERM
        action = Program if settings.supervises else ReloadCommand
        self._action: Action = action(settings, self._kill, has_templates=bool(files))
        self._renderer = Renderer(connection_of(client), settings, files, self._changed.set)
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
        """Runs until a stop signal or the program's exit or, with `once`, for a single round.

        Raises KvError, BadKeyError, BadTemplateError, StartError or OSError if the first round
        fails.
        """
        self._install_signal_handlers()
        for each in self._watches:
            each.start()
        working = asyncio.create_task(self._work())
        try:
            with running(self._stop.wait(), self._action.finished.wait()) as endings:
                await asyncio.wait((working, *endings), return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                return working.result()
            working.cancel()  # cancel first, so that the stopped command is not retried
            return await self._action.stop(self._stopped_by)
        finally:
            await cancel_and_wait(working)
            await asyncio.gather(self._renderer.stop(), *(each.stop() for each in self._watches))

    def _install_signal_handlers(self) -> None:
        loop = asyncio.get_running_loop()
        forwarded = self._action.forwarded_signals
        for number in {*_STOP_SIGNALS, *forwarded}:
            if number in _STOP_SIGNALS and signal.getsignal(number) is signal.SIG_IGN:
                continue  # as with nohup
            handler = self._action.forward if number in forwarded else self._stop_by
            loop.add_signal_handler(number, handler, number)

    def _stop_by(self, number: signal.Signals) -> None:
        if self._stop.is_set():
            self._kill.set()
        self._stopped_by = number
        self._stop.set()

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
            if code or self._renderer.keys_changed or any(each.changed for each in self._watches):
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
        except (StartError, BadKeyError, BadTemplateError, KvError, OSError) as error:
            _LOG.error("%s", error)
        return 1

    async def _act(self) -> int:
        """Performs a round, waiting for the cluster if necessary. Returns the exit code."""
        is_outage = False
        while True:
            try:
                return await self._round()
            except KvError as error:
                if self._settings.once or not is_transient(error):
                    raise
                if not is_outage:
                    _LOG.warning("cannot read the keys, so nothing changes; retrying: %s", error)
                is_outage = True
            await asyncio.sleep(OUTAGE_RETRY_S)

    async def _round(self) -> int:
        """Renders the templates and runs the command if needed. Returns the command's exit code."""
        self._changed.clear()  # this round covers all changes so far
        changed = [each.service for each in self._watches if each.changed]
        done = [each.checkpoint() for each in self._watches]
        instances = {each.service: each.instances or () for each in self._watches}
        # Nothing is written unless everything renders, so that the outputs match each other.
        renderings, key_variables = await self._renderer.render(instances)
        for each, rendering in zip(self._files, renderings, strict=True):
            if each.write(rendering):
                self._run_pending = True  # set now, in case the next file fails
                if each.out is not None:
                    _LOG.info("wrote %s", each.out)
        state = Round(instances, changed, key_variables, has_new_output=self._run_pending)
        if code := await self._action.apply(state):
            return code
        self._run_pending = False
        for each_done in done:
            each_done()
        return 0
