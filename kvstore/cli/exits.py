"""The exit codes of client commands (as in etcdctl), and the sentence about each failure."""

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

_ADVICE: Final = {
    "etcdserver: mvcc: database space exceeded": "delete keys, then `kvstore compaction`,"
    " `kvstore defrag` and `kvstore alarm disarm`",
    "etcdserver: no leader": "the member knows no leader: is a majority of the members running?"
    " see `kvstore endpoint status --cluster`",
    "etcdserver: request timed out": "is a majority of the members running? see"
    " `kvstore endpoint status --cluster`",
}
"""Advice for refusals of a server that give none themselves."""

_ADVICE_ON_TERMINALS: Final = {
    "etcdserver: user name is empty": "the cluster has users: say who you are by --user=NAME",
    "etcdserver: authentication failed, invalid user ID or password": "--user=NAME asks for the"
    " password; beside --password the name is taken as it stands, colon included",
    "etcdserver: permission denied": "see `kvstore user get NAME --detail` for what is permitted",
    "etcdserver: invalid auth token": "the token has ended or was revoked",
    "etcdserver: root user does not exist": "add it first: kvstore user add root",
}
"""Advice for people. Scripts for users and roles get exactly what etcdctl prints."""


class CliError(Exception):
    """A command has failed. It has a sentence for stderr, and an exit code."""

    def __init__(self, message: str, code: int = ERROR) -> None:
        super().__init__(message)
        self.message = message
        self.code = code


def bad_args(message: str) -> CliError:
    """The command line is wrong."""
    return CliError(message, BAD_ARGS)


def complain(message: str) -> None:
    """Writes `Error: …` to stderr, as etcdctl does."""
    click.echo("Error: " + visible(message, keep="\n\t"), err=True)


@contextmanager
def guarded(*, debug: bool = False) -> Iterator[None]:
    """Turns every failure inside into a sentence on stderr and an exit code.

    With `debug` it also prints the traceback. If the reader of our output has gone away, the
    command ends without a word, as any program in a pipe does.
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
    """Ends the program. Nothing more can be written, so the interpreter must not try
    it at exit either."""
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
    return f"{type(failure).__name__}: {failure} (run with --debug for the details)", ERROR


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
        unsure = "; whether the change was made is not known"
    if isinstance(failure, TlsError):
        return failure.message, BAD_CONNECTION
    if isinstance(failure, ConnectError):
        reason = _reason(failure.message)
        advice = "start a server there or name another one with --endpoints"
        return f"cannot connect to {where} ({reason}); {advice}", BAD_CONNECTION
    if isinstance(failure, DeadlineError) and not failure.message.startswith("etcdserver:"):
        late = f"context deadline exceeded: {where} gave no answer in time{unsure}"
        return f"{late}; a larger --command-timeout waits longer", ERROR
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
    """The sentence about a failed call. With `short` it only says what has
    happened, without advice."""
    if not short:
        return _described(failure)[0]
    message = getattr(failure, "message", str(failure))
    return message if message.startswith("etcdserver:") else _reason(message)


def _reason(message: str) -> str:
    """The last of the reasons that gRPC chains together, because only that one says something."""
    for sign in ("Connection refused", "Name or service not known", "No route to host"):
        if sign.lower() in message.lower():
            return sign.lower()
    return message.rpartition(": ")[2] or message
