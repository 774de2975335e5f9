"""Limits for mesh resources."""

from __future__ import annotations

from typing import Final

RESOURCES_MAX: Final = 2_000
"""Maximum number of resources in one file."""
PROBLEMS_MAX: Final = 100
"""Maximum number of problems reported per file. Further ones mostly share a cause."""

HOST_CHARS_MAX: Final = 255
NUMBER_MAX: Final = 2**31 - 1
"""Istio's numbers are signed 32-bit integers."""
BODY_BYTES_MAX: Final = 1024**2
"""Maximum size of a direct response body."""

STATS_INTERVAL_S: Final = 2.0
"""Interval of traffic reports while a client is watching, and of Envoy's histogram flushes."""
STREAM_REPORT_INTERVAL_S: Final = 10.0
"""Interval at which open connections and streams are reported, so that denied ones can be
closed."""
REPORT_HOST_CHARS_MAX: Final = 512
REPORT_PATH_CHARS_MAX: Final = 4_096
"""Lengths to which the host and path are truncated in reports of open streams, to bound the lines
that the agent reads."""
