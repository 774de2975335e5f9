"""Escapes client-supplied strings for logs and terminals."""

from __future__ import annotations

__all__ = ("visible",)


def visible(text: str, keep: str = "") -> str:
    """Returns `text` with all non-printable characters escaped, except those in `keep`.

    This prevents clients from injecting terminal control sequences or forging log lines.
    """
    if text.isprintable():
        return text
    return "".join(sign if sign.isprintable() or sign in keep else _spelled(sign) for sign in text)


def _spelled(sign: str) -> str:
    code = ord(sign)
    if 0xDC80 <= code <= 0xDCFF:  # an invalid UTF-8 byte, as decoded by "surrogateescape"
        return f"\\x{code - 0xDC00:02x}"
    return sign.encode("unicode_escape").decode()
