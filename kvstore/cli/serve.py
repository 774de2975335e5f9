"""`kvstore serve`: parses the settings, starts logging and runs the server."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, NoReturn

import click
import uvloop

from kvstore.base import faults
from kvstore.base.versions import version_text
from kvstore.server.early_check import start_store_check
from kvstore.server.exits import ExitCode
from kvstore.server.flagdoc import help_text
from kvstore.server.logging import start_logging
from kvstore.server.settings import UsageError, read_settings

if TYPE_CHECKING:
    from kvstore.server.config import ServerConfig


class _ServeCommand(click.Command):
    """A command that leaves argument parsing to the server's Go-style flag table."""

    def get_help(self, ctx: click.Context) -> str:
        return help_text()


@click.command(
    cls=_ServeCommand,
    context_settings={"ignore_unknown_options": True, "help_option_names": []},
    add_help_option=False,
)
@click.argument("flags", nargs=-1, type=click.UNPROCESSED)
def serve(flags: tuple[str, ...]) -> None:
    """Run a cluster member."""
    if any(flag in ("-h", "-help", "--help") for flag in flags):
        click.echo(help_text())
        return
    if sys.flags.optimize:
        _usage_error(
            "cannot run with python -O, which disables the assertions that contain data corruption"
        )
    try:
        settings = read_settings(flags, os.environ)
        if settings.flag("version"):
            click.echo(version_text())
            return
        start_store_check(settings.data_dir())
        # This imports most of the server, so it comes after the check has started.
        from kvstore.server.config import build_config

        config = build_config(settings)
        fault_spec = os.environ.get(faults.VARIABLE)
        fault_points = faults.parse(fault_spec) if fault_spec else ()
    except (UsageError, faults.FaultsError) as error:
        _usage_error(str(error))
    _exit(_run(config, fault_points))


def _usage_error(message: str) -> NoReturn:
    click.echo(f"kvstore serve: {message}", err=True)
    sys.exit(ExitCode.USAGE)


def _run(config: ServerConfig, fault_points: Sequence[faults.Fault]) -> int:
    # Imported lazily so that an invalid flag is reported without loading the whole server.
    from kvstore.server.daemon import run
    from kvstore.server.watchdog import Watchdog

    try:
        log = start_logging(config.log)
    except OSError as error:
        _usage_error(f"cannot write the log to {error.filename}: {error.strerror}")
    faults.arm(fault_points)
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            return runner.run(run(config, log, watchdog=Watchdog(log)))
    finally:
        log.stop()


def _exit(code: int) -> NoReturn:
    """Exits immediately, even if a thread is blocked on an unresponsive disk.

    The logging thread has already flushed the log. If that thread is blocked, flushing here would
    block too.
    """
    os._exit(code)
