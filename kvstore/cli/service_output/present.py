"""Sends registry requests and prints the results in the --write-out format.

Tables go to stdout and notes to stderr, so that scripts can parse the columns.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable
from typing import Any

import click

from kvstore.cli.context import Session
from kvstore.cli.exits import CliError
from kvstore.cli.go_format import to_json
from kvstore.cli.printers import emit
from kvstore.cli.service_output.columns import Cell, Style, columns, sanitize
from kvstore.cli.service_output.views import TableView
from kvstore.client.call import Unary
from kvstore.errors import EtcdError

_NO_NAMESPACE = r"there is no namespace '([a-z0-9-]+)'"


def now_ms() -> int:
    """Returns the Unix time in milliseconds."""
    return time.time_ns() // 1_000_000


def check_format(session: Session, *, protobuf: bool = False) -> None:
    """Rejects output formats that the registry commands do not support."""
    session.reject_formats("fields", *(() if protobuf else ("protobuf",)))


def call_registry[T](session: Session, operation: Unary[T], *, wait_s: float = 0.0) -> T:
    """Calls an RPC and returns its converted result. With `-w protobuf`, prints the raw response
    and exits.

    `wait_s` is how long the server may block on purpose, and is added to the command timeout.
    """
    check_format(session, protobuf=True)
    timeout_s = session.timeout_s + wait_s if wait_s else None
    try:
        message = session.call(operation, timeout_s=timeout_s)
    except EtcdError as error:
        missing = re.search(_NO_NAMESPACE, error.message)
        if missing is None:
            raise
        raise CliError(
            f"{missing[0]}; create it with `kvstore service namespace create {missing[1]}`"
        ) from None
    if session.output_format == "protobuf":
        session.printer.show("", message)
        raise click.exceptions.Exit
    return operation.convert(message)


def show_json(value: Any) -> None:
    """Prints a value as one line of JSON."""
    emit((to_json(value),))


def show(session: Session, view: TableView, notes: Iterable[str] = ()) -> None:
    """Prints a table, with borders for `-w table`, followed by `notes`. An empty table is
    omitted."""
    if view.rows:
        if session.output_format == "table":
            from kvstore.cli.rows import ascii_table

            emit(ascii_table(view.headings, [[_text(cell) for cell in row] for row in view.rows]))
        else:
            emit(columns(view.headings, view.rows, Style.for_stdout()), colored=True)
    print_notes(*notes)


def print_result(session: Session, json_value: Any, output: TableView | str, *notes: str) -> None:
    """Prints `json_value` for `-w json`; otherwise prints the table or message `output`, followed
    by `notes`."""
    if session.output_format == "json":
        show_json(json_value)
    elif isinstance(output, str):
        emit((output,))
        print_notes(*notes)
    else:
        show(session, output, notes)


def _text(cell: Cell | str) -> str:
    return sanitize(cell.text if isinstance(cell, Cell) else cell)


def show_lines(lines: Iterable[Cell]) -> None:
    """Prints lines in their colors."""
    style = Style.for_stdout()
    emit((style.colorize(sanitize(each.text), each.color) for each in lines), colored=True)


def print_notes(*notes: str) -> None:
    """Prints human-readable notes to stderr."""
    for note in notes:
        click.echo(sanitize(note), err=True)
