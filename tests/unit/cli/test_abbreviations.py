"""Command abbreviations resolve as they do in etcdctl."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from kvstore.cli.main import cli


@pytest.mark.parametrize(
    ("short", "full"),
    [
        ("g", "get"),
        ("me l", "member list"),
        ("mem re", "member remove"),
        ("s sa", "snapshot save"),
        ("s st", "snapshot status"),
        ("en he", "endpoint health"),
        ("le k", "lease keep-alive"),
        ("lo", "lock"),
        ("ch p", "check perf"),
        ("al d", "alarm disarm"),
        ("au e", "auth enable"),
        ("u gr", "user grant-role"),
        ("r r", "role revoke-permission"),
    ],
)
def test_an_abbreviation_resolves_to_etcdctls_command(short: str, full: str) -> None:
    result = CliRunner().invoke(cli, [*short.split(), "--help"], prog_name="kvstore")
    assert result.output.startswith(f"Usage: kvstore {full} "), result.output


@pytest.mark.parametrize("words", ["m", "de", "endpoint h", "member rep", "serv", "mi"])
def test_other_prefixes_are_rejected(words: str) -> None:
    result = CliRunner().invoke(cli, words.split())
    assert result.exit_code != 0
    assert f"No such command {words.split()[-1]!r}" in result.output
