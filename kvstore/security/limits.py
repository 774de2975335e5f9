"""Limits and timeouts for TLS."""

from __future__ import annotations

from typing import Final

HANDSHAKE_TIMEOUT_S: Final = 10.0
"""The handshake timeout, measured from when the connection is accepted."""

HANDSHAKES_MAX: Final = 1024
"""The maximum number of concurrent handshakes. Beyond it, the oldest is canceled."""

HANDSHAKE_BYTES_MAX: Final = 256 * 1024
"""The amount of buffered data at which reading from an unauthenticated connection pauses."""

HANDSHAKE_THREADS: Final = 2
"""The number of handshake threads. A signature takes up to a few milliseconds, which is too long
for the event loop."""

LINGER_S: Final = 1.0
"""How long a rejected client has to read the alert before the connection is aborted."""

LOG_INTERVAL_S: Final = 1.0
"""The minimum interval between log lines about rejected connections. Suppressed ones are
counted."""

RECORD_BYTES: Final = 16 * 1024
"""The maximum payload of a TLS record."""

BYTES_PER_WRITE: Final = 64 * 1024
"""The amount of encrypted data accumulated before it is written to the socket. OpenSSL keeps a
buffer of this size until the connection closes."""

RETRY_S: Final = 1.0
"""The interval after which unusable files are reloaded even if they appear unchanged."""

REVOCATION_CHECK_S: Final = 1.0
"""The interval between checks for a changed revocation list."""

FILE_BYTES_MAX: Final = 64 * 1024**2
"""The maximum size of a certificate, key or CRL file. A large CA's CRL can be several megabytes."""

EXPIRY_WARNING_DAYS: Final = 30
EXPIRY_CHECK_S: Final = 86_400.0
"""How far ahead to warn about expiring certificates, and how often to check."""
