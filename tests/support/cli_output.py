"""Runs a CLI command in this process, with binary input and output."""

from __future__ import annotations

from typing import NamedTuple

from click.testing import CliRunner

from kvstore.cli.main import cli


class Output(NamedTuple):
    """The result of a command."""

    code: int
    stdout: bytes
    stderr: str


def run(*argv: str, stdin: bytes = b"") -> Output:
    """Runs `kvstore` with these arguments."""
    result = CliRunner().invoke(cli, argv, input=stdin)
    return Output(result.exit_code, result.stdout_bytes, result.stderr)
