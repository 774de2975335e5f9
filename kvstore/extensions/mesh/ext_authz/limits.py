"""Limits and timeouts of the external authorization service."""

from __future__ import annotations

from typing import Final

AHEAD_MAX: Final = 100
"""Maximum requests per API key that a gateway thread may admit without waiting for a check."""
AHEAD_SHARE: Final = 8
"""A gateway thread may admit only one in this many of the local allowance, because other threads do
the same."""
GRANT_WAIT_S: Final = 0.4
"""Maximum time that a request waits for a grant."""
LEADERLESS_S: Final = 0.1
"""Maximum wait for a grant while no leader is known."""
ELECTION_S: Final = 2.5
"""Maximum wait after the leader was lost, which is normally enough for an election."""
GRANT_TIMEOUT_S: Final = 0.3
"""Time after which a grant request is repeated if the leader has changed."""
LATE_GRANT_S: Final = 5.0
"""A grant received after the timeout but within this time is returned to the leader."""
RETRY_DELAY_S: Final = 0.01
"""Delay between attempts to reach the leader."""
FAIL_FAST_S: Final = 0.2
"""After the leader could not be reached, requests that need a grant fail immediately for this
long."""
WAITING_MAX: Final = 20_000
"""Maximum requests waiting for a grant on one member."""
GRANT_BATCH_SIZE: Final = 1_000
"""Maximum clients per grant request."""
LOAD_BATCH_SIZE: Final = 200
"""Plans and clients loaded per event loop iteration."""
SWEEP_S: Final = 0.25
"""Allowance that is unused for this long is returned to the leader."""
WRITE_BATCH_SIZE: Final = 1_000
"""Maximum client quotas per log entry."""
USAGE_S: Final = 60.0
"""Interval for persisting usage counters. A member that is killed loses at most this much usage
data."""
USAGE_ATTEMPTS: Final = 5
"""Maximum attempts to persist usage, which other members may be updating concurrently."""
USAGE_SLICE: Final = 500
"""Maximum client usage records per log entry."""
CLOSE_S: Final = 1.0
"""Time allowed during shutdown to return allowance and persist usage."""
