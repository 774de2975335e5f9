"""Limits and timeouts for running Envoy. Times are in seconds."""

from __future__ import annotations

from typing import Final

from kvstore.extensions.mesh.limits import STATS_INTERVAL_S

__all__ = (
    "ADMIN_S",
    "KEEPALIVE_S",
    "CONNECT_S",
    "DENIED_S",
    "DRAIN_GATEWAY_S",
    "DRAIN_S",
    "STARTUP_EXITS_MAX",
    "STOP_TIMEOUT_S",
    "FIREWALL_RETRY_S",
    "FIREWALL_TIMEOUT_S",
    "WATCHDOG_S",
    "IDENTITY_RETRY_S",
    "LAST_RESPONSES_S",
    "UNRESPONSIVE_S",
    "REPLACED_DRAIN_S",
    "LINE_BYTES_MAX",
    "LOG_FILE_POLL_S",
    "LOG_FLUSH_S",
    "CHECK_INTERVAL_MAX_S",
    "NAMED_MAX",
    "STARTUP_WARNING_S",
    "IDLE_POLL_S",
    "IDLE_S",
    "READY_POLL_S",
    "RECONNECT_MAX_S",
    "REPEATED_S",
    "REPEATS_TRACKED",
    "REPORTS_MAX",
    "REPORTS_S",
    "CHECK_INTERVAL_MIN_S",
    "STATS_INTERVAL_S",
    "TOKEN_S",
)

CONNECT_S: Final = 2.0
"""Timeout for connecting to a member, after which Envoy tries another."""
KEEPALIVE_S: Final = 30.0
"""Interval between keepalive pings to a member."""
WATCHDOG_S: Final = 10
"""Time after which Envoy's watchdog considers a thread stuck."""
RECONNECT_MAX_S: Final = 5.0
"""Maximum backoff between Envoy's attempts to connect to a member."""

ADMIN_S: Final = 2.0
"""Timeout for admin API requests."""
UNRESPONSIVE_S: Final = 15.0
"""Time after which an unresponsive Envoy is marked DOWN."""
READY_POLL_S: Final = 0.05
"""Polling interval while Envoy starts."""
STARTUP_WARNING_S: Final = 10.0
"""Startup time after which the agent logs what is missing, or exits on a permanent error."""
CHECK_INTERVAL_MIN_S: Final = 0.2
CHECK_INTERVAL_MAX_S: Final = 5.0
"""Maximum interval between health checks of Envoy."""
TOKEN_S: Final = 5.0
"""Time without a control plane connection after which Envoy gets a new token."""

STARTUP_EXITS_MAX: Final = 3
"""Number of exits before readiness after which startup fails."""
STOP_TIMEOUT_S: Final = 5.0
"""Time between SIGTERM and SIGKILL when stopping Envoy."""

IDENTITY_RETRY_S: Final = 30.0
"""Retry interval for a certificate request that was rejected at startup."""
REPLACED_DRAIN_S: Final = 600.0
"""Maximum drain time for a replaced Envoy."""

LAST_RESPONSES_S: Final = 1.0
"""Time allowed for Envoy to deliver the last responses after the application exits."""
IDLE_POLL_S: Final = 0.05
IDLE_S: Final = 0.1
"""Time without requests after which draining is complete."""

LOG_FLUSH_S: Final = 1.0
"""Access log flush interval."""
LOG_FILE_POLL_S: Final = 1.0
"""Polling interval for access log rotation."""
LINE_BYTES_MAX: Final = 64 * 1024
"""Maximum length of an Envoy log line."""
REPEATED_S: Final = 60.0
"""Minimum interval between identical log lines."""
REPEATS_TRACKED: Final = 256
"""Number of distinct lines tracked for deduplication."""

REPORTS_MAX: Final = 20_000
"""Maximum number of long-lived connections and streams checked per batch."""
NAMED_MAX: Final = 5
"""Maximum number of callers named in a log line about closed connections."""
REPORTS_S: Final = 0.5
"""Time for collecting a batch of connection reports."""
DENIED_S: Final = 5.0
"""Drain time for an Envoy that was replaced in order to close denied connections."""
DRAIN_S: Final = 86_400
"""Drain time for a sidecar's connections after a listener update."""
DRAIN_GATEWAY_S: Final = 600
"""Drain time for a gateway. It is shorter because the update may now require client
certificates."""
FIREWALL_TIMEOUT_S: Final = 10.0
"""How long a new sidecar waits for a transparent agent to block its ports before it warns."""
FIREWALL_RETRY_S: Final = 0.2
"""Delay before reconnecting to a transparent agent that closed the connection."""
