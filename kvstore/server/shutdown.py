"""Shutdown triggers (signals, end of input, member failure) and their exit codes."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import sys
import threading
from collections.abc import Coroutine
from typing import Any, Final

from kvstore.server.exits import ExitCode
from kvstore.server.logging import LogWriter
from kvstore.store.member.errors import (
    ConfigurationError,
    DataDirUnusableError,
    ForeignDataDirError,
    StopKind,
    StopReason,
)
from kvstore.store.storage.errors import (
    DirectoryLockedError,
    DiskError,
    IncompatibleStoreError,
    SnapshotCorruptError,
    StoreCorruptError,
    StoreFailedError,
    StoreFullError,
    WalCorruptError,
    WalMissingError,
)

_LOG = logging.getLogger("kvstore.server.daemon")
_STARTUP_CODES: Final[tuple[tuple[tuple[type[BaseException], ...], ExitCode], ...]] = (
    ((DirectoryLockedError, IncompatibleStoreError), ExitCode.DATA_DIR),
    (
        (
            WalCorruptError,
            WalMissingError,
            SnapshotCorruptError,
            StoreCorruptError,
            DataDirUnusableError,
        ),
        ExitCode.CORRUPT,
    ),
    ((DiskError, StoreFailedError, StoreFullError), ExitCode.DISK_FAILED),
    ((ForeignDataDirError,), ExitCode.OTHER_CLUSTER),
    ((OSError,), ExitCode.FAILED),
    ((ConfigurationError,), ExitCode.USAGE),
)
"""The exit code for each cause of a failed startup, most specific cause first."""


def listen_for_signals(stop_requested: asyncio.Event, log: LogWriter) -> None:
    """Installs the signal handlers.

    SIGTERM or SIGINT starts a graceful shutdown, and a second one exits immediately. SIGHUP reopens
    the log files; `kvstore.cli` blocks that signal until its handler is installed here.
    """

    def received(number: signal.Signals) -> None:
        if stop_requested.is_set():
            _LOG.error("received a second %s; exiting immediately", number.name)
            log.stop(wait_s=0.5)
            os._exit(128 + number)
        _LOG.info("received %s; shutting down (send it again to exit immediately)", number.name)
        stop_requested.set()

    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, received, number)

    def on_sighup() -> None:
        log.reopen()
        _LOG.info("received SIGHUP; reopening log files")

    loop.add_signal_handler(signal.SIGHUP, on_sighup)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGHUP,))


def listen_for_eof(stop_requested: asyncio.Event) -> None:
    """Requests a shutdown when standard input closes, which includes the death of its writer."""
    loop = asyncio.get_running_loop()

    def wait() -> None:
        with contextlib.suppress(OSError, ValueError):
            while os.read(sys.stdin.fileno(), 4096):
                pass
        with contextlib.suppress(RuntimeError):  # the loop may already be closed
            loop.call_soon_threadsafe(stop_requested.set)

    threading.Thread(target=wait, name="stdin-watch", daemon=True).start()


def startup_code(error: BaseException) -> ExitCode:
    """Returns the exit code for a startup error, based on its chain of causes."""
    causes: list[BaseException] = []
    cause: BaseException | None = error
    while cause is not None:
        causes.append(cause)
        cause = cause.__cause__
    if any(isinstance(each, DiskError) and each.needs_operator for each in causes):
        return ExitCode.DATA_DIR
    for kinds, code in _STARTUP_CODES:
        if any(isinstance(each, kinds) for each in causes):
            return code
    return ExitCode.FAILED


def report_stop(reason: StopReason | None) -> ExitCode:
    """Logs why the member stopped and returns the exit code. None means a requested shutdown."""
    if reason is None:
        return ExitCode.STOPPED
    code = {
        StopKind.REQUESTED: ExitCode.STOPPED,
        StopKind.REMOVED: ExitCode.STOPPED,
        StopKind.DISK: ExitCode.DISK_FAILED,
        StopKind.DIVERGED: ExitCode.OTHER_CLUSTER,
        StopKind.STORE: ExitCode.CORRUPT,
        StopKind.LOG: ExitCode.CORRUPT,
        StopKind.OUTVOTED: ExitCode.CORRUPT,
        StopKind.OUTDATED: ExitCode.DATA_DIR,
        StopKind.UNPROTECTED: ExitCode.USAGE,
        StopKind.BUG: ExitCode.FAILED,
    }[reason.kind]
    level = logging.ERROR if code else logging.WARNING
    _LOG.log(level, "%s", reason.message, extra={"exit_code": int(code)})
    return code


async def until[T](work: Coroutine[Any, Any, T], end: Coroutine[Any, Any, object]) -> T | None:
    """Returns the result of `work`, or cancels it and returns None if `end` completes first."""
    working = asyncio.ensure_future(work)
    ending = asyncio.ensure_future(end)
    try:
        await asyncio.wait((working, ending), return_when=asyncio.FIRST_COMPLETED)
        return await working if working.done() else None
    finally:
        ending.cancel()
        if not working.done():
            working.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await working
