"""Code shared by `service top` and `mesh top`."""

from __future__ import annotations

import os
import sys

import click

from kvstore.cli.context import Session
from kvstore.cli.options import DURATION, ClientCommand, with_options


class LiveCommand(ClientCommand):
    """A command that restores the terminal after Ctrl-C."""

    cleans_up = True
    unsupported_formats = ("fields", "protobuf")


text_options = with_options(
    (
        click.option(
            "--interval",
            type=DURATION,
            default="2s",
            show_default=True,
            help="Interval between text reports when not running interactively.",
        ),
        click.option(
            "--count", type=click.IntRange(1), help="Print this many text reports and exit."
        ),
    )
)


def is_live(session: Session, count: int | None) -> bool:
    """Returns whether to show the interactive view rather than text reports."""
    if session.output_format != "simple" or count is not None:
        return False
    return sys.stdin.isatty() and sys.stdout.isatty() and os.environ.get("TERM") != "dumb"
