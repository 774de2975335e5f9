"""Limits of the xDS server."""

from __future__ import annotations

from typing import Final

__all__ = (
    "ALIKE_BYTES_MAX",
    "ALIKE_KEPT",
    "ARRIVALS_MANY",
    "ARRIVING_S",
    "MANY",
    "NAMES_MAX",
    "RESPONSE_BYTES_MAX",
    "TOLD_IN_A_TURN",
    "WORK_AMONG_ARRIVALS_S",
    "WORK_S",
)

ALIKE_BYTES_MAX: Final = 256
"""Requests up to this size are cached, so that identical ones are parsed only once."""
ALIKE_KEPT: Final = 4_096
"""Capacity of the request cache."""
MANY: Final = 100
"""Threshold for two optimizations: a route table with this many clusters has them cached, and a
client with at most this many resources is searched linearly."""
NAMES_MAX: Final = 20_000
"""Maximum resources of one type that a client may subscribe to by name."""
RESPONSE_BYTES_MAX: Final = 3 * 1024 * 1024
"""Maximum size of the resources in one response, to stay below the 4 MiB message limit of gRPC
clients.

Further resources go in the next response. Initial responses, and state-of-the-world cluster and
listener responses, are never split.
"""

TOLD_IN_A_TURN: Final = 50
"""Clients notified per event loop iteration. Each send takes 0.1 ms."""
WORK_S: Final = 0.003
"""Time slice for building resources."""
WORK_AMONG_ARRIVALS_S: Final = 0.0003
"""Time slice for low-priority resources during a burst of connections."""
ARRIVALS_MANY: Final = 20
ARRIVING_S: Final = 0.05
"""This many connections, each within `ARRIVING_S` of the last, constitute a burst."""
