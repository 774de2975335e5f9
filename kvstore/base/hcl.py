"""Parses HCL 1, the syntax of Consul's configuration files.

`pyhcl` parses the structure. It misreads escape sequences and heredocs, and merges repeated blocks,
so this module decodes the string literals and builds the objects.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Any, Final

from hcl.parser import HclParser

ITEMS_MAX: Final = 20_000
"""Maximum number of strings and assignments. The parser's time grows faster than its input."""

_INTERPOLATION: Final = r"\$\{[^{}\n]*+\}"
"""HCL 1 keeps `${…}` verbatim, including any quotes and backslashes in it."""
_TOKENS: Final = re.compile(
    r"(?P<comment>(?:\#|//)[^\n]*|/\*.*?\*/)"
    rf'|"(?P<string>(?:{_INTERPOLATION}|\\[^\n]|[^"\\\n])*+)"'
    r"|<<(?P<dash>-?)(?P<marker>\w+)\n(?P<heredoc>.*?)^(?P<indent>[ \t]*)(?P=marker)$"
    r'|(?P<unterminated>"|/\*|<<)'
    r"|(?P<word>[^\W\d][\w.-]*)|\d[\w.]*",
    re.DOTALL | re.MULTILINE,
)
_ESCAPES: Final = re.compile(
    rf"{_INTERPOLATION}|\\([0-7]{{3}}|x[0-9a-fA-F]{{2}}|u[0-9a-fA-F]{{4}}|U[0-9a-fA-F]{{8}}|.)".encode()
)
_SIMPLE_ESCAPES: Final = dict(zip(b'abfnrtv\\"', b'\a\b\f\n\r\t\v\\"', strict=True))
_UNTERMINATED: Final = {'"': "string", "/*": "comment", "<<": "heredoc"}


class HclError(ValueError):
    """A syntax error. The message includes the line if it is known."""


class _Pairs(tuple[tuple[Any, Any], ...]):
    """The items of an object, in source order."""


def parse_hcl(text: str) -> dict[str, Any]:
    """Returns the document as JSON values. Repeated blocks become a list. Raises HclError."""
    text = text.replace("\r\n", "\n")
    strings: dict[str, str] = {}

    def replace(token: re.Match[str]) -> str:
        """Replaces a string or an identifier with a placeholder, and preserves line numbers."""
        newlines = "\n" * token[0].count("\n")
        if token["comment"]:
            return " " + newlines
        if re.fullmatch(r"0[0-7]{1,20}", token[0]):  # pyhcl reads octal numbers as decimal
            return str(int(token[0], 8))
        if token.lastgroup is None or token["word"] in ("true", "false"):
            return token[0]
        try:
            value = _decode(token)
        except ValueError as error:
            line = text.count("\n", 0, token.start()) + 1
            raise HclError(f"line {line}: {error}") from None
        placeholder = f"_{len(strings)}"
        strings[placeholder] = value
        return f'"{placeholder}"{newlines}'

    structure = _TOKENS.sub(replace, text)
    separators = sum(map(structure.count, ",+-*/?:"))
    brackets = sum(map(structure.count, "[{("))
    if max(len(strings) + separators, brackets) > ITEMS_MAX:
        raise HclError(f"the file has more than {ITEMS_MAX} items; split it")
    try:
        document: dict[str, Any] = _build(_parser().parse(structure), strings)
    except RecursionError:
        raise HclError("the file is nested too deeply") from None
    except (ValueError, TypeError, ArithmeticError) as error:
        message = re.sub(r"^Line (\d+)[^:]*", r"line \1", str(error).partition("; expected")[0])
        raise HclError(message) from None
    return document


@cache
def _parser() -> Any:
    parser = HclParser()
    parser.objectlist_flat = lambda items, _replace: _Pairs(items)
    return parser


def _decode(token: re.Match[str]) -> str:
    if token["unterminated"]:
        raise ValueError(f"unterminated {_UNTERMINATED[token[0]]}")
    if token["word"]:
        return token["word"]
    if token["string"] is not None:
        return _ESCAPES.sub(_unescape, token["string"].encode()).decode()
    lines = token["heredoc"].splitlines(keepends=True)
    if token["dash"] and all(line.startswith(token["indent"]) for line in lines):
        lines = [line.removeprefix(token["indent"]) for line in lines]
    return "".join(lines)


def _unescape(match: re.Match[bytes]) -> bytes:
    escape = match[1]
    if escape is None:
        return match[0]
    if len(escape) == 1:
        if escape[0] not in _SIMPLE_ESCAPES:
            raise ValueError(r"invalid escape sequence; write a backslash as \\")
        return bytes([_SIMPLE_ESCAPES[escape[0]]])
    if escape[:1] in b"uU":
        return chr(min(int(escape[1:], 16), 0x110000)).encode()
    return bytes([int(escape[1:], 16) if escape[:1] == b"x" else int(escape, 8)])


def _build(value: Any, strings: dict[str, str]) -> Any:
    if isinstance(value, _Pairs | dict):  # a block with a label is a dict
        grouped: dict[str, list[Any]] = {}
        for key, each in value.items() if isinstance(value, dict) else value:
            grouped.setdefault(_build(str(key), strings), []).append(_build(each, strings))
        return {key: _merge(key, values) for key, values in grouped.items()}
    if isinstance(value, list):
        return [_build(each, strings) for each in value]
    if isinstance(value, bool | int | float):
        return value
    if value not in strings:
        raise ValueError("expressions are not supported; use literal values")
    return strings[value]


def _merge(key: str, values: list[Any]) -> Any:
    if len(values) == 1:
        return values[0]
    if not all(isinstance(each, dict | list) for each in values):
        raise ValueError(f"duplicate key {key!r:.60}")
    return [item for each in values for item in (each if isinstance(each, list) else [each])]
