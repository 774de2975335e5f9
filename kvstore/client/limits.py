"""Limits and defaults of the client. Times are in seconds."""

from __future__ import annotations

__all__ = (
    "RESPONSE_TIMEOUT_S",
    "BACKOFF_FIRST_S",
    "BACKOFF_JITTER",
    "BACKOFF_MAX_S",
    "CLEANUP_FRACTION",
    "CLEANUP_S",
    "CONNECT_TIMEOUT_S",
    "DEFAULT_PORT",
    "DEFAULT_TIMEOUT_S",
    "FORK_WAIT_S",
    "SHUTDOWN_TIMEOUT_S",
    "KEEP_ALIVE_FRACTION",
    "KEEP_ALIVE_INTERVAL_MAX_S",
    "KEEP_ALIVE_PARALLEL",
    "KEEP_ALIVE_RETRY_S",
    "KEEP_ALIVE_TIMEOUT_MAX_S",
    "KEEP_ALIVE_TIMEOUT_MIN_S",
    "LEADERLESS_STREAM_S",
    "LOGINS_PER_CALL",
    "LONG_TIMEOUT_S",
    "LOOKUP_INTERVAL_S",
    "PING_INTERVAL_S",
    "PING_TIMEOUT_S",
    "HANDSHAKE_S",
    "TLS_ALERT_WAIT_S",
    "RECONNECT_MAX_S",
    "SCAN_PAGE",
    "SESSION_TTL_S",
    "SPARE_CHANNELS",
    "TLS_DIAGNOSIS_INTERVAL_S",
    "WATCH_BACKOFF_MAX_S",
    "WATCH_BUFFER",
    "WATCH_FRAGMENTS_MAX",
)

DEFAULT_PORT = 2379

DEFAULT_TIMEOUT_S = 10.0
"""Default timeout of a call. Longer than the server's 7 s, so that the server's error arrives."""

LONG_TIMEOUT_S = 60.0
"""Default timeout of maintenance calls that rewrite files or wait for an election."""

LOGINS_PER_CALL = 3
"""Maximum logins per call. Each change to users or roles invalidates signed tokens."""

CLEANUP_S = 0.2
"""Maximum time that a recipe reserves from the caller's timeout for cleanup."""

CLEANUP_FRACTION = 0.25
"""Maximum fraction of the timeout reserved for cleanup. The rest runs in the background."""

SHUTDOWN_TIMEOUT_S = 1.0
"""How long `cancel` and `close` wait for threads and connections before abandoning them."""

FORK_WAIT_S = 0.5
"""How long a fork waits for calls in flight. Renewals and heartbeats are held back meanwhile."""

CONNECT_TIMEOUT_S = 2.0
"""Timeout of one connection attempt, after which the next endpoint is tried."""

HANDSHAKE_S = 1.0
"""Timeout of each step of the handshake that diagnoses a TLS failure."""

TLS_ALERT_WAIT_S = 0.3
"""How long the diagnostic handshake waits for the server to reject the client certificate."""

TLS_DIAGNOSIS_INTERVAL_S = 1.0
"""Minimum interval between TLS diagnoses of the same endpoint."""

RECONNECT_MAX_S = 1.0
"""Maximum backoff between a channel's connection attempts."""

LOOKUP_INTERVAL_S = 0.85
"""Minimum interval between lookups of an unreachable endpoint's name. gRPC's default is 30 s.
It is below WATCH_BACKOFF_MAX_S less its jitter, so that no retry at that backoff skips a lookup."""

PING_INTERVAL_S = 10.0
"""HTTP/2 ping interval while calls are in flight. etcd requires at least 5 s."""

PING_TIMEOUT_S = 5.0
"""How long to wait for a ping response before closing the connection."""

RESPONSE_TIMEOUT_S = 1.0
"""Time allowed for a response, on top of any requested wait, before failing over."""

BACKOFF_FIRST_S = 0.025
BACKOFF_MAX_S = 0.5
BACKOFF_JITTER = 0.1
"""Random variation of each backoff, as a ± fraction."""

SPARE_CHANNELS = 7
"""The further connections to its only endpoint with which a client looks for a leader."""
LEADERLESS_STREAM_S = 3.0
"""How long a new stream reads from a member without a leader before it tries the others again."""

WATCH_BACKOFF_MAX_S = 1.0
WATCH_BUFFER = 64
"""Responses buffered for a slow consumer before HTTP/2 flow control throttles the server."""

WATCH_FRAGMENTS_MAX = 4096
"""Maximum fragments per revision, which limits memory use if the server is faulty."""

SESSION_TTL_S = 60
"""Default lease TTL for locks and election candidates, as in etcd's recipes."""

KEEP_ALIVE_FRACTION = 3
"""Minimum number of renewals per TTL."""

KEEP_ALIVE_INTERVAL_MAX_S = 10.0
"""Maximum time between renewals. A restored cluster delays new sessions for longer than this, so a
holder learns that its lease has ended before another client can acquire its lock."""

KEEP_ALIVE_RETRY_S = 0.25
"""Delay before retrying a failed renewal."""

KEEP_ALIVE_TIMEOUT_MIN_S = 0.5
KEEP_ALIVE_TIMEOUT_MAX_S = 5.0
KEEP_ALIVE_PARALLEL = 256
"""Maximum number of renewals sent in one batch, per client."""

SCAN_PAGE = 1000
"""Default number of keys per request in `scan`."""
