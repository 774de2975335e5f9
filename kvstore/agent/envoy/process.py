"""Keeps one Envoy running: starts it, starts it again if it ends, and ends it.

Envoy's log lines go to the agent's log, in a readable form and without repetitions.
"""

from __future__ import annotations

import asyncio
import logging
import re
import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.agent.envoy import limits
from kvstore.agent.envoy.limits import REPEATED_S, REPEATS_KEPT
from kvstore.agent.exits import StartError
from kvstore.agent.program import Program
from kvstore.agent.registration import FINAL
from kvstore.mesh.issuers import ISSUERS
from kvstore.mesh.lasting import Lasting, read_lasting

__all__ = ("Envoy", "EnvoyLog", "FORMAT", "Trouble")

_LOG = logging.getLogger(__name__)
_FLAGS: Final = (
    # Without this, several Envoys of one machine would take each other for their own successors.
    "--disable-hot-restart",
    *("--file-flush-interval-msec", str(int(1_000 * limits.LOG_FLUSH_S))),
)


class Envoy:
    """The process of one Envoy."""

    def __init__(
        self,
        binary: str,
        bootstrap: Path,
        *,
        stop_with_agent: bool,
        drain_s: int,
        report: Callable[[Lasting, int], None],
        threads: int = limits.WORKERS,
        inherited: Callable[[], Sequence[int]] = tuple,
    ) -> None:
        """`drain_s` is how long connections may go on that were made before a listener changed.
        `report` gets connections that last, with the number of Envoy's process. `inherited` returns
        file descriptors that Envoy holds open while it runs."""
        self.log = EnvoyLog(report=lambda found: report(found, self._program.pid))
        self.ended = asyncio.Event()
        """Set whenever Envoy has ended by itself."""
        self.ends = 0
        """How often Envoy has ended by itself."""
        self.is_leaving = False
        """Whether another Envoy has replaced it, so that it is not started again."""
        level = "info" if _LOG.isEnabledFor(logging.DEBUG) else "warning"
        flags = ("--concurrency", str(threads), "--drain-time-s", str(drain_s), "-l", level)
        self._argv = (binary, "-c", str(bootstrap), *_FLAGS, *flags, "--log-format", FORMAT)
        self._stop_with_agent = stop_with_agent
        self._inherited = inherited
        self._program = self._make()
        self._keeping: asyncio.Task[None] | None = None
        self._kill = asyncio.Event()

    def _make(self) -> Program:
        return Program(
            self._argv,
            {},
            stop_with_agent=self._stop_with_agent,
            reads_log=True,
            inherited=self._inherited,
        )

    @property
    def is_running(self) -> bool:
        """Whether it was started and has not ended."""
        return self._program.running

    async def start(self) -> None:
        """Starts Envoy and keeps it running. Raises StartError."""
        await self._program.start()
        self._keeping = asyncio.create_task(self._keep(), name="envoy")

    async def stop(self) -> None:
        """Ends Envoy for good."""
        if self._keeping is None:
            return
        self._keeping.cancel()
        await asyncio.gather(self._keeping, return_exceptions=True)
        self.log.is_ending = True
        if self._program.running:
            following = asyncio.create_task(self.log.follow(self._program.log))
            await self._program.stop(signal.SIGTERM, limits.END_S, self._kill)
            await following
        _LOG.info("envoy has ended")

    async def _keep(self) -> None:
        clock = asyncio.get_running_loop().time
        pause_s = limits.RESTART_MIN_S
        while True:
            began = clock()
            if self._program.running:
                await self.log.follow(self._program.log)
                await self._program.wait()
                if self.is_leaving:
                    return
                _LOG.warning("envoy %s; starting it again", self._program.end)
                self.ends += 1
                self.ended.set()
            if clock() - began > limits.STABLE_S:
                pause_s = limits.RESTART_MIN_S
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, limits.RESTART_MAX_S)
            self._program = self._make()
            try:
                await self._program.start()
            except StartError as error:
                _LOG.error("%s; trying again", error.sentence)


FORMAT: Final = "%l|%v"
"""Level and text. The agent's log has the time."""
_LEVELS: Final = {
    "trace": logging.DEBUG,
    "debug": logging.DEBUG,
    "info": logging.DEBUG,
    "warning": logging.WARNING,
    "error": logging.ERROR,
    "critical": logging.ERROR,
}
_NO_NEWS: Final = re.compile(
    r"DeltaAggregatedResources gRPC config stream to discovery closed(?: since .+ ago)?: "
    r"([0-9]+), (.*)"
)
_DETAILS: Final = re.compile(r"\{[^{}]*(\{[^{}]*\})*\}$")
_OF_ISSUERS: Final = f"url=http://{ISSUERS}/"
_GONE: Final = ("upstream_", "upstream connect error")


class Trouble(NamedTuple):
    """The reason why Envoy gets nothing from the cluster."""

    text: str = ""
    """Empty if it was not refused yet."""
    is_final: bool = False
    """Whether asking again is useless until somebody changes something."""


class EnvoyLog:
    """The log lines of one proxy, whose Envoy may be started several times."""

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        report: Callable[[Lasting], None] = lambda _: None,
    ) -> None:
        """`report` gets the connections that last, which Envoy writes between its other lines."""
        self.trouble = Trouble()
        """The cluster's last reason for closing the connection."""
        self.is_ending = False
        """Whether Envoy was asked to end, so that its last lines are no news."""
        self._clock = clock
        self._report = report
        self._said: dict[str, float] = {}
        """The time at which each line was last logged."""

    async def follow(self, lines: asyncio.StreamReader) -> None:
        """Passes on the lines of one Envoy until it ends."""
        while True:
            try:
                line = await lines.readline()
            except ValueError:  # the line was too long and is left out
                continue
            if not line:
                return
            self.take(line.decode(errors="replace").rstrip())

    def take(self, line: str) -> None:
        """Takes one line."""
        if lasting := read_lasting(line):
            self._report(lasting)
            return
        level, bar, text = line.partition("|")
        if not bar or level not in _LEVELS:
            level, text = "info", line  # the line continues a message
        if _OF_ISSUERS in text:
            level = "debug"  # the agent itself says why it does not know the keys
        if closed := _NO_NEWS.match(text):
            text = _DETAILS.sub("", closed[2])
            if text.startswith(_GONE):
                text = "there is no connection to a member"
            self.trouble = Trouble(text, int(closed[1]) in FINAL)
            text = f"is told nothing new by the cluster, and goes on as before: {text}"
        self._say(_LEVELS[level], text)

    def _say(self, level: int, text: str) -> None:
        if self.is_ending:
            level = logging.DEBUG
        now = self._clock()
        about = re.sub(r"[0-9]+", "0", text)
        if now - self._said.get(about, -REPEATED_S) >= REPEATED_S:
            if len(self._said) >= REPEATS_KEPT:
                self._said.clear()
            self._said[about] = now
            _LOG.log(level, "envoy: %s", text)
