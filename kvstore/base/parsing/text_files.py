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


def read_credential(path: Path) -> str:
    """Returns a file's text without its final line endings. Raises OSError or ValueError.

    All other white space remains, because a password can contain spaces and line breaks.
    """
    if not (credential := read_text(path)):
        raise ValueError(f"{path} is empty")
    return credential


def read_token(path: Path) -> str:
    """Like `read_credential`, for a value that is sent as a header, where surrounding white space
    has no meaning."""
    if not re.fullmatch(r"[ -~]+", token := read_credential(path).strip()):
        raise ValueError(f"{path} must contain one line of printable ASCII; copy the token again")
    return token


def read_text(path: Path) -> str:
    """Like `read_credential`, but the file may be empty."""
    with path.open("rb") as file:
        return parse_credential(file.read(_FILE_BYTES_MAX + 1), str(path))


def parse_credential(content: bytes, source: str = "standard input") -> str:
    """Like `read_text`, for content that has already been read."""
    if len(content) > _FILE_BYTES_MAX:
        raise ValueError(f"{source} is larger than {_FILE_BYTES_MAX} bytes")
    try:
        return re.sub(r"\r\n?", "\n", decode(content)).rstrip("\n")
    except UnicodeError:
        raise ValueError(f"{source} has an invalid encoding; save it as UTF-8") from None
