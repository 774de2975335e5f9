"""Limits of the Kubernetes agent. Times are in seconds."""

from __future__ import annotations

from typing import Final

PAGE: Final = 500
"""Page size for lists."""
REQUEST_TIMEOUT_S: Final = 30.0
"""Timeout for API requests."""
WATCH_S: Final = 300
"""Lifetime of a watch. Restarting it is the only way to detect a dead connection."""
SHORT_WATCH_S: Final = 1.0
"""Minimum interval between watches. One that ends sooner without an event has failed."""
STABLE_WATCH_S: Final = 10.0
"""Time without a failure after which a cache's backoff is reset."""
RESYNC_S: Final = 60.0
"""Interval at which everything is reconciled, even without an event."""
REQUESTS_PER_S: Final = 50
"""Sustained request rate, which is also the kubelet's default."""
REQUEST_BURST: Final = 100
RETRY_AFTER_MAX_S: Final = 300.0
"""Longest `Retry-After` that is honored."""
PLUGIN_TIMEOUT_S: Final = 60.0
"""Timeout for a credential plugin."""
PLUGIN_OUTPUT_BYTES: Final = 1024**2
"""Maximum size of a credential plugin's standard output."""
BACKOFF_MIN_S: Final = 0.5
BACKOFF_MAX_S: Final = 30.0
"""Maximum delay of the exponential backoff."""
RETRY_S: Final = 1.0
"""Retry delay after a registry error or a failed credential plugin."""
TEXT_CHARS: Final = 200
"""Maximum length of a response body quoted in an error."""
ENDPOINTS: Final = 1_000
"""The API server's limit on endpoints per EndpointSlice."""
MAX_CONCURRENCY: Final = 8
"""Maximum number of services reconciled concurrently."""
