"""Reads and writes .env files. Variables such as `$HOME` are not expanded.

An export means the same to a shell that reads it. What both cannot express alike, such as a binary
value or a name with a space, is written as `NAME:base64=VALUE`, with a percent-encoded name.
"""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Mapping
from io import StringIO
from typing import Final
from urllib.parse import quote, unquote

from dotenv.parser import parse_stream

from kvstore.base.parsing.strict_yaml import DocumentError, parse_with
from kvstore.extensions.config.files.document_reader import decode_base64
from kvstore.extensions.config.files.document_writer import text_of

_ENCODED: Final = ":base64"
_SIMPLE_NAME: Final = re.compile(r"[\w./-]+")
_BARE_VALUE: Final = re.compile(r"[\w./:@%+,=-]*")
_NO_KEYS: Final = "# There are no keys.\n"


def parse_env(content: bytes, source: str) -> dict[str, bytes]:
    """Returns the values of a file by name."""
    values: dict[str, bytes] = {}
    for binding in parse_stream(StringIO(parse_with(content, source, str), newline=None)):
        statement, line = binding.original
        line += statement.count("\n", 0, len(statement) - len(statement.lstrip()))
        if binding.key is None and not binding.error:
            continue
        if binding.key is None or binding.value is None:
            raise DocumentError(f"{source}:{line}: expected NAME=value, with matching quotes")
        name, value = binding.key, binding.value.encode()
        if name.endswith(_ENCODED):
            name = unquote(name.removesuffix(_ENCODED), errors="surrogateescape")
            try:
                value = decode_base64(binding.value)
            except binascii.Error as error:
                raise DocumentError(f"{source}:{line}: invalid Base64: {error}") from None
        if name in values:
            raise DocumentError(f"{source}:{line}: duplicate key {name!r:.200}")
        values[name] = value
    return values


def to_env(values: Mapping[str, bytes]) -> str:
    """Returns a file with one assignment for each value."""
    return "".join(_assignment(*each) + "\n" for each in sorted(values.items())) or _NO_KEYS


def _assignment(name: str, value: bytes) -> str:
    text = text_of(value)
    if _SIMPLE_NAME.fullmatch(name) and text is not None and (quoted := _quoted(text)) is not None:
        return f"{name}={quoted}"
    return f"{quote(name, errors='surrogateescape')}{_ENCODED}={base64.b64encode(value).decode()}"


def _quoted(text: str) -> str | None:
    if _BARE_VALUE.fullmatch(text):
        return text
    if not re.search(r"['\\\r]", text):
        return f"'{text}'"
    if not re.search(r"[$`\r]|\\\Z", text):
        return '"' + re.sub(r'["\\]', r"\\\g<0>", text) + '"'
    return None
