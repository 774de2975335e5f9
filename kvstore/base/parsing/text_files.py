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


class EncodingError(ValueError):
    """Text is not UTF-8. The message gives the cause, but quotes nothing."""


def decode(content: bytes) -> str:
    """Decodes UTF-8, without its byte order mark if it has one. Raises EncodingError.

    NUL bytes are rejected, because ASCII text in UTF-16 would otherwise pass as a different text.
    """
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            cause = "UTF-16 is not supported"
        else:
            line = error.object.count(b"\n", 0, error.start) + 1
            cause = f"line {line} is not valid UTF-8"
        raise EncodingError(f"{cause}; save the file as UTF-8") from None
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise EncodingError(f"line {line} has a NUL byte, as UTF-16 does; save the file as UTF-8")
    return text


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
    except EncodingError as error:
        raise ValueError(f"{source}: {error}") from None
