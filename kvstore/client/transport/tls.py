"""The TLS settings and gRPC credentials of a client.

Changed files are reloaded after a connection failure, because a client may run for longer than its
certificate is valid.
"""

from __future__ import annotations

import os
from codecs import BOM_UTF8
from pathlib import Path
from typing import Any

__all__ = ("Pem", "Tls")

type Pem = str | Path | bytes | None
"""PEM data, or the path of a PEM file."""

type _FileStamps = tuple[tuple[int, int, int], ...]


class Tls:
    """A client's CA bundle, certificate, key and expected server name."""

    def __init__(
        self,
        ca: Pem = None,
        cert: Pem = None,
        key: Pem = None,
        *,
        server_name: str = "",
        verify: bool = True,
    ) -> None:
        """Loads the files. Raises OSError if one is unreadable, or ValueError if it is invalid."""
        if (cert is None) != (key is None):
            raise ValueError("TLS: cert and key must be given together")
        self.sources = (ca, cert, key)
        """The original `ca`, `cert` and `key` arguments."""
        self.server_name = server_name
        self.verify = verify
        self._credentials: Any = None
        self._stamps = self._stat_files()
        self.ca, self.cert, self.key = map(_content, self.sources)
        self._check()

    @property
    def given(self) -> bool:
        """Whether a CA, certificate or key is set, so that endpoints without a scheme use TLS."""
        return any(self.sources)

    @property
    def credentials(self) -> Any:
        """The gRPC channel credentials."""
        if self._credentials is None:
            import grpc

            self._credentials = grpc.ssl_channel_credentials(
                root_certificates=self.ca, private_key=self.key, certificate_chain=self.cert
            )
        return self._credentials

    def reread(self) -> bool:
        """Reloads changed files and returns whether their contents differ. Never raises.

        Invalid files are ignored until they change again, because a certificate and its key are not
        replaced atomically.
        """
        stamps = self._stat_files()
        if stamps == self._stamps:
            return False
        self._stamps = stamps
        before = self.ca, self.cert, self.key
        try:
            self.ca, self.cert, self.key = map(_content, self.sources)
            self._check()
        except OSError, ValueError:
            self.ca, self.cert, self.key = before
            return False
        self._credentials = None
        return (self.ca, self.cert, self.key) != before

    def name(self, which: str) -> str:
        """Returns the name of the `ca`, `cert` or `key` setting for error messages."""
        source = self.sources[("ca", "cert", "key").index(which)]
        return os.fspath(source) if isinstance(source, str | Path) else f"passed as {which}="

    def _check(self) -> None:
        if self.ca is not None or self.cert is not None:
            # Imported lazily, because the import is slow and most clients do not use TLS.
            from kvstore.client.transport.tls_diagnostics import context_of

            context_of(self)

    def _stat_files(self) -> _FileStamps:
        stamps = []
        for source in self.sources:
            if isinstance(source, str | Path):
                try:
                    stat = os.stat(source)
                    stamps.append((stat.st_ino, stat.st_size, stat.st_mtime_ns))
                except OSError:
                    stamps.append((0, 0, 0))
        return tuple(stamps)


def _content(source: Pem) -> bytes | None:
    if source is None:
        return None
    data = source if isinstance(source, bytes) else Path(source).read_bytes()
    # A bundle of concatenated files can have a byte order mark before any of its certificates.
    return data.replace(BOM_UTF8, b"")
