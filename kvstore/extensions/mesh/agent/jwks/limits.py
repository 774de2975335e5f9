"""Limits for fetching JWKS. Times are in seconds."""

from __future__ import annotations

from typing import Final

ISSUERS_MAX: Final = 256
"""Maximum number of issuers per Envoy."""
RESPONSE_BYTES_MAX: Final = 256 * 1024
"""Maximum size of an issuer's metadata or key set."""
REFRESH_S: Final = 300.0
"""Refresh interval, which picks up key rotations."""
RETRY_MIN_S: Final = 1.0
RETRY_MAX_S: Final = 60.0
"""Maximum delay of the exponential backoff after failed fetches."""
STALE_KEYS_S: Final = 86_400.0
"""How long cached keys stay valid while their issuer is unavailable."""
IDLE_EVICTION_S: Final = 300.0
"""Time without a request from Envoy after which an issuer is evicted."""
REQUEST_HEAD_BYTES_MAX: Final = 64 * 1024
"""Maximum size of the request line and headers of a request from Envoy."""
REQUEST_READ_S: Final = 2.0
"""Timeout for reading a request from Envoy."""
