"""Limits of the Kubernetes agent. Times are in seconds."""

from __future__ import annotations

from typing import Final

__all__ = (
    "REQUEST_TIMEOUT_S",
    "MAX_CONCURRENCY",
    "ENDPOINTS",
    "PAGE",
    "BACKOFF_MAX_S",
    "BACKOFF_MIN_S",
    "RETRY_S",
    "TEXT_CHARS",
    "WATCH_S",
)

PAGE: Final = 500
"""Page size for lists."""
REQUEST_TIMEOUT_S: Final = 30.0
"""Timeout for API requests."""
WATCH_S: Final = 300
"""Lifetime of a watch. Restarting it is the only way to detect a dead connection."""
BACKOFF_MIN_S: Final = 0.5
BACKOFF_MAX_S: Final = 30.0
"""Maximum delay of the exponential backoff."""
RETRY_S: Final = 1.0
"""Retry delay after a registry error."""
TEXT_CHARS: Final = 200
"""Maximum length of a response body quoted in an error."""
ENDPOINTS: Final = 1_000
"""The API server's limit on endpoints per EndpointSlice."""
MAX_CONCURRENCY: Final = 8
"""Maximum number of services reconciled concurrently."""
