"""The exit codes of `kvstore serve`, and the exception that carries one."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum


class ExitCode(IntEnum):
    """The process exit code, which indicates the reason for the exit to a supervisor."""

    STOPPED = 0
    FAILED = 1
    USAGE = 2
    DATA_DIR = 3
    OTHER_CLUSTER = 4
    CORRUPT = 5
    DISK_FAILED = 6


EXIT_MEANINGS: dict[ExitCode, str] = {
    ExitCode.STOPPED: "stopped on request (SIGTERM, SIGINT), or removed from the cluster",
    ExitCode.FAILED: "failed to start or run: a port is in use, or an unexpected error occurred",
    ExitCode.USAGE: (
        "a flag, environment variable or configuration file is invalid or unsupported, or the "
        "open file limit is too low"
    ),
    ExitCode.DATA_DIR: (
        "the data directory cannot be used: it or a file in it is not accessible, it is locked by "
        "another process, or it requires another version of `kvstore` or `lmdb`"
    ),
    ExitCode.OTHER_CLUSTER: "the data directory belongs to another member or another cluster",
    ExitCode.CORRUPT: "the stored data is corrupt; the error message explains how to recover",
    ExitCode.DISK_FAILED: "a write or fsync failed or timed out; restart once the disk is healthy",
}


class ServerStopError(Exception):
    """The server cannot start or keep running. The message is addressed to the operator."""

    def __init__(self, code: ExitCode, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message


@contextmanager
def usage_errors(kind: type[Exception], prefix: str = "") -> Iterator[None]:
    """Converts an error in a file or key that a flag refers to into a usage error."""
    try:
        yield
    except kind as problem:
        raise ServerStopError(ExitCode.USAGE, f"{prefix}{problem}") from None
