"""Loads the CA bundle and tokens used for remote datacenters.

Without a CA file, the host's CAs are used. The certificate library is large, so it is imported on
first use.
"""

from __future__ import annotations

import asyncio
import os
import ssl
from pathlib import Path
from typing import Final

from kvstore.security.settings import TlsSettings

__all__ = ("Trust", "UnusableFile", "read_token")

_CA_FLAG: Final = "remote-datacenter-ca-file"
_TOKEN_FLAG: Final = "remote-datacenter-token-file"
_TOKEN_BYTES_MAX: Final = 16 * 1024


class UnusableFile(OSError):  # noqa: N818
    """A file named by a flag is unreadable or invalid."""


class Trust:
    """Provides the TLS context for new connections, and reloads the CA file when it changes."""

    def __init__(self, ca_file: str) -> None:
        self._file = ca_file
        self._mark: tuple[int, ...] = ()
        self._context: ssl.SSLContext | None = None

    async def context(self) -> ssl.SSLContext:
        """Returns the current context. Raises `UnusableFile`."""
        mark = self._look()
        if self._context is None or mark != self._mark:
            self._context = await asyncio.to_thread(self._read)
            self._mark = mark
        return self._context

    def _look(self) -> tuple[int, ...]:
        if not self._file:
            return ()
        try:
            found = os.stat(self._file)
        except OSError:
            return (0,)
        return found.st_ino, found.st_size, found.st_mtime_ns

    def _read(self) -> ssl.SSLContext:
        from kvstore.security.contexts import calling_context
        from kvstore.security.files import BadFileError, read_authorities

        try:
            authorities = read_authorities(self._file, _CA_FLAG)[0] if self._file else ""
        except BadFileError as error:
            raise UnusableFile(str(error)) from None
        return calling_context(TlsSettings("remote-datacenter-"), None, authorities)


async def read_token(path: str) -> str:
    """Reads a token file, or returns "" if `path` is empty. Raises `UnusableFile`."""
    return await asyncio.to_thread(_read_token, path) if path else ""


def _read_token(path: str) -> str:
    try:
        with Path(path).open("rb") as file:
            token = file.read(_TOKEN_BYTES_MAX).decode("ascii").strip()
    except OSError as error:
        raise UnusableFile(f"--{_TOKEN_FLAG}: cannot read {path}: {error.strerror}") from None
    except UnicodeDecodeError:
        token = ""
    if not token or not token.isprintable():
        raise UnusableFile(f"--{_TOKEN_FLAG}: no valid token in {path}; expected one line of text")
    return token
