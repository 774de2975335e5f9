"""Watches the gateway's certificate and key, and combines them into one file for Envoy.

Changes are detected by content, so the files may be overwritten, renamed into place, or swapped
behind a symbolic link as certbot does. A mismatched pair is ignored. Envoy watches for an atomic
rename of the combined file, so it never sees a mismatched key and certificate.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Final

from kvstore.agent.config import ConfigError
from kvstore.base.atomic_files import write_atomic
from kvstore.client.transport.tls import Tls

CERTIFICATE_POLL_S: Final = 5.0
"""Polling interval for the certificate files."""

_LOG = logging.getLogger(__name__)


def reason(error: OSError | ValueError) -> str:
    """Returns the error message for unusable files."""
    return f"{error.filename}: {error.strerror}" if isinstance(error, OSError) else str(error)


class ReloadingTls(Tls):
    """TLS files that are reloaded periodically.

    Invalid files are ignored. They are reported only if still invalid at the next reload, because
    the two files are often replaced one at a time.
    """

    _has_unreported_error = False

    def reread(self) -> bool:
        """Reloads the files and returns whether new ones took effect. Never raises."""
        before = self._stamps
        is_new = super().reread()
        if is_new or self._stamps != before:
            self._has_unreported_error = not is_new
        elif self._has_unreported_error:
            self._has_unreported_error = False
            self._log_error()
        return is_new

    def _log_error(self) -> None:
        try:
            Tls(*self.sources)
        except (OSError, ValueError) as error:
            text = "cannot use the new certificate files; keeping the previous ones: %s"
            _LOG.warning(text, reason(error))


def read_pair(certificate: str, key: str) -> ReloadingTls:
    """Reads a matching certificate and key. Raises ConfigError."""
    try:
        return ReloadingTls(cert=certificate, key=key)
    except (OSError, ValueError) as error:
        raise ConfigError(reason(error)) from None


class Certificate:
    """A gateway's default server certificate."""

    def __init__(self, certificate: str, key: str, directory: Path) -> None:
        """`directory` is Envoy's runtime directory and must be private. Raises ConfigError."""
        self.pair: Final = read_pair(certificate, key)
        self.file: Final = directory / "certificate-and-key.pem"
        """The file that Envoy reads."""
        self._write()
        self._is_written = True

    async def run(self) -> None:
        """Polls the files until canceled."""
        while True:
            await asyncio.sleep(CERTIFICATE_POLL_S)
            await asyncio.to_thread(self.reload)

    def reload(self) -> None:
        """Installs the files if they have changed and are valid."""
        if self.pair.reread():
            self._is_written = False
        if self._is_written:
            return
        try:
            self._write()
        except OSError as error:
            _LOG.error(
                "cannot install the new certificate %s yet: %s", self.pair.name("cert"), error
            )
        else:
            self._is_written = True
            _LOG.info("reloaded certificate %s", self.pair.name("cert"))

    def _write(self) -> None:
        pair = b"\n".join((self.pair.cert or b"", self.pair.key or b""))
        write_atomic(self.file, pair, 0o600, sync=False)
