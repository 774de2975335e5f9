"""Golden --help output of the command groups, without the global options."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from kvstore.cli.main import cli
from tests.golden.runner import check

FILES = sorted((Path(__file__).parent / "help").glob("*.txt"))


def execute(command: str) -> Iterator[str]:
    result = CliRunner().invoke(
        cli, [*command.split(), "--help"], terminal_width=88, prog_name="kvstore"
    )
    assert result.exit_code == 0, result.output
    own, _, rest = result.output.partition("\nGlobal options:")
    examples = rest.partition("\nExamples:")[2]
    for line in f"{own}\nExamples:{examples}".splitlines():
        yield f"|{line}"


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_help(path: Path) -> None:
    check(path, execute)


@pytest.mark.parametrize("name", ["service", "mesh", "gateway"])
def test_every_subcommand_is_covered(name: str) -> None:
    text = "\n".join(path.read_text() for path in FILES)
    group = cli.get_command(click.Context(cli), name)
    assert isinstance(group, click.Group)
    assert group.list_commands(click.Context(group))  # also imports the lazy commands
    for inside, command in group.commands.items():
        inner = command.commands if isinstance(command, click.Group) else {}
        for words in (f"{name} {inside}", *(f"{name} {inside} {each}" for each in inner)):
            assert f"\n{words}\n" in text, words
