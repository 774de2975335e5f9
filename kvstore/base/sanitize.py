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


def without_credentials(text: str) -> str:
    """Removes `user:password@` from every URL or address in `text`."""
    if "@" not in text:
        return text
    words = text.split(" ")
    for number, word in enumerate(words):
        if "@" in word:
            credentials, _, address = word.rpartition("@")
            scheme, separator, _ = credentials.partition("://")
            words[number] = (scheme + separator if separator else "") + address
    return " ".join(words)
