"""Parses HCL 1, the syntax of Consul's configuration files and policies, and its JSON variant.

As in Consul, a repeated setting has its last value, and repeated blocks and lists are joined.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final, NoReturn

from kvstore.base.parsing.go_values import ESCAPE, unescape

_INTERPOLATION: Final = r"\$\{(?:[^{}]|\{[^{}]*+\})*+\}"
"""HCL 1 keeps `${…}` verbatim, including any quotes, backslashes and line breaks in it."""
_OTHER_TOKENS: Final = (
    r"|(?P<comment>(?:\#|//)[^\n]*|/\*.*?\*/)"
    r"|<<(?P<dash>-?)(?P<marker>\w+)\n(?P<heredoc>.*?)^(?P<indent>[ \t]*)(?P=marker)$"
    r"|(?P<word>[^\W\d][\w.-]*)"
    r"|(?:(?P<hex>-?0[xX][0-9a-fA-F]+)|(?P<octal>-?0[0-7]+)|(?P<decimal>-?[0-9]++)"
    r"|(?P<float>-?(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:[eE][+-]?[0-9]++)?))(?![\w.])"
    r"|/\*|<<|\S|\Z"
)
_HCL_TOKENS: Final = re.compile(
    rf'"(?P<string>(?:{_INTERPOLATION}|\\[^\n]|[^"\\\n])*+)"{_OTHER_TOKENS}', re.S | re.M
)
_JSON_TOKENS: Final = re.compile(
    rf'"(?P<string>(?:\\[^\n]|[^"\\\n])*+)"{_OTHER_TOKENS}', re.S | re.M
)
_ESCAPES: Final = re.compile(f"{_INTERPOLATION}|{ESCAPE}".encode())
_UNTERMINATED: Final = {'"': "string", "/*": "comment", "<<": "heredoc"}
_BASES: Final = {"hex": 16, "octal": 8, "decimal": 10}
_CONSTANTS: Final = {"true": True, "false": False, "null": None}


class HclError(ValueError):
    """A syntax error. The message includes the line if it is known."""


def parse_hcl(text: str, replaced: list[str] | None = None) -> dict[str, Any]:
    """Returns the document as JSON values. Repeated blocks become a list. Raises HclError.

    The names of settings that a later value overrides are added to `replaced`.
    """
    parser = _Parser(text.replace("\r\n", "\n"), [] if replaced is None else replaced)
    try:
        return parser.document()
    except RecursionError:
        raise HclError("the file is nested too deeply") from None
    except ValueError as error:
        line = parser.token.string.count("\n", 0, parser.token.start()) + 1
        raise HclError(f"line {line}: {error}") from None


class _Parser:
    """A recursive descent parser. The end of the text is an empty token."""

    def __init__(self, text: str, replaced: list[str]) -> None:
        self._is_json = text.lstrip().startswith("{")
        pattern = _JSON_TOKENS if self._is_json else _HCL_TOKENS
        self._tokens = (each for each in pattern.finditer(text) if not each["comment"])
        self._replaced = replaced
        self.token = next(self._tokens)

    def document(self) -> dict[str, Any]:
        document = self._items("}" if self._skip("{") else "")
        # Consul ignores whatever follows a JSON object. That could hide a rule that denies access.
        while self.token[0]:
            if not self._skip(",", "}"):
                self._fail("the end of the file")
        return document

    def _skip(self, *symbols: str) -> bool:
        """Consumes the current token if it is one of `symbols`."""
        if found := self.token[0] in symbols:
            self.token = next(self._tokens, self.token)
        return found

    def _fail(self, expected: str) -> NoReturn:
        if kind := _UNTERMINATED.get(self.token[0]):
            raise ValueError(f"unterminated {kind}")
        # The rest of the token could be a secret.
        found = repr(self.token[0][0]) if self.token[0] else "end of file"
        raise ValueError(f"unexpected {found}; expected {expected}")

    def _items(self, end: str) -> dict[str, Any]:
        grouped: dict[str, list[Any]] = {}
        while not self._skip(end):
            key = self._string("a name or '}'" if end else "a name")
            value = self._value() if self._skip("=", ":") else self._block()
            is_repeated = key in grouped and _are_scalars(value, *grouped[key][:2])
            # Removing the key moves it to the end, after any spelling of it in another case.
            if is_repeated and grouped.pop(key) != [value]:
                self._replaced.append(key)
            grouped.setdefault(key, []).append(value)
            # After a missing comma in JSON, Consul ignores the rest of the object.
            if not self._skip(",") and self._is_json and self.token[0] != end:
                self._fail("',' or '}'")
        return {key: _joined(values) for key, values in grouped.items()}

    def _block(self) -> dict[str, Any]:
        """Parses a block, in which each label becomes one level of nesting."""
        return self._items("}") if self._skip("{") else {self._string("a block"): self._block()}

    def _value(self) -> Any:
        if self._skip("{"):
            return self._items("}")
        if self._skip("["):
            return self._list()
        text, kind = self.token[0], self.token.lastgroup
        if kind in _BASES:
            value: Any = int(text, _BASES[kind])
        elif kind == "float":
            value = float(text)
        elif text in _CONSTANTS:
            value = _CONSTANTS[text]
        else:
            return self._string("a value")
        self._skip(text)
        return value

    def _list(self) -> list[Any]:
        values = []
        while not self._skip("]"):
            if not self._skip(","):
                values.append(self._value())
                if self.token[0] not in (",", "]") and not self._is_json:
                    self._fail("',' or ']'")
        return values

    def _string(self, expected: str) -> str:
        token = self.token
        if token["word"]:
            text = token["word"]
        elif token["marker"]:
            lines = token["heredoc"].splitlines(keepends=True)
            if token["dash"] and all(line.startswith(token["indent"]) for line in lines):
                lines = [line.removeprefix(token["indent"]) for line in lines]
            text = "".join(lines)
        elif token["string"] is None:
            self._fail(expected)
        elif self._is_json:
            text = json.loads(token[0], strict=False)
        else:
            text = _ESCAPES.sub(unescape, token["string"].encode()).decode()
        self._skip(token[0])
        return text


def _are_scalars(*values: Any) -> bool:
    return not any(isinstance(each, dict | list) for each in values)


def _joined(values: list[Any]) -> Any:
    if len(values) == 1:
        return values[0]
    return [item for each in values for item in (each if isinstance(each, list) else [each])]
