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
STATS_READ_INTERVAL_S: Final = 1.0
"""Minimum interval between a member's reads of the traffic reports."""
VIEWER_LEASE_S: Final = 10
"""How long agents keep reporting traffic after it was last requested."""
VIEWER_WRITE_TIMEOUT_S: Final = 2.0
"""Timeout for writing the keys that enable traffic reports."""
NAMESPACE_ADDRESSES_MAX: Final = 1_024
"""Number of sidecar addresses in one namespace beyond which only a user who may write their keys
gets more. All namespaces share 65,024."""
STREAM_REPORT_INTERVAL_S: Final = 10.0
"""Interval at which open connections and streams are reported, so that denied ones can be
closed."""
REPORT_HOST_CHARS_MAX: Final = 512
REPORT_PATH_CHARS_MAX: Final = 4_096
"""Lengths to which the host and path are truncated in reports of open streams, to bound the lines
that the agent reads."""
