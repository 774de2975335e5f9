"""Limits and timeouts of requests to other datacenters."""

from __future__ import annotations

from typing import Final

CONNECT_TIMEOUT_S: Final = 1.5
"""Connect timeout, including the TLS handshake."""
RESPONSE_TIMEOUT_S: Final = 30.0
"""Timeout for the response headers, in addition to a blocking query's wait time."""
READ_TIMEOUT_S: Final = 30.0
"""Timeout between two chunks of a response body."""
PROBE_INTERVAL_S: Final = 5.0
"""Interval at which DNS queries trigger a probe of an unreachable datacenter."""

HEAD_BYTES_MAX: Final = 64 * 1024
"""Maximum size of a response's status line and headers."""
BUFFER_BYTES: Final = 256 * 1024
"""Reading pauses when this much of a response body is buffered."""

REQUESTS_MAX: Final = 10_000
"""Maximum number of in-flight requests per datacenter. Each uses its own connection."""
IDLE_CONNECTIONS_MAX: Final = 8
"""Maximum number of idle connections per server."""
IDLE_S: Final = 20.0
"""How long an idle connection may be reused. Servers close theirs after a minute or more."""

MEASURE_INTERVAL_S: Final = 60.0
"""Minimum interval between round-trip time measurements, which run on demand."""
MEASURE_TIMEOUT_S: Final = 1.0
"""Timeout of a measurement. The first request waits for it."""
