"""Entry point of the `kvstore` command, which loads subcommands lazily."""

from __future__ import annotations

import gc
import importlib
import os
import sys
from typing import Any

import click

from kvstore.cli.command_table import COMMANDS, SERVER, all_commands, find_command
from kvstore.cli.exits import BAD_ARGS
from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.options import (
    GLOBAL_OPTIONS,
    command_line_globals,
    expand,
    no_such_command,
    normalize_flags,
    with_exit_code,
)


class LazyGroup(click.Group):
    """A group that imports each command on first use."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(all_commands())

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        entry = find_command(cmd_name)
        if entry is None:
            return None
        with importing_grpc():
            command = getattr(importlib.import_module(entry.module), entry.attribute)
        # Imported modules are never freed, so exclude them from garbage collection, including at
        # exit.
        gc.freeze()
        assert isinstance(command, click.Command), entry
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolves the command, and rejects client flags before a server command, which would
        ignore them."""
        if (full := expand("", args[0])) in COMMANDS:
            args = [full, *args[1:]]
        entry = find_command(args[0])
        if entry is None and not ctx.resilient_parsing:
            raise no_such_command(args[0], all_commands(), ctx)
        name, command, rest = super().resolve_command(ctx, args)
        explicit = command_line_globals(ctx)
        if explicit and entry is not None and entry.section == SERVER:
            flag = min(explicit).replace("_", "-")
            error = click.UsageError(f"--{flag} does not apply to `kvstore {name}`", ctx)
            raise with_exit_code(error, _server_usage_code())
        return name, command, rest

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, normalize_flags(ctx, args))
        except click.UsageError as error:
            raise with_exit_code(error, BAD_ARGS) from None

    def invoke(self, ctx: click.Context) -> Any:
        """Sets the exit code of usage errors that have none yet. Server commands use 2."""
        try:
            return super().invoke(ctx)
        except click.UsageError as error:
            entry = COMMANDS.get(ctx.invoked_subcommand or "")
            is_server_command = entry is not None and entry.section == SERVER
            code = _server_usage_code() if is_server_command else BAD_ARGS
            command = error.ctx.command if error.ctx is not None else None
            raise with_exit_code(error, getattr(command, "usage_exit_code", code)) from None

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists the commands before the flags."""
        self.format_commands(ctx, formatter)
        click.Command.format_options(self, ctx, formatter)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists the commands by section, using only the table so that --help imports none of
        them."""
        sections: dict[str, list[tuple[str, str]]] = {}
        for name, entry in all_commands().items():
            sections.setdefault(entry.section, []).append((name, entry.help))
        for section, rows in sections.items():
            with formatter.section(section):
                formatter.write_dl(rows)


def _server_usage_code() -> int:
    from kvstore.server.exits import ExitCode

    return ExitCode.USAGE


def _print_version(ctx: click.Context, _parameter: click.Parameter, requested: bool) -> None:
    if requested:
        from kvstore.base.versions import version_text

        click.echo(version_text())
        ctx.exit()


@click.group(
    cls=LazyGroup,
    params=list(GLOBAL_OPTIONS),
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_version,
    help="Print the kvstore version and the etcd API version.",
)
def cli() -> None:
    """An etcd-compatible distributed key-value store with service discovery, a service mesh and an
    API gateway."""


def main() -> None:
    """Runs the CLI. This is the console script's entry point."""
    gc.set_threshold(50_000)  # see the package's `__init__`
    if sys.stdout is None:
        # Standard output is closed. Discard the output instead of failing after a change is made.
        sys.stdout = open(os.devnull, "w")  # noqa: SIM115 - until the process exits
    if sys.stdin is None:
        # Standard input is closed. Commands reject that as they reject empty input.
        sys.stdin = open(os.devnull)  # noqa: SIM115 - until the process exits
    try:
        cli(prog_name="kvstore")
    except ImportError as error:
        if error.name != "raft":  # see `kvstore.store.storage`
            raise
        sys.exit(f"Error: {error}")


if __name__ == "__main__":
    main()
