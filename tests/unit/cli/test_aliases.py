"""Former names of commands and flags keep working but stay out of the help."""

from __future__ import annotations

from collections.abc import Iterator

import click
import pytest
from click.testing import CliRunner

from kvstore.cli.main import cli


def find(path: str) -> click.Command:
    command: click.Command | None = cli
    for name in path.split():
        assert isinstance(command, click.Group)
        command = command.get_command(click.Context(command), name)
    assert command is not None
    return command


def help_of(path: str) -> str:
    result = CliRunner().invoke(cli, [*path.split(), "--help"])
    assert result.exit_code == 0, result.output
    return result.output


@pytest.mark.parametrize(
    ("group", "old", "new"),
    [("service", "guard", "self-preservation"), ("secret", "reseal", "reencrypt")],
)
def test_old_command_name_is_a_hidden_alias(group: str, old: str, new: str) -> None:
    alias, command = find(f"{group} {old}"), find(f"{group} {new}")
    assert vars(alias) == vars(command) | {"hidden": True}
    assert help_of(f"{group} {old}")
    assert new in help_of(group)
    assert old not in help_of(group)


@pytest.mark.parametrize(
    ("path", "old", "new", "rest"),
    [
        ("local", "--doors", "--frontends", ""),
        ("agent run", "--calls", "--upstreams", "=payment"),
        ("agent kubernetes", "--only-labelled", "--only-labeled", "=true"),
        ("gateway run", "--without-cluster", "--failure-mode", "=allow"),
        ("gateway run", "--without-cluster", "--failure-mode", "=refuse"),
        ("service get", "--healthy-or-else-all", "--prefer-healthy", " payment"),
        ("service on-change", "--quiet", "--debounce", " 7s"),
        ("service settings set", "--guard", "--self-preservation", " off payment"),
        ("service settings set", "--at-least", "--min-instances", " 5 payment"),
    ],
)
def test_old_flag_is_a_hidden_alias(path: str, old: str, new: str, rest: str) -> None:
    def parse(line: str) -> dict[str, object]:
        # click caches the help option, so the command needs the root's `help_option_names`.
        root = click.Context(cli, **cli.context_settings)
        return find(path).make_context(path, line.split(), parent=root).params

    assert parse(old + rest) == parse(new + rest)
    assert any(old in each.opts for each in find(path).params)
    assert new in help_of(path)
    assert old not in help_of(path)


def all_options(command: click.Command) -> Iterator[click.Option]:
    yield from (each for each in command.params if isinstance(each, click.Option))
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            assert subcommand is not None
            yield from all_options(subcommand)


def test_every_option_has_help() -> None:
    assert [each.opts for each in all_options(cli) if not each.help] == []
