"""Limits of the xDS server."""

from __future__ import annotations

from typing import Final

__all__ = (
    "CACHED_REQUEST_BYTES_MAX",
    "REQUEST_CACHE_SIZE",
    "BURST_CONNECTIONS",
    "BURST_GAP_S",
    "MANY_RESOURCES",
    "NAMES_MAX",
    "RESPONSE_BYTES_MAX",
    "NOTIFY_BATCH_SIZE",
    "BURST_WORK_S",
    "STAGE_S",
    "WORK_S",
)

CACHED_REQUEST_BYTES_MAX: Final = 256
"""Requests up to this size are cached, so that identical ones are parsed only once."""
REQUEST_CACHE_SIZE: Final = 4_096
"""Capacity of the request cache."""
MANY_RESOURCES: Final = 100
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

NOTIFY_BATCH_SIZE: Final = 50
"""Clients notified per event loop iteration. Each send takes 0.1 ms."""
WORK_S: Final = 0.003
"""Time slice for building resources."""
BURST_WORK_S: Final = 0.0003
"""Time slice for low-priority resources during a burst of connections."""
BURST_CONNECTIONS: Final = 20
BURST_GAP_S: Final = 0.05
"""This many connections, each within `BURST_GAP_S` of the last, constitute a burst."""

STAGE_S: Final = 2.0
"""Duration of a stage of a mutual TLS rollout, which is how far a member or proxy may lag."""
