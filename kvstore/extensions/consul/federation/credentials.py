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

from kvstore.base.parsing import text_files
from kvstore.security.settings import TlsSettings

_CA_FLAG: Final = "remote-datacenter-ca-file"
_TOKEN_FLAG: Final = "remote-datacenter-token-file"


class UnusableFileError(OSError):
    """A file named by a flag is unreadable or invalid."""


class TlsContextLoader:
    """Provides the TLS context for new connections, and reloads the CA file when it changes."""

    def __init__(self, ca_file: str) -> None:
        self._file = ca_file
        self._file_signature: tuple[int, ...] = ()
        self._context: ssl.SSLContext | None = None

    async def context(self) -> ssl.SSLContext:
        """Returns the current context. Raises `UnusableFileError`."""
        signature = self._stat()
        if self._context is None or signature != self._file_signature:
            self._context = await asyncio.to_thread(self.load)
            self._file_signature = signature
        return self._context

    def _stat(self) -> tuple[int, ...]:
        try:
            found = os.stat(self._file)
        except OSError:  # includes an empty name, which stands for the host's CAs
            return ()
        return found.st_ino, found.st_size, found.st_mtime_ns

    def load(self) -> ssl.SSLContext:
        """Builds a new context, and blocks meanwhile. Raises `UnusableFileError`."""
        from kvstore.security.credentials import client_context
        from kvstore.security.pem_files import BadFileError, read_authorities

        try:
            ca_bundle = read_authorities(self._file, _CA_FLAG)[0] if self._file else ""
        except BadFileError as error:
            raise UnusableFileError(str(error)) from None
        return client_context(TlsSettings("remote-datacenter-"), None, ca_bundle)


async def read_token(path: str) -> str:
    """Reads a token file, or returns "" if `path` is empty. Raises `UnusableFileError`."""
    return await asyncio.to_thread(load_token, path) if path else ""


def load_token(path: str) -> str:
    """Reads a token file, and blocks meanwhile. Raises `UnusableFileError`."""
    try:
        return text_files.read_token(Path(path))
    except OSError as error:
        raise UnusableFileError(f"--{_TOKEN_FLAG}: cannot read {path}: {error.strerror}") from None
    except ValueError as error:
        raise UnusableFileError(f"--{_TOKEN_FLAG}: no valid token: {error}") from None
