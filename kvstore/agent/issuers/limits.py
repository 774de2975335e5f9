"""Limits for fetching JWKS. Times are in seconds."""

from __future__ import annotations

from typing import Final

__all__ = (
    "ANSWER_BYTES_MAX",
    "FORGOTTEN_S",
    "ISSUERS_MAX",
    "KEPT_S",
    "QUESTION_S",
    "REFRESH_S",
    "REQUEST_HEAD_BYTES_MAX",
    "RETRY_MAX_S",
    "RETRY_MIN_S",
)

ISSUERS_MAX: Final = 256
"""Maximum number of issuers per Envoy."""
ANSWER_BYTES_MAX: Final = 256 * 1024
"""Maximum size of an issuer's metadata or key set."""
REFRESH_S: Final = 300.0
"""Refresh interval, which picks up key rotations."""
RETRY_MIN_S: Final = 1.0
RETRY_MAX_S: Final = 60.0
"""Maximum delay of the exponential backoff after failed fetches."""
KEPT_S: Final = 86_400.0
"""How long cached keys stay valid while their issuer is unavailable."""
FORGOTTEN_S: Final = 300.0
"""Time without a request from Envoy after which an issuer is evicted."""
REQUEST_HEAD_BYTES_MAX: Final = 64 * 1024
"""Maximum size of the request line and headers of a request from Envoy."""
QUESTION_S: Final = 2.0
"""Timeout for reading a request from Envoy."""
