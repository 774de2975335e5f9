"""Every command that has a namespace accepts `-n` and `KVSTORE_NAMESPACE`."""

from __future__ import annotations

from collections.abc import Iterator

import click
import pytest

from kvstore.cli.main import cli

WITHOUT_OPTION = {
    "service namespace create",
    "service namespace delete",
    "service namespace list",
    "role grant-namespace",
    "role revoke-namespace",
    "secret reencrypt",
    "agent kubernetes",
    "gateway plan set",
    "mesh ca import",
    "mesh ca rotate",
    "mesh ca show",
}
"""The commands that manage namespaces, or whose effect spans several."""


def commands(group: click.Group, path: str = "") -> Iterator[tuple[str, click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if isinstance(command, click.Group):
            yield from commands(command, f"{path}{name} ")
        else:
            yield path + name, command


def has_namespace(path: str, command: click.Command) -> bool:
    names = {each.name for each in command.params}
    is_in_group = path.startswith(("service ", "secret ", "agent ", "mesh "))
    return is_in_group or not names.isdisjoint(("namespace", "service", "services"))


def test_every_command_with_a_namespace_has_the_option(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVSTORE_NAMESPACE", "from-variable")
    found = {path: each for path, each in commands(cli) if has_namespace(path, each)}
    assert found.keys() > WITHOUT_OPTION
    for path in found.keys() - WITHOUT_OPTION:
        for words, expected in (([], "from-variable"), (["-n", "from-flag"], "from-flag")):
            context = found[path].make_context(path, words, resilient_parsing=True)
            assert context.params.get("namespace") == expected, path
