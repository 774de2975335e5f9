"""Escapes client-supplied strings for logs and terminals."""

from __future__ import annotations


def escape_unprintable(text: str, keep: str = "") -> str:
    """Returns `text` with all non-printable characters escaped, except those in `keep`.

    This prevents clients from injecting terminal control sequences or forging log lines.
    """
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() or char in keep else _escape(char) for char in text)


def _escape(char: str) -> str:
    code = ord(char)
    if 0xDC80 <= code <= 0xDCFF:  # an invalid UTF-8 byte, as decoded by "surrogateescape"
        return f"\\x{code - 0xDC00:02x}"
    return char.encode("unicode_escape").decode()
