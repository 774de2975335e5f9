"""How client commands end: exit codes (the same as etcdctl's), error messages and SIGTERM."""

from __future__ import annotations

import errno
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NoReturn

import click

from kvstore.base.sanitize import escape_unprintable

ERROR: Final = 1
BAD_CONNECTION: Final = 2
INVALID_INPUT: Final = 3
BAD_FEATURE: Final = 4
INTERRUPTED: Final = 5
IO: Final = 6
KEY_NOT_FOUND: Final = 7
BAD_ARGS: Final = 128

_QUORUM_HINT: Final = (
    "check that a quorum of members is running: `kvstore endpoint status --cluster`"
)
_HINTS: Final = {
    "etcdserver: mvcc: database space exceeded": "delete keys, or raise --quota-backend-bytes; "
    "`kvstore doctor` shows what uses the space",
    "etcdserver: no leader": _QUORUM_HINT,
    "etcdserver: request timed out": _QUORUM_HINT,
}
"""Hints for server errors that do not include a remedy."""

_TERMINAL_HINTS: Final = {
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


def print_error(message: str) -> None:
    """Writes `Error: …` to stderr, as etcdctl does."""
    click.echo("Error: " + escape_unprintable(message, keep="\n\t"), err=True)


@contextmanager
def exit_on_error(*, debug: bool = False) -> Iterator[None]:
    """Converts any exception into an error message on stderr and an exit code.

    With `debug`, also prints the traceback. On a broken pipe, exits silently like other Unix tools.
    """
    try:
        yield
        sys.stdout.flush()
    except SystemExit, click.exceptions.Exit, click.ClickException:
        raise
    except KeyboardInterrupt:
        _exit(INTERRUPTED)
    except BrokenPipeError:
        _exit_on_broken_pipe()
    except Exception as failure:
        if debug:
            import traceback

            traceback.print_exc()
        message, code = _describe(failure)
        print_error(message)
        _exit(code)


@contextmanager
def file_errors(failure: str) -> Iterator[None]:
    """Starts the message of an OSError with the operation that failed, such as "cannot read X"."""
    try:
        yield
    except BrokenPipeError:
        raise
    except OSError as error:
        raise CliError(f"{failure}: {_describe(error)[0]}", IO) from None


def _exit(code: int) -> NoReturn:
    try:
        if sys.stdout is not None:
            sys.stdout.flush()
    except BrokenPipeError:
        _exit_on_broken_pipe()
    sys.exit(code)


def _exit_on_broken_pipe() -> NoReturn:
    """Exits after a broken pipe. Redirects stdout first, so that the interpreter's final flush does
    not fail."""
    stdout = sys.__stdout__
    if stdout is not None and sys.stdout is stdout:
        os.dup2(os.open(os.devnull, os.O_WRONLY), stdout.fileno())
    sys.exit(128 + 13)


def _describe(failure: Exception) -> tuple[str, int]:
    if isinstance(failure, CliError):
        return failure.message, failure.code
    if isinstance(failure, ImportError) and failure.name == "raft":  # see `kvstore.store.storage`
        return str(failure), ERROR
    if isinstance(failure, OSError):
        name = f" {failure.filename}" if failure.filename else ""
        code = errno.errorcode.get(failure.errno or 0, "")
        return f"{failure.strerror or code or failure}:{name}".rstrip(":"), IO
    from kvstore.errors import EtcdError

    if isinstance(failure, EtcdError):
        return _describe_rpc_error(failure)
    if isinstance(failure, ValueError):
        return str(failure), BAD_ARGS
    return f"{type(failure).__name__}: {failure} (run with --debug for a traceback)", ERROR


def _describe_rpc_error(failure: Exception) -> tuple[str, int]:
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
    endpoint = failure.endpoint or "the server"
    outcome_note = ""
    if failure.outcome is Outcome.UNKNOWN:
        outcome_note = "; the change may or may not have been applied"
    if isinstance(failure, TlsError):
        return failure.message, BAD_CONNECTION
    if isinstance(failure, ConnectError):
        reason = _reason(failure.message)
        remedy = "check that a member is running there, or set --endpoints"
        return f"cannot connect to {endpoint} ({reason}); {remedy}", BAD_CONNECTION
    if isinstance(failure, DeadlineError) and not failure.message.startswith("etcdserver:"):
        timeout_message = (
            f"context deadline exceeded: {endpoint} did not respond in time{outcome_note}"
        )
        return f"{timeout_message}; try a larger --command-timeout", ERROR
    if isinstance(failure, NotSupportedError):
        return f"{failure.message or 'not supported'} (by {endpoint})", BAD_FEATURE
    if isinstance(failure, UnavailableError) and not failure.message.startswith("etcdserver:"):
        return (
            f"lost the connection to {endpoint} ({_reason(failure.message)}){outcome_note}",
            ERROR,
        )
    hint = failure.detail or _HINTS.get(failure.message)
    if hint is None and sys.stderr.isatty():
        hint = _TERMINAL_HINTS.get(failure.message)
    code = BAD_CONNECTION if isinstance(failure, LoginError) else ERROR
    return _unwrapped(failure.message) + (f"\n  {hint}" if hint else ""), code


def as_cli_error(failure: Exception) -> CliError:
    """Returns the message and the exit code with which an exception ends a command."""
    return CliError(*_describe(failure))


def describe_error(failure: Exception, *, short: bool = False) -> str:
    """Returns the error message for a failed request. `short` omits the hint."""
    if not short:
        return _describe(failure)[0]
    message = getattr(failure, "message", str(failure))
    return message if message.startswith("etcdserver:") else _reason(message)


def _reason(message: str) -> str:
    """Returns the root cause from a chained gRPC error message."""
    for cause in ("Connection refused", "Name or service not known", "No route to host"):
        if cause.lower() in message.lower():
            return cause.lower()
    return _unwrapped(message).rpartition(": ")[2] or message


def _unwrapped(message: str) -> str:
    """Removes the context that newer versions of gRPC put around a transport error."""
    for prefix in ("Stream removed (", "RST_STREAM ("):
        if message.startswith(prefix):
            message = message.removeprefix(prefix).removesuffix(")")
    return message.partition(" (GOAWAY received;")[0]


@contextmanager
def termination_interrupts(number: int = signal.SIGTERM) -> Iterator[None]:
    """Makes a signal raise KeyboardInterrupt. With SIGTERM, cleanup then also runs when a service
    manager stops the process."""
    before = signal.signal(number, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(number, before)
