"""Parses the commands and their expected output from a documentation page.

Times, ages, IDs and revisions are compared by kind, but a value that a page shows twice must also
be the same in both outputs. Column widths are ignored.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path

from tests.support.time_limits import within_s

__all__ = ("Command", "Page", "OutputMatcher", "normalize")

_LONG_RUNNING = re.compile(
    r"kvstore (?:local|(?:agent|gateway) run|(?:service )?watch|service top)\b|--heartbeat\b|&$"
)
_TWO_TERMINALS = re.compile(r"^\$ .*? {2,}(?=\$ )")
_IN_TABLE = re.compile(r"^\| `(kvstore [^`]+)` \|")
_HERE_DOCUMENT = re.compile(r"<<'(\w+)'")
_VARIABLE = re.compile(
    r"""
    (?P<TIME>\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z)
  | (?P<REVISION>(?<=revision\ )\d+ | (?<=\dZ\ \ )\d+(?=\ ))
  | (?P<ID>\b[0-9a-f]{13,16}\b)
  | (?P<CLOCK>\b\d\d:\d\d:\d\d(?:\.\d{3})?\b)
  | (?P<AGE>\b\d+s\b)
  | (?P<N>\d+(?=\ s\ until\ removal))
    """,
    re.VERBOSE,
)
_CONSISTENT_KINDS = ("TIME", "REVISION", "ID")
"""Kinds of values that must be consistent across a page."""


@dataclass(frozen=True)
class Command:
    """A documented command. `output` is its expected output, or None if the page shows none."""

    page: str
    line: int
    text: str
    output: tuple[str, ...] | None = None

    @property
    def is_long_running(self) -> bool:
        """Whether the command runs until it is interrupted."""
        return _LONG_RUNNING.search(re.sub(r"\s+# .*", "", self.text)) is not None

    def starts_with(self, words: str) -> bool:
        """Returns whether the command has this prefix. An empty prefix matches output without a
        command."""
        return self.text.startswith(words) if words else not self.text

    @property
    def location(self) -> str:
        return f"{self.page}:{self.line}: `{self.text or '…'}`"


class Page:
    """The commands of a page, in order. Each can be taken once.

    Commands appear in console blocks, in indented blocks or in the first cell of a table row.
    """

    def __init__(self, path: Path) -> None:
        self.name = path.name
        self.text = path.read_text(encoding="utf-8")
        self._remaining = list(_commands(self.name, self.text.split("\n")))

    def take(self, beginning: str) -> Command:
        """Removes and returns the first command with this prefix."""
        for command in self._remaining:
            if command.starts_with(beginning):
                self._remaining.remove(command)
                return command
        raise AssertionError(f"{self.name} has no remaining command `{beginning}`")

    def before(self, beginning: str) -> list[Command]:
        """Removes and returns all commands before the first one with this prefix."""
        ends = [n for n, each in enumerate(self._remaining) if each.starts_with(beginning)]
        assert ends, f"{self.name} has no remaining command `{beginning}`"
        taken, self._remaining = self._remaining[: ends[0]], self._remaining[ends[0] :]
        return taken

    def command(self, text: str, words: str) -> Command:
        """Returns a command that the page mentions inline as `words`."""
        return Command(self.name, self.text[: self.text.index(words)].count("\n") + 1, text)

    def rest(self) -> list[Command]:
        """Removes and returns all remaining commands."""
        taken, self._remaining = self._remaining, []
        return taken


def _commands(page: str, lines: Sequence[str]) -> Iterator[Command]:
    at = 0
    while at < len(lines):
        begin, line = at, lines[at]
        at += 1
        if line.startswith("```"):
            at = lines.index("```", at) + 1
            if line == "```console":
                yield from _console(page, list(enumerate(lines[begin + 1 : at - 1], begin + 2)))
        elif line.startswith("    ") and not lines[begin - 1].strip():
            while at < len(lines) and (not lines[at].strip() or lines[at].startswith("    ")):
                at += 1
            yield from _indented(page, begin + 1, [each[4:] for each in lines[begin:at]])
        elif found := _IN_TABLE.match(line):
            yield Command(page, begin + 1, found[1])


def _console(page: str, numbered: Sequence[tuple[int, str]]) -> Iterator[Command]:
    """Parses a console block, which can show two terminals side by side."""
    lines: list[tuple[int, str]] = []
    width = 0
    for number, line in numbered:
        if two := _TWO_TERMINALS.match(line):
            yield from _one_terminal(page, lines)
            lines, width = [], two.end()
        if width and not line:
            side_by_side, lines = lines, []
            for part in (slice(width), slice(width, None)):
                yield from _one_terminal(page, [(n, each[part]) for n, each in side_by_side])
            width = 0
        lines.append((number, line))
    assert not width, f"{page}: expected an empty line after side-by-side terminals"
    yield from _one_terminal(page, lines)


def _one_terminal(page: str, numbered: Iterable[tuple[int, str]]) -> Iterator[Command]:
    """Parses one terminal. Output before the first `$` belongs to an empty command."""
    typed, begin, output = "", 0, list[str]()
    for number, line in numbered:
        if line.startswith("$ "):
            if begin:
                yield Command(page, begin, typed, tuple(output))
            typed, begin, output = line[2:].rstrip(), number, []
        elif line.strip():
            begin = begin or number
            output.append(line.rstrip())
    if begin:
        yield Command(page, begin, typed, tuple(output))


def _indented(page: str, first: int, lines: Sequence[str]) -> Iterator[Command]:
    """Parses commands without output, including line continuations and here-documents."""
    at = 0
    while at < len(lines):
        begin = at
        if here := _HERE_DOCUMENT.search(lines[at]):
            at = lines.index(here[1], at)
        while lines[at].endswith("\\"):
            at += 1
        at += 1
        if typed := "\n".join(lines[begin:at]).strip():
            yield Command(page, first + begin, typed)


def normalize(line: str) -> str:
    """Replaces the variable parts of a line with placeholders."""
    return re.sub(r" {2,}", "  ", _VARIABLE.sub(lambda found: found.lastgroup or "", line)).rstrip()


class OutputMatcher:
    """Compares documented and actual output, mapping each documented value to one actual value."""

    def __init__(self) -> None:
        self._here: dict[tuple[str, str], str] = {}

    def differences(self, shown: Sequence[str], printed: Sequence[str]) -> str:
        """Returns a description of the differences, or an empty string if there are none."""
        expected, found = [normalize(each) for each in shown], [normalize(each) for each in printed]
        if expected != found:
            return "\n".join(difflib.unified_diff(expected, found, "shown", "printed", lineterm=""))
        there, here = ([*_consistent_values(lines)] for lines in (shown, printed))
        return "\n".join(
            f"{key[0]} {key[1]} is {before} elsewhere and {value} here"
            for key, (kind, value) in zip(there, here, strict=True)
            if not _same(kind, before := self._here.setdefault(key, value), value)
        )


def _consistent_values(lines: Iterable[str]) -> Iterator[tuple[str, str]]:
    for line in lines:
        for found in _VARIABLE.finditer(line):
            if found.lastgroup in _CONSISTENT_KINDS:
                yield found.lastgroup, found[0]


def _same(kind: str, one: str, other: str) -> bool:
    """Returns whether two values match. A change and its history entry have slightly different
    times."""
    if kind != "TIME":
        return one == other
    apart = datetime.fromisoformat(one) - datetime.fromisoformat(other)
    return abs(apart) < timedelta(seconds=within_s(1))
