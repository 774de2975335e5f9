"""Keeps the credentials in URLs out of reports."""

from __future__ import annotations


def without_credentials(text: str) -> str:
    """Removes `user:password@` from every URL or address in `text`."""
    words = []
    for word in text.split(" "):
        credentials, _, address = word.rpartition("@")
        scheme, separator, _ = credentials.partition("://")
        words.append((scheme + separator if separator else "") + address)
    return " ".join(words)
