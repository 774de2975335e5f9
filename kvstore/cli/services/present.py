"""Sends registry requests and prints the results in the --write-out format.

Tables go to stdout and notes to stderr, so that scripts can parse the columns.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import click

from kvstore.cli.context import Session
from kvstore.cli.exits import CliError
from kvstore.cli.gotext import to_json
from kvstore.cli.printers import emit
from kvstore.cli.rows import ascii_table
from kvstore.cli.services.columns import Cell, Look, columns, plain
from kvstore.cli.services.views import View
from kvstore.client.call import Unary
from kvstore.errors import EtcdError

__all__ = ("ask", "check_form", "now_ms", "remark", "show", "show_json", "show_lines", "tell")

T = TypeVar("T")

_NO_NAMESPACE = re.compile(r"there is no namespace '([a-z0-9-]+)'")


def now_ms() -> int:
    """Returns the Unix time in milliseconds."""
    return time.time_ns() // 1_000_000


def check_form(session: Session, *, protobuf: bool = False) -> None:
    """Rejects output formats that the registry commands do not support."""
    session.refuse_forms("fields", *(() if protobuf else ("protobuf",)))


def ask(session: Session, operation: Unary[T], *, wait_s: float = 0.0) -> T:
    """Calls an RPC and returns its converted result. With `-w protobuf`, prints the raw response
    and exits.

    `wait_s` is how long the server may block on purpose, and is added to the command timeout.
    """
    check_form(session, protobuf=True)
    timeout_s = session.timeout_s + wait_s if wait_s else None
    with _advised():
        message = session.call(operation, timeout_s=timeout_s)
    if session.form == "protobuf":
        session.printer.show("", message)
        raise click.exceptions.Exit
    return operation.convert(message)


@contextmanager
def _advised() -> Iterator[None]:
    """Adds a hint to the error for an unknown namespace."""
    try:
        yield
    except EtcdError as error:
        missing = _NO_NAMESPACE.search(error.message)
        if missing is None:
            raise
        raise CliError(
            f"{missing[0]}; create it with `kvstore service namespace create {missing[1]}`"
        ) from None


def show_json(value: Any) -> None:
    """Prints a value as one line of JSON."""
    emit((to_json(value),))


def show(session: Session, view: View, remarks: Iterable[str] = ()) -> None:
    """Prints a table, with borders for `-w table`, followed by `remarks`. An empty table is
    omitted."""
    if view.rows:
        if session.form == "table":
            emit(ascii_table(view.headings, [[_text(cell) for cell in row] for row in view.rows]))
        else:
            emit(columns(view.headings, view.rows, Look.of_stdout()), painted=True)
    remark(*remarks)


def tell(session: Session, shape: Any, shown: View | str, *remarks: str) -> None:
    """Prints `shape` for `-w json`; otherwise prints the table or message `shown`, followed by
    `remarks`."""
    if session.form == "json":
        show_json(shape)
    elif isinstance(shown, str):
        emit((shown,))
        remark(*remarks)
    else:
        show(session, shown, remarks)


def _text(cell: Cell | str) -> str:
    return plain(cell.text if isinstance(cell, Cell) else cell)


def show_lines(lines: Iterable[Cell]) -> None:
    """Prints lines in their colors."""
    look = Look.of_stdout()
    emit((look.paint(plain(each.text), each.colour) for each in lines), painted=True)


def remark(*sentences: str) -> None:
    """Prints human-readable notes to stderr."""
    for sentence in sentences:
        click.echo(plain(sentence), err=True)
