"""Exit codes (the same as etcdctl's) and error messages of client commands."""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NoReturn

import click

from kvstore.base.visible import visible

__all__ = (
    "BAD_ARGS",
    "BAD_CONNECTION",
    "BAD_FEATURE",
    "ERROR",
    "INTERRUPTED",
    "INVALID_INPUT",
    "IO",
    "CliError",
    "bad_args",
    "complain",
    "explained",
    "guarded",
)

ERROR: Final = 1
BAD_CONNECTION: Final = 2
INVALID_INPUT: Final = 3
BAD_FEATURE: Final = 4
INTERRUPTED: Final = 5
IO: Final = 6
BAD_ARGS: Final = 128

_QUORUM_HINT: Final = (
    "check that a quorum of members is running: `kvstore endpoint status --cluster`"
)
_ADVICE: Final = {
    "etcdserver: mvcc: database space exceeded": "delete keys, then `kvstore compaction`,"
    " `kvstore defrag` and `kvstore alarm disarm`",
    "etcdserver: no leader": _QUORUM_HINT,
    "etcdserver: request timed out": _QUORUM_HINT,
}
"""Hints for server errors that do not include a remedy."""

_ADVICE_ON_TERMINALS: Final = {
    "etcdserver: user name is empty": "authentication is enabled; log in with --user=NAME",
    "etcdserver: authentication failed, invalid user ID or password": (
        "--user=NAME prompts for the password; with --password, all of --user is the name, "
        "including any colon"
    ),
    "etcdserver: permission denied": (
        "list the user's permissions with `kvstore user get NAME --detail`"
    ),
    "etcdserver: invalid auth token": "the token has expired or was revoked",
    "etcdserver: root user does not exist": "add it first: kvstore user add root",
}
"""Hints shown only on a terminal, so that scripts get exactly etcdctl's output."""


class CliError(Exception):
    """A command failure, with a message for stderr and an exit code."""

    def __init__(self, message: str, code: int = ERROR) -> None:
        super().__init__(message)
        self.message = message
        self.code = code


def bad_args(message: str) -> CliError:
    """Returns the error for an invalid command line."""
    return CliError(message, BAD_ARGS)


def complain(message: str) -> None:
    """Writes `Error: …` to stderr, as etcdctl does."""
    click.echo("Error: " + visible(message, keep="\n\t"), err=True)


@contextmanager
def guarded(*, debug: bool = False) -> Iterator[None]:
    """Converts any exception into an error message on stderr and an exit code.

    With `debug`, also prints the traceback. On a broken pipe, exits silently like other Unix tools.
    """
    try:
        yield
        sys.stdout.flush()
    except (SystemExit, click.exceptions.Exit, click.ClickException):
        raise
    except KeyboardInterrupt:
        _leave(INTERRUPTED)
    except BrokenPipeError:
        _reader_left()
    except Exception as failure:
        if debug:
            import traceback

            traceback.print_exc()
        message, code = _described(failure)
        complain(message)
        _leave(code)


def _leave(code: int) -> NoReturn:
    try:
        if sys.stdout is not None:
            sys.stdout.flush()
    except BrokenPipeError:
        _reader_left()
    sys.exit(code)


def _reader_left() -> NoReturn:
    """Exits after a broken pipe. Redirects stdout first, so that the interpreter's final flush does
    not fail."""
    ours = sys.__stdout__
    if ours is not None and sys.stdout is ours:
        os.dup2(os.open(os.devnull, os.O_WRONLY), ours.fileno())
    sys.exit(128 + 13)


def _described(failure: Exception) -> tuple[str, int]:
    if isinstance(failure, CliError):
        return failure.message, failure.code
    if isinstance(failure, OSError):
        name = f" {failure.filename}" if failure.filename else ""
        code = errno.errorcode.get(failure.errno or 0, "")
        return f"{failure.strerror or code or failure}:{name}".rstrip(":"), IO
    from kvstore.errors import EtcdError

    if isinstance(failure, EtcdError):
        return _described_call(failure)
    if isinstance(failure, ValueError):
        return str(failure), BAD_ARGS
    return f"{type(failure).__name__}: {failure} (run with --debug for a traceback)", ERROR


def _described_call(failure: Exception) -> tuple[str, int]:
    from kvstore.client import (
        ConnectError,
        DeadlineError,
        KvError,
        LoginError,
        NotSupportedError,
        Outcome,
        TlsError,
        UnavailableError,
    )

    if not isinstance(failure, KvError):
        return str(failure), ERROR
    where = failure.endpoint or "the server"
    unsure = ""
    if failure.outcome is Outcome.UNKNOWN:
        unsure = "; the change may or may not have been applied"
    if isinstance(failure, TlsError):
        return failure.message, BAD_CONNECTION
    if isinstance(failure, ConnectError):
        reason = _reason(failure.message)
        advice = "check that a member is running there, or set --endpoints"
        return f"cannot connect to {where} ({reason}); {advice}", BAD_CONNECTION
    if isinstance(failure, DeadlineError) and not failure.message.startswith("etcdserver:"):
        late = f"context deadline exceeded: {where} did not respond in time{unsure}"
        return f"{late}; try a larger --command-timeout", ERROR
    if isinstance(failure, NotSupportedError):
        return f"{failure.message or 'not supported'} (by {where})", BAD_FEATURE
    if isinstance(failure, UnavailableError) and not failure.message.startswith("etcdserver:"):
        return f"lost the connection to {where} ({_reason(failure.message)}){unsure}", ERROR
    hint = _ADVICE.get(failure.message)
    if hint is None and sys.stderr.isatty():
        hint = _ADVICE_ON_TERMINALS.get(failure.message)
    code = BAD_CONNECTION if isinstance(failure, LoginError) else ERROR
    return failure.message + (f"\n  {hint}" if hint else ""), code


def explained(failure: Exception, *, short: bool = False) -> str:
    """Returns the error message for a failed request. `short` omits the hint."""
    if not short:
        return _described(failure)[0]
    message = getattr(failure, "message", str(failure))
    return message if message.startswith("etcdserver:") else _reason(message)


def _reason(message: str) -> str:
    """Returns the root cause from a chained gRPC error message."""
    for sign in ("Connection refused", "Name or service not known", "No route to host"):
        if sign.lower() in message.lower():
            return sign.lower()
    return message.rpartition(": ")[2] or message
