"""A command's flags may precede the command."""

from __future__ import annotations

from typing import Any

import click
import pytest

from kvstore.cli.main import cli
from kvstore.cli.options import global_values
from tests.support.cli_output import run


def parse(line: str) -> tuple[str, dict[str, Any], dict[str, Any]]:
    """Returns the command that a line selects, its parameters and the global flags."""
    ctx = cli.make_context("kvstore", line.split())
    while isinstance(group := ctx.command, click.Group):
        name, command, rest = group.resolve_command(ctx, [*ctx._protected_args, *ctx.args])
        assert command is not None
        ctx = command.make_context(name, rest, parent=ctx)
    return ctx.command_path, ctx.params, global_values(ctx)


@pytest.mark.parametrize(
    ("line", "plain"),
    [
        ("--data-dir d snapshot restore f", "snapshot restore f --data-dir d"),
        ("snapshot --data-dir=d restore f", "snapshot restore f --data-dir d"),
        ("--cluster endpoint hashkv -w table", "endpoint hashkv --cluster -w table"),
        ("--cluster -wtable en st", "endpoint status --cluster -w table"),
        ("--prefix --keys-only --limit 2 get a", "get a --prefix --keys-only --limit 2"),
        ("--prefix=true --endpoints a:1 get a", "get a --prefix --endpoints a:1"),
        ("--prefix get a --prefix=false", "get a"),
        ("--limit 1 get a --limit 2", "get a --limit 2"),
        ("--rev -1 get a", "get a --rev=-1"),
        ("-n shop service get cart", "service get cart -n shop"),
        ("-nshop service get cart", "service get cart -n shop"),
        ("--ttl 5 lock a -- ls -l", "lock a --ttl 5 -- ls -l"),
        ("--name n1 serve", "serve --name=n1"),
        ("--insecure-transport get a", "get a --insecure-transport=true"),
        ("get --insecure-transport a", "get a --insecure-transport=true"),
        ("--insecure-transport false get a", "get a --insecure-transport=false"),
        ("--prev-kv false put a", "put a"),
        ("--prev-kv true del z", "del z --prev-kv"),
        ("--listen-dns agent run ls", "agent run --listen-dns=localhost:8600 ls"),
        ("--listen-dns :53 agent run ls", "agent run --listen-dns=:53 ls"),
        ("--version v2 service get cart", "service get cart --version v2"),
        ("--version=v2 service get cart", "service get cart --version v2"),
        # A value or an argument may be spelled like a command.
        ("--name get --data-dir save snapshot restore f", "s r f --name=get --data-dir=save"),
        ("--prefix get del", "get del --prefix"),
        ("--user del --prefix get a", "get a --prefix --user=del"),
    ],
)
def test_the_position_of_a_flag_does_not_matter(line: str, plain: str) -> None:
    assert parse(line) == parse(plain)


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("--prefx get a", "No such option '--prefx'"),
        ("--endpoint a:1 get a", "Did you mean '--endpoints'?"),
        ("--data-dir d get a", "No such option '--data-dir'"),
        ("--prefix", "No such option '--prefix'"),
        ("--version v2 get a", "No such option '--version'"),
    ],
)
def test_a_flag_that_the_command_lacks_is_named(line: str, error: str) -> None:
    output = run(*line.split())
    assert output.code == 128
    assert error in output.stderr


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("--prev-kv user del zoe", "'--prev-kv' does not take a value"),
        ("--lease --debug put 1 a b", "'--lease' requires an argument"),
        ("service -n --debug get shop cart", "'-n' requires an argument"),
    ],
)
def test_no_word_changes_between_a_value_and_an_argument(line: str, error: str) -> None:
    with pytest.raises(click.UsageError, match=error):
        parse(line)


@pytest.mark.parametrize("line", ["--version", "--version get a", "--version --debug"])
def test_the_version_flag_without_a_value_prints_the_version(line: str) -> None:
    assert run(*line.split()).stdout.startswith(b"kvstore Version: ")
