"""Limits and timeouts for running Envoy. Times are in seconds."""

from __future__ import annotations

from typing import Final

CONNECT_S: Final = 2.0
"""Timeout for connecting to a member, after which Envoy tries another."""

ADMIN_S: Final = 2.0
"""Timeout for admin API requests."""
READY_POLL_S: Final = 0.05
"""Polling interval while Envoy starts."""
STARTUP_WARNING_S: Final = 10.0
"""Startup time after which the agent logs what is missing, or exits on a permanent error."""
CHECK_INTERVAL_MAX_S: Final = 5.0
"""Maximum interval between health checks of Envoy."""

LINE_BYTES_MAX: Final = 64 * 1024
"""Maximum length of an Envoy log line."""
REPEATED_S: Final = 60.0
"""Minimum interval between identical log lines."""
