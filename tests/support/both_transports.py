"""Runs a CLI command with the direct transport and with grpcio, and compares the results."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from typing import NamedTuple
from unittest import mock

from click.testing import CliRunner

from kvstore.cli.context import Session
from kvstore.cli.main import cli
from kvstore.client.blocking.platform import Transport

__all__ = ("Output", "run_direct", "run_grpcio", "same")


class Output(NamedTuple):
    """The result of a command."""

    code: int
    stdout: bytes
    stderr: str


def _run(argv: tuple[str, ...], stdin: bytes, verbosity: str | None) -> Output:
    result = CliRunner().invoke(cli, argv, input=stdin, env={"GRPC_VERBOSITY": verbosity})
    # grpcio has two timers for a TCP connection attempt, and reports whichever fires first.
    stderr = result.stderr.replace("(connect() timed out)", "(tcp handshaker shutdown)")
    return Output(result.exit_code, result.stdout_bytes, stderr)


def run_grpcio(*argv: str, stdin: bytes = b"") -> Output:
    """Runs the command with the full client, which any gRPC variable selects."""
    with mock.patch("kvstore.cli.direct.client.DirectClient", side_effect=AssertionError):
        return _run(argv, stdin, "NONE")


def run_direct(*argv: str, stdin: bytes = b"", delegates: bool = False) -> Output:
    """Runs the command with the direct client. Unless it `delegates`, it must not use grpcio."""
    forbid_grpcio = mock.patch.object(Transport, "send", side_effect=AssertionError)
    with (
        mock.patch.object(Session, "connect", side_effect=AssertionError),
        nullcontext() if delegates else forbid_grpcio,
    ):
        return _run(argv, stdin, None)


def same(
    *argv: str,
    stdin: bytes = b"",
    delegates: bool = False,
    before: Callable[[], object] = lambda: None,
) -> Output:
    """Asserts that both clients give the same result, and returns it. `before` precedes each."""
    before()
    expected = run_grpcio(*argv, stdin=stdin)
    before()
    actual = run_direct(*argv, stdin=stdin, delegates=delegates)
    assert actual == expected, f"{argv}: {actual!r:.500} != {expected!r:.500}"
    assert "AssertionError" not in actual.stderr
    return actual
