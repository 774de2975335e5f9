"""Decodes handwritten text files, and reads the files that hold passwords, tokens and keys.

Clients, agents and members all use this module, so a file means the same credential to each.
Errors about a credential never quote its file's content.
"""

from __future__ import annotations

import codecs
import re
from pathlib import Path
from typing import Final

_FILE_BYTES_MAX: Final = 16 << 20
_BYTE_ORDER_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    # Must precede UTF-16, whose byte order mark is a prefix of this one.
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


def decode(content: bytes, errors: str = "strict") -> str:
    """Decodes a file according to its byte order mark, or as UTF-8. Raises UnicodeDecodeError."""
    for mark, encoding in _BYTE_ORDER_MARKS:
        if content.startswith(mark):
            return content[len(mark) :].decode(encoding, errors)
    # Most files start with an ASCII character, so a zero byte indicates UTF-16 even without a byte
    # order mark.
    if len(content) % 2 == 0 and content[:2].count(0) == 1:
        return content.decode("utf-16-be" if content[0] == 0 else "utf-16-le", errors)
    return content.decode("utf-8", errors)


def read_lines(path: Path) -> list[str]:
    """Returns the lines of a file with several credentials. Raises OSError or ValueError."""
    with path.open("rb") as file:
        return _lines(file.read(_FILE_BYTES_MAX + 1), str(path))


def read_credential(path: Path) -> str:
    """Returns the only line of a file, with all of its spaces. Raises OSError or ValueError."""
    if not (credential := _only_line(read_lines(path), str(path))):
        raise ValueError(f"{path} is empty")
    return credential


def read_token(path: Path) -> str:
    """Like `read_credential`, for a value that is sent as a header, where surrounding spaces have
    no meaning."""
    if not (token := read_credential(path).strip()).isascii():
        raise ValueError(f"{path} contains a character that is not ASCII; copy the token again")
    return token


def parse_credential(content: bytes) -> str:
    """Like `read_credential`, for the content of standard input, which may be empty."""
    return _only_line(_lines(content, "standard input"), "standard input")


def _lines(content: bytes, source: str) -> list[str]:
    if len(content) > _FILE_BYTES_MAX:
        raise ValueError(f"{source} is larger than {_FILE_BYTES_MAX} bytes")
    try:
        return re.split(r"\r\n?|\n", decode(content))
    except UnicodeError:
        raise ValueError(f"{source} has an invalid encoding; save it as UTF-8") from None


def _only_line(lines: list[str], source: str) -> str:
    text = "\n".join(filter(str.strip, lines))
    if re.search(r"[\0-\x08\n-\x1f]", text):
        raise ValueError(
            f"{source} must contain the credential as its only line, without control characters"
        )
    return text
