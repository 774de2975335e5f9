"""Prints the `--help` output of every command as one Markdown page for the documentation site."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator

import click

from kvstore.cli.main import cli

HEADER = """\
# Command reference

This page is generated from the `--help` output of each command. For conventions, examples and exit
codes, see the [CLI overview](cli.md). Global options are listed only once, under `kvstore`.
"""
GLOBAL_OPTIONS = re.compile(r"\n\nGlobal options:(?:\n  .*)+")


def sections(context: click.Context, depth: int = 0) -> Iterator[str]:
    """Yields a section for the context's command and for each visible subcommand."""
    command = context.command
    heading = "##" if depth <= 1 else "###"
    text = command.get_help(context)
    if depth > 0:
        text = GLOBAL_OPTIONS.sub("", text)
    yield f"{heading} {context.command_path}\n\n```text\n{text}\n```\n"
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            child = command.get_command(context, name)
            if child is not None and not child.hidden:
                child_context = child.context_class(child, parent=context, info_name=name)
                yield from sections(child_context, depth + 1)


if __name__ == "__main__":
    root = click.Context(cli, info_name="kvstore", terminal_width=88, **cli.context_settings)
    sys.stdout.write("\n".join([HEADER, *sections(root)]))
