"""Formats changes and versions for the terminal and as JSON."""

from __future__ import annotations

import difflib
import hashlib
import json
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Final

from kvstore.base.sanitize import escape_unprintable
from kvstore.base.timestamps import format_time
from kvstore.cli.service_output.columns import DIM, Cell
from kvstore.client.config import Change, Result, Version
from kvstore.extensions.config.files.document_writer import binary_json, text_of
from kvstore.extensions.config.version_json import version_json

_COLORS: Final = {"+": "32", "-": "31", "~": "33", "@": DIM}
_COMPARED_LINES_MAX: Final = 5_000
"""Longer values are shown whole, because the time to align their lines can grow quadratically."""
VERSION_HEADINGS: Final = ("version", "time", "revision", "author", "changes", "message")


def change_lines(changes: Iterable[Change]) -> Iterator[Cell]:
    """Yields the lines of a diff with values."""
    for name, before, after in changes:
        label = _shown(name)
        old, new = _lines_of(before), _lines_of(after)
        if len(old) + len(new) == 1:
            yield _line(_sign(before, after), f"{label}: {_shown((old or new)[0])}")
        elif len(old) == len(new) == 1:
            yield _line("~", f"{label}: {_shown(old[0])} -> {_shown(new[0])}")
        else:
            yield _line(_sign(before, after), f"{label}:")
            for each in _compared(old, new):
                yield Cell("    " + escape_unprintable(each), _COLORS.get(each[0], ""))


def name_lines(changes: Iterable[Change]) -> Iterator[Cell]:
    """Yields a line for each changed key, without its values."""
    return (_line(_sign(before, after), _shown(name)) for name, before, after in changes)


def _sign(before: bytes | None, after: bytes | None) -> str:
    return "+" if before is None else "-" if after is None else "~"


def _line(sign: str, text: str) -> Cell:
    return Cell(f"{sign} {text}", _COLORS[sign])


def _lines_of(value: bytes | None) -> list[str]:
    if value is None:
        return []
    if (text := text_of(value)) is not None:
        return text.split("\n")
    return [f"({len(value)} binary bytes, SHA-256 {hashlib.sha256(value).hexdigest()[:16]})"]


def _shown(text: str) -> str:
    """Quotes a text whose ends or characters could not be seen otherwise."""
    if (
        text
        and text.isprintable()
        and text == text.strip()
        and text[0] != '"'
        and " -> " not in text
    ):
        return text
    return escape_unprintable(json.dumps(text, ensure_ascii=False))


def _compared(old: list[str], new: list[str]) -> Iterable[str]:
    if old and new and len(old) + len(new) <= _COMPARED_LINES_MAX:
        return islice(difflib.unified_diff(old, new, lineterm=""), 2, None)
    return [*("-" + each for each in old), *("+" + each for each in new)]


def summary(changes: Sequence[Change]) -> str:
    """Returns the numbers of changes, such as `2 added, 1 deleted`."""
    signs = [_sign(each.before, each.after) for each in changes]
    return _counts(signs.count("+"), signs.count("~"), signs.count("-"))


def _counts(added: int, modified: int, deleted: int) -> str:
    counts = {"added": added, "modified": modified, "deleted": deleted}
    return ", ".join(f"{count} {what}" for what, count in counts.items() if count)


def version_row(version: Version) -> list[Cell | str]:
    """Returns the cells under `VERSION_HEADINGS`."""
    return [
        str(version.number),
        format_time(version.time_ms),
        str(version.revision),
        version.author,
        _counts(version.added, version.modified, version.deleted),
        version.message.partition("\n")[0],
    ]


def changes_json(changes: Iterable[Change]) -> list[dict[str, Any]]:
    return [
        {"name": name_json(name), "before": _value_json(before), "after": _value_json(after)}
        for name, before, after in changes
    ]


def result_json(result: Result) -> dict[str, Any]:
    return {
        "changes": changes_json(result.changes),
        "kept": result.kept,
        "fingerprint": result.fingerprint,
        "version": None if result.version is None else version_json(result.version),
    }


def name_json(name: str) -> str | dict[str, str] | None:
    return _value_json(name.encode(errors="surrogateescape"))


def _value_json(value: bytes | None) -> str | dict[str, str] | None:
    if value is None:
        return None
    return binary_json(value) if (text := text_of(value)) is None else text
