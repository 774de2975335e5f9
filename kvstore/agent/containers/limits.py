"""Limits of the container agent. Times are in seconds."""

from __future__ import annotations

from typing import Final

REQUEST_TIMEOUT_S: Final = 10.0
"""Timeout for engine requests. It does not apply to the event stream."""
RESYNC_INTERVAL_S: Final = 60.0
"""Interval between full resynchronizations, which catch missed events."""
SURVIVED_S: Final = 300.0
"""Time after the stop signal at which a container that still runs gets traffic again.

By then it has ignored the signal or interpreted it differently. This must be generous, because
`docker stop --time` can extend the timeout without the agent's knowledge.
"""
BACKOFF_MIN_S: Final = 0.2
BACKOFF_MAX_S: Final = 5.0
"""Maximum delay of the exponential backoff for reconnecting to the engine."""

CONNECTIONS_MAX: Final = 8
"""Maximum number of connections to the engine, including the event stream."""
EVENT_BYTES_MAX: Final = 1024**2
"""Maximum size of an event, which includes all labels of its container."""
