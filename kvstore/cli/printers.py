"""Prints responses in the five --write-out formats, compatibly with etcdctl.

`Printer.show` takes a response kind and a protobuf message (or an equivalent of the struct that
etcdctl prints). Each format has a writer per kind; JSON and protobuf are mostly generic.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from typing import Any, Final

from kvstore.base.sanitize import escape_unprintable
from kvstore.cli.exits import BAD_FEATURE, CliError
from kvstore.cli.go_format import escaped_hex, to_json

FORMATS: Final = ("simple", "json", "table", "fields", "protobuf")

Lines = Iterable[bytes | str]


def emit(lines: Lines, *, colored: bool = False) -> None:
    """Writes lines to standard output and flushes, so that a pipe's reader gets them immediately.

    Pipes receive the exact bytes. On a terminal, control characters are escaped unless `colored` is
    set, which means that the lines are already sanitized and contain color codes.
    """
    sanitize = not colored and sys.stdout.isatty()
    _write_raw(
        b"".join((_sanitized(line) if sanitize else _encoded(line)) + b"\n" for line in lines)
    )


def _encoded(line: bytes | str) -> bytes:
    return line.encode("utf-8", "surrogateescape") if isinstance(line, str) else line


def _sanitized(line: bytes | str) -> bytes:
    text = line if isinstance(line, str) else line.decode("utf-8", "surrogateescape")
    return escape_unprintable(text, keep="\n\t").encode()


def _write_raw(data: bytes) -> None:
    stream = getattr(sys.stdout, "buffer", None)
    if stream is None:
        sys.stdout.write(data.decode("utf-8", "replace"))
    else:
        stream.write(data)
    sys.stdout.flush()


class Printer:
    """Prints responses in one output format."""

    def __init__(self, output_format: str, *, hex: bool = False) -> None:
        self.output_format = output_format
        self.hex = hex

    def show(self, kind: str, response: Any, **details: Any) -> None:
        """Prints a response. Only the simple format uses `details`.

        Raises CliError if the format does not support the kind.
        """
        write: Callable[..., Lines] | None
        if self.output_format == "protobuf":
            self._show_protobuf(response)
            return
        if self.output_format == "json":
            from kvstore.cli.json_output import json_value

            emit((to_json(json_value(kind, response, hex=self.hex)),))
            return
        if self.output_format == "fields":
            from kvstore.cli import fields

            write = fields.WRITERS.get(kind)
        elif self.output_format == "table":
            from kvstore.cli import rows

            write = rows.TABLES.get(kind)
        else:
            from kvstore.cli import simple_format

            write = simple_format.WRITERS.get(kind)
        if write is None:
            raise CliError(f"{self.output_format} not supported as output format", BAD_FEATURE)
        emit(write(response, self, **(details if self.output_format == "simple" else {})))

    def _show_protobuf(self, response: Any) -> None:
        encode = getattr(response, "SerializeToString", None)
        if encode is None:
            raise CliError("protobuf not supported as output format", BAD_FEATURE)
        _write_raw(encode())

    def text(self, data: bytes) -> bytes:
        """Returns a key or value, hex-escaped if --hex is set."""
        return escaped_hex(data) if self.hex else data
