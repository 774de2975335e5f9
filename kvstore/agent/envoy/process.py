"""Starts, restarts and stops an Envoy process.

Envoy's output is reformatted, deduplicated and forwarded to the agent's log.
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
    # Otherwise, Envoys on the same host would treat each other as hot restart peers.
    "--disable-hot-restart",
    *("--file-flush-interval-msec", str(int(1_000 * limits.LOG_FLUSH_S))),
)


class Envoy:
    """A supervised Envoy process."""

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
        """`drain_s` is the drain time after a listener update.

        `report` receives each long-lived connection report and Envoy's PID. `inherited` returns
        file descriptors for Envoy to hold open.
        """
        self.log = EnvoyLog(report=lambda found: report(found, self._program.pid))
        self.ended = asyncio.Event()
        """Set whenever Envoy exits unexpectedly."""
        self.ends = 0
        """Number of unexpected exits."""
        self.is_leaving = False
        """Whether this Envoy has been replaced and must not be restarted."""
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
        return self._program.running

    async def start(self) -> None:
        """Starts Envoy and restarts it whenever it exits. Raises StartError."""
        await self._program.start()
        self._keeping = asyncio.create_task(self._keep(), name="envoy")

    async def stop(self) -> None:
        """Stops Envoy without restarting it."""
        if self._keeping is None:
            return
        self._keeping.cancel()
        await asyncio.gather(self._keeping, return_exceptions=True)
        self.log.is_ending = True
        if self._program.running:
            following = asyncio.create_task(self.log.follow(self._program.log))
            await self._program.stop(signal.SIGTERM, limits.END_S, self._kill)
            await following
        _LOG.info("envoy stopped")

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
                _LOG.warning("envoy %s; restarting", self._program.end)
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
                _LOG.error("%s; retrying", error.sentence)


FORMAT: Final = "%l|%v"
"""Level and message only. The agent's log adds the timestamp."""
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
    """The reason that Envoy's xDS stream was closed."""

    text: str = ""
    """Empty if there has been no error."""
    is_final: bool = False
    """Whether the error is permanent, so that retrying cannot help."""


class EnvoyLog:
    """Processes one proxy's log lines, across Envoy restarts."""

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        report: Callable[[Lasting], None] = lambda _: None,
    ) -> None:
        """`report` receives the long-lived connection reports that are interleaved with the log."""
        self.trouble = Trouble()
        """The most recent xDS stream error."""
        self.is_ending = False
        """Whether Envoy is being stopped, so that its remaining lines are logged at debug level."""
        self._clock = clock
        self._report = report
        self._said: dict[str, float] = {}
        """Time at which each line was last logged."""

    async def follow(self, lines: asyncio.StreamReader) -> None:
        """Forwards an Envoy's log lines until EOF."""
        while True:
            try:
                line = await lines.readline()
            except ValueError:  # skip a line that is too long
                continue
            if not line:
                return
            self.take(line.decode(errors="replace").rstrip())

    def take(self, line: str) -> None:
        """Processes one line."""
        if lasting := read_lasting(line):
            self._report(lasting)
            return
        level, bar, text = line.partition("|")
        if not bar or level not in _LEVELS:
            level, text = "info", line  # continuation of a multiline message
        if _OF_ISSUERS in text:
            level = "debug"  # the agent logs JWKS failures itself
        if closed := _NO_NEWS.match(text):
            text = _DETAILS.sub("", closed[2])
            if text.startswith(_GONE):
                text = "no connection to any member"
            self.trouble = Trouble(text, int(closed[1]) in FINAL)
            text = f"xDS stream closed; keeping the current configuration: {text}"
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
