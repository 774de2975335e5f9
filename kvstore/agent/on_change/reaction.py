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

from kvstore.agent.exits import StartError
from kvstore.agent.limits import DEFAULT_STOP_TIMEOUT_S
from kvstore.agent.on_change import limits
from kvstore.agent.on_change.facts import as_json, variables
from kvstore.agent.on_change.followed import Followed
from kvstore.agent.on_change.settings import Settings
from kvstore.agent.on_change.templates import BadTemplate, Filled
from kvstore.agent.program import Program
from kvstore.client.aio import AsyncClient
from kvstore.client.base import connection_of
from kvstore.client.errors import DeadlineError
from kvstore.client.registry.resolving import subscriber_name

__all__ = ("Reaction",)

_LOG = logging.getLogger(__name__)
_STOP = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_FOR_THE_COMMAND = (signal.SIGUSR1, signal.SIGUSR2)


class Reaction:
    """The main loop. `run` may be called once and returns the exit code."""

    def __init__(self, settings: Settings, files: Sequence[Filled], client: AsyncClient) -> None:
        self._settings = settings
        self._files = files
        self._timeout_s = connection_of(client).timeout_s
        self._news = asyncio.Event()
        self._program: Program | None = None
        self._stop = asyncio.Event()
        self._hurry = asyncio.Event()
        self._stopped_by = signal.SIGTERM
        subscriber = "" if settings.once else subscriber_name()
        self._followed = [
            Followed(connection_of(client), named, settings.selection, subscriber, self._news.set)
            for named in settings.services
        ]
        self._owes_a_run = True
        """Whether the command has yet to succeed since startup or the last file change."""

    async def run(self) -> int:
        """Runs until a stop signal or, with `once`, for a single round.

        Raises KvError, BadTemplate, StartError or OSError if the first round fails.
        """
        self._hear_signals()
        for each in self._followed:
            each.start()
        working = asyncio.create_task(self._work())
        stopping = asyncio.create_task(self._stop.wait())
        try:
            await asyncio.wait((working, stopping), return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                return working.result()
            working.cancel()  # cancel first, so that the stopped command is not retried
            code = 128 + self._stopped_by
            if self._program is not None:
                code = await self._program.stop(
                    self._stopped_by, DEFAULT_STOP_TIMEOUT_S, self._hurry
                )
            return code if self._settings.once else 0
        finally:
            stopping.cancel()
            working.cancel()
            await asyncio.gather(working, return_exceptions=True)
            await asyncio.gather(*(each.stop() for each in self._followed))

    def _hear_signals(self) -> None:
        loop = asyncio.get_running_loop()
        for number in _STOP:
            if signal.getsignal(number) is not signal.SIG_IGN:  # as with nohup
                loop.add_signal_handler(number, self._stop_by, number)
        for number in _FOR_THE_COMMAND:
            loop.add_signal_handler(number, self._pass_on, number)

    def _stop_by(self, number: signal.Signals) -> None:
        if self._stop.is_set():
            self._hurry.set()
        self._stopped_by = number
        self._stop.set()

    def _pass_on(self, number: int) -> None:
        if self._program is not None:
            self._program.signal(number)

    # ---- scheduling ----------------------------------------------------------------------------

    async def _work(self) -> int:
        await self._first_answers()
        # Errors in the first round are likely permanent, so they propagate instead of being
        # retried.
        code = await self._act()
        if self._settings.once:
            return code
        retry_s = limits.RETRY_MIN_S
        while True:
            if code:
                _LOG.warning("retrying in %g s, or after the next change", retry_s)
                has_news = await self._next_news(retry_s)
                retry_s = min(2 * retry_s, limits.RETRY_MAX_S)
            else:
                retry_s = limits.RETRY_MIN_S
                has_news = await self._next_news()
            if has_news:
                await self._come_to_rest()
            if code or self._has_changed():
                code = await self._try()

    async def _first_answers(self) -> None:
        """Waits for the initial instances of all services. Raises KvError if a watch is
        rejected."""
        try:
            async with asyncio.timeout(self._timeout_s if self._settings.once else None):
                while any(each.answer is None for each in self._followed):
                    await self._next_news()
                    for each in self._followed:
                        if each.refused and each.trouble is not None:
                            raise each.trouble
        except TimeoutError:
            troubles = [each.trouble for each in self._followed if each.trouble is not None]
            raise (
                troubles[0] if troubles else DeadlineError("timed out waiting for the cluster")
            ) from None

    def _has_changed(self) -> bool:
        return any(each.changed for each in self._followed)

    async def _next_news(self, timeout_s: float | None = None) -> bool:
        """Waits for a change. Returns False on timeout."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._news.wait()
        except TimeoutError:
            return False
        self._news.clear()
        return True

    async def _come_to_rest(self) -> None:
        """Waits until there have been no changes for `quiet_s`, or until `max_wait_s` elapses."""
        clock = asyncio.get_running_loop().time
        ends = clock() + self._settings.max_wait_s
        while (left := ends - clock()) > 0:
            if not await self._next_news(min(self._settings.quiet_s, left)):
                return

    # ---- actions -------------------------------------------------------------------------------

    async def _try(self) -> int:
        """Calls `_act`, logging errors instead of raising them."""
        try:
            return await self._act()
        except StartError as error:
            _LOG.error("%s", error.sentence)
        except (BadTemplate, OSError) as error:
            _LOG.error("%s", error)
        return 1

    async def _act(self) -> int:
        """Renders the templates and runs the command if needed. Returns the command's exit code."""
        self._news.clear()  # this round covers all changes so far
        changed = [each.named for each in self._followed if each.changed]
        done = [each.take() for each in self._followed]
        answers = {each.named: each.answer or () for each in self._followed}
        for each in self._files:
            if each.fill(answers):
                self._owes_a_run = True  # set now, in case the next file fails
                if each.out is not None:
                    _LOG.info("wrote %s", each.out)
        if not self._files:
            self._owes_a_run = True
        if self._owes_a_run and self._settings.command:
            found, too_long = variables(answers, changed)
            for name in too_long:
                _LOG.warning(
                    "%s is too long for an environment variable; read the instances from standard "
                    "input",
                    name,
                )
            if code := await self._run(found, as_json(answers)):
                return code
        self._owes_a_run = False
        for each_done in done:
            each_done()
        return 0

    async def _run(self, found: dict[str, str], told: bytes) -> int:
        with tempfile.TemporaryFile() as stdin:
            stdin.write(told)
            stdin.seek(0)
            program = Program(self._settings.command, found, stop_with_agent=False, stdin=stdin)
            self._program = program
            await program.start()
        code = await program.wait()
        if code:
            _LOG.warning("%s %s", program.name, program.end)
        return code
