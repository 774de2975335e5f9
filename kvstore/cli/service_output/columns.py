"""Renders aligned columns, in color on a terminal. Control characters in cells are replaced."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from typing import NamedTuple

BOLD = "1"
DIM = "2"
_GAP = "  "
_EMPTY = "-"
_LAST_CHARS_MIN = 12
"""Minimum width of the last column, even on a narrow terminal."""


class Cell(NamedTuple):
    """A string and its ANSI color code."""

    text: str
    color: str = ""


class Style(NamedTuple):
    """Output capabilities: color support and width in columns (0 for unlimited)."""

    colors: bool = False
    width: int = 0

    @classmethod
    def for_stdout(cls) -> Style:
        """Detects the capabilities of stdout. Color requires a terminal and is disabled by
        NO_COLOR."""
        if not sys.stdout.isatty():
            return cls()
        import shutil

        dumb = os.environ.get("TERM") == "dumb" or bool(os.environ.get("NO_COLOR"))
        return cls(colors=not dumb, width=shutil.get_terminal_size().columns)

    def colorize(self, text: str, color: str) -> str:
        """Wraps `text` in ANSI color codes if color is enabled."""
        return f"\x1b[{color}m{text}\x1b[0m" if self.colors and color and text else text


def sanitize(text: str) -> str:
    """Replaces newlines and other non-printable characters."""
    return "".join(char if char.isprintable() else "\N{REPLACEMENT CHARACTER}" for char in text)


def width_of(text: str) -> int:
    """Returns the display width. Wide characters take two columns and combining characters none."""
    if text.isascii():
        return len(text)
    import unicodedata

    return sum(
        0 if unicodedata.combining(char) else 2 if unicodedata.east_asian_width(char) in "WF" else 1
        for char in text
    )


def truncate(text: str, width: int) -> str:
    """Truncates `text` to `width` columns, ending with `…` if it was shortened."""
    if width_of(text) <= width:
        return text
    while text and width_of(text) > width - 1:
        text = text[:-1]
    return text + "…" if width > 0 else ""


def columns(
    headings: Sequence[str], rows: Sequence[Sequence[Cell | str]], style: Style
) -> Iterator[str]:
    """Yields a table with uppercase headings, left-aligned cells and `-` for empty cells.

    If the terminal is too narrow, empty columns are dropped and the last column is truncated.
    """
    cells = [[_cell(each) for each in row] for row in rows]
    widths = _widths(headings, cells)
    if style.width and sum(widths) + len(_GAP) * (len(widths) - 1) > style.width:
        non_empty = [
            at for at in range(len(headings)) if any(row[at].text != _EMPTY for row in cells)
        ]
        headings = [headings[at] for at in non_empty]
        cells = [[row[at] for at in non_empty] for row in cells]
        widths = _widths(headings, cells)
        before = sum(widths[:-1]) + len(_GAP) * (len(widths) - 1)
        widths[-1] = min(widths[-1], max(style.width - before, _LAST_CHARS_MIN))
    yield _line([Cell(title.upper(), BOLD) for title in headings], widths, style)
    for row in cells:
        yield _line(row, widths, style)


def _widths(headings: Sequence[str], cells: Sequence[Sequence[Cell]]) -> list[int]:
    return [
        max(width_of(title), *(width_of(row[at].text) for row in cells), 0)
        for at, title in enumerate(headings)
    ]


def _cell(value: Cell | str) -> Cell:
    text, color = value if isinstance(value, Cell) else (value, "")
    return Cell(sanitize(text) or _EMPTY, color)


def _line(cells: Sequence[Cell], widths: Sequence[int], style: Style) -> str:
    parts = []
    for cell, width in zip(cells, widths, strict=True):
        text = truncate(cell.text, width)
        parts.append(style.colorize(text, cell.color) + " " * (width - width_of(text)))
    return _GAP.join(parts).rstrip()
