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

from kvstore.agent.child_process import ChildProcess
from kvstore.agent.exits import StartError
from kvstore.agent.limits import ENVOY_THREADS, RESTART_MAX_S, RESTART_MIN_S, STABLE_S
from kvstore.agent.registration import PERMANENT_ERRORS
from kvstore.base.backoff import Backoff
from kvstore.base.tasks import cancel_and_wait
from kvstore.extensions.mesh.agent.envoy.limits import REPEATED_S
from kvstore.extensions.mesh.issuers import ISSUERS
from kvstore.extensions.mesh.policy.reauthorization import OpenStream, parse_stream_report

_LOG = logging.getLogger(__name__)

STOP_TIMEOUT_S: Final = 5.0
"""Time between SIGTERM and SIGKILL when stopping Envoy."""
LOG_FLUSH_S: Final = 1.0
"""Access log flush interval."""
REPEATS_TRACKED: Final = 256
"""Number of distinct lines tracked for deduplication."""
DRAIN_FLAGS: Final = ("--drain-strategy", "immediate")
"""After a listener update, an HTTP connection is closed after its next response. By default, Envoy
spreads that over the drain time, and the old settings stay in use for as long. Streams and TCP
connections continue until the drain time ends."""
_FLAGS: Final = (
    # Otherwise, Envoys on the same host would treat each other as hot restart peers.
    "--disable-hot-restart",
    *DRAIN_FLAGS,
    *("--file-flush-interval-msec", str(int(1_000 * LOG_FLUSH_S))),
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
        report: Callable[[OpenStream, int], None],
        threads: int = ENVOY_THREADS,
        inherited: Callable[[], Sequence[int]] = tuple,
    ) -> None:
        """`drain_s` is the drain time after a listener update.

        `report` receives each long-lived connection report and Envoy's PID. `inherited` returns
        file descriptors for Envoy to hold open.
        """
        self.log = EnvoyLog(report=lambda connection: report(connection, self._process.pid))
        self.exited = asyncio.Event()
        """Set whenever Envoy exits unexpectedly."""
        self.exit_count = 0
        """Number of unexpected exits."""
        self.is_replaced = False
        """Whether this Envoy has been replaced and must not be restarted."""
        level = "info" if _LOG.isEnabledFor(logging.DEBUG) else "warning"
        flags = ("--concurrency", str(threads), "--drain-time-s", str(drain_s), "-l", level)
        self._argv = (binary, "-c", str(bootstrap), *_FLAGS, *flags, "--log-format", FORMAT)
        self._stop_with_agent = stop_with_agent
        self._inherited = inherited
        self._process = self._make()
        self._supervisor: asyncio.Task[None] | None = None

    def _make(self) -> ChildProcess:
        return ChildProcess(
            self._argv,
            {},
            stop_with_agent=self._stop_with_agent,
            reads_log=True,
            inherited=self._inherited,
        )

    @property
    def is_running(self) -> bool:
        return self._process.running

    async def start(self) -> None:
        """Starts Envoy and restarts it whenever it exits. Raises StartError."""
        await self._process.start()
        self._supervisor = asyncio.create_task(self._supervise(), name="envoy")

    async def stop(self) -> None:
        """Stops Envoy without restarting it."""
        if self._supervisor is None:
            return
        await cancel_and_wait(self._supervisor)
        self.log.is_stopping = True
        if self._process.running:
            forwarding = asyncio.create_task(self.log.forward(self._process.log))
            await self._process.stop(signal.SIGTERM, STOP_TIMEOUT_S, asyncio.Event())
            await forwarding
        _LOG.info("envoy stopped")

    async def _supervise(self) -> None:
        clock = asyncio.get_running_loop().time
        backoff = Backoff(RESTART_MIN_S, RESTART_MAX_S)
        while True:
            started_at = clock()
            if self._process.running:
                await self.log.forward(self._process.log)
                await self._process.wait()
                if self.is_replaced:
                    return
                _LOG.warning("envoy %s; restarting", self._process.exit_description)
                self.exit_count += 1
                self.exited.set()
            if clock() - started_at > STABLE_S:
                backoff.reset()
            await asyncio.sleep(backoff.next_s())
            self._process = self._make()
            try:
                await self._process.start()
            except StartError as error:
                _LOG.error("%s; retrying", error.message)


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
_STREAM_CLOSED: Final = re.compile(
    r"DeltaAggregatedResources gRPC config stream to discovery closed(?: since .+ ago)?: "
    r"([0-9]+), (.*)"
)
_DETAILS: Final = re.compile(r"\{[^{}]*(\{[^{}]*\})*\}$")
_JWKS_URL: Final = f"url=http://{ISSUERS}/"
_CONNECTION_ERRORS: Final = ("upstream_", "upstream connect error")


class StreamFailure(NamedTuple):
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
        report: Callable[[OpenStream], None] = lambda _: None,
    ) -> None:
        """`report` receives the long-lived connection reports that are interleaved with the log."""
        self.stream_failure = StreamFailure()
        """The most recent xDS stream error."""
        self.is_stopping = False
        """Whether Envoy is being stopped, so that its remaining lines are logged at debug level."""
        self._clock = clock
        self._report = report
        self._logged_at: dict[str, float] = {}
        """Time at which each line was last logged."""

    async def forward(self, lines: asyncio.StreamReader) -> None:
        """Forwards an Envoy's log lines until EOF."""
        while True:
            try:
                line = await lines.readline()
            except ValueError:  # skip a line that is too long
                continue
            if not line:
                return
            self.handle_line(line.decode(errors="replace").rstrip())

    def handle_line(self, line: str) -> None:
        """Processes one line."""
        if connection := parse_stream_report(line):
            self._report(connection)
            return
        level, bar, text = line.partition("|")
        if not bar or level not in _LEVELS:
            level, text = "info", line  # continuation of a multiline message
        if _JWKS_URL in text:
            level = "debug"  # the agent logs JWKS failures itself
        if closed := _STREAM_CLOSED.match(text):
            text = _DETAILS.sub("", closed[2])
            if text.startswith(_CONNECTION_ERRORS):
                text = "no connection to any member"
            self.stream_failure = StreamFailure(text, int(closed[1]) in PERMANENT_ERRORS)
            text = f"xDS stream closed; keeping the current configuration: {text}"
        self._log(_LEVELS[level], text)

    def _log(self, level: int, text: str) -> None:
        if self.is_stopping:
            level = logging.DEBUG
        now = self._clock()
        pattern = re.sub(r"[0-9]+", "0", text)
        if now - self._logged_at.get(pattern, -REPEATED_S) >= REPEATED_S:
            if len(self._logged_at) >= REPEATS_TRACKED:
                self._logged_at.clear()
            self._logged_at[pattern] = now
            _LOG.log(level, "envoy: %s", text)
