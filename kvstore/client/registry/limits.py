"""Limits and defaults of the registry client. Times are in seconds."""

from __future__ import annotations

__all__ = (
    "ACK_TIMEOUT_S",
    "BEHIND_ROUNDS",
    "CHANNEL_LINGER_S",
    "CONNECTION_FAILURES_MAX",
    "CONNECT_SHARES_MAX",
    "CONNECT_TIMEOUT_MAX_S",
    "DRAIN_S",
    "FAILOVER_SENDS_MAX",
    "HEARTBEAT_BATCH_MAX",
    "HEARTBEAT_BATCH_WINDOW",
    "HEARTBEAT_FRACTION",
    "HEARTBEAT_JITTER",
    "HEARTBEAT_RETRY_S",
    "HEARTBEAT_TIMEOUT_MAX_S",
    "HEARTBEAT_TIMEOUT_MIN_S",
    "DEREGISTER_TIMEOUT_S",
    "LINGER_S",
    "PROBE_INTERVAL_MAX_S",
    "PROBE_INTERVAL_S",
    "PROBE_RESERVE_S",
    "PROBE_TIMEOUT_MAX_S",
    "PROBE_TIMEOUT_MIN_S",
    "READY_TIMEOUT_S",
    "REGISTER_RETRY_MAX_S",
    "REGISTER_TIMEOUT_S",
    "CONCURRENT_REGISTRATIONS",
    "SPARE_CHANNEL_S",
    "STALL_MIN_S",
    "UNAVAILABLE_RESPONSES_MAX",
    "UNLIMITED_PROBE_PERIOD",
    "WAIT_MARGIN_S",
)

WAIT_MARGIN_S = 5.0
"""Added to a server-side wait to obtain the call's default timeout."""

BEHIND_ROUNDS = 5
"""A watch restarts from a snapshot after finding all members behind it this many times, which
indicates a restore from older data."""

ACK_TIMEOUT_S = 5.0
"""Timeout of an acknowledgment."""

HEARTBEAT_FRACTION = 3
"""Number of heartbeats per TTL."""

HEARTBEAT_JITTER = 0.1
"""Random ± fraction of the interval, which spreads out processes that started together."""

HEARTBEAT_BATCH_WINDOW = 0.5
"""A heartbeat that is due within this fraction of its interval joins the current batch. At 0.5, any
two groups with the same TTL merge within two rounds, so a client sends them in one RPC."""

HEARTBEAT_RETRY_S = 0.25
"""Delay before retrying a heartbeat or registration. Registrations back off exponentially."""

HEARTBEAT_TIMEOUT_MIN_S = 0.5
HEARTBEAT_TIMEOUT_MAX_S = 5.0
HEARTBEAT_BATCH_MAX = 5000
"""Maximum number of heartbeats per RPC."""

REGISTER_TIMEOUT_S = 3.0
"""Timeout of a background registration."""

REGISTER_RETRY_MAX_S = 5.0
CONCURRENT_REGISTRATIONS = 16
"""Maximum concurrent background registrations per client. Running them in parallel lets a process
with thousands of instances recover quickly after an outage."""

DEREGISTER_TIMEOUT_S = 3.0
"""Time allowed for deregistration on SIGTERM, in addition to the drain time."""

DRAIN_S = 5.0
"""Default for how long a process waits for subscribers during shutdown."""

READY_TIMEOUT_S = 5.0
"""How long a call waits for the resolver's first list of instances."""

LINGER_S = 0.1
"""How long to keep serving after the last acknowledgment, for requests that are already in
flight."""

FAILOVER_SENDS_MAX = 3
"""Failover ends once this many attempts may have reached a server, in case it is the request that
crashes or stalls them."""

CONNECTION_FAILURES_MAX = 2
"""An instance is down after this many consecutive refused or lost connections, or one timeout. A
single lost connection is often just an idle one that the server has closed."""

CONNECT_SHARES_MAX = 4
"""The instances that are left share a call's remaining time for connecting, in at most this many
parts."""

CONNECT_TIMEOUT_MAX_S = 2.0
"""How long to wait for a connection while another instance is left. Allows for one lost SYN."""

UNAVAILABLE_RESPONSES_MAX = 5
"""An instance is down after this many consecutive responses that say it is unavailable."""

STALL_MIN_S = 0.04
"""A request that is canceled sooner than this shows nothing about its instance."""

PROBE_INTERVAL_S = 1.0
"""Delay before the first probe of an instance that is down, and the increase for each later one."""

PROBE_INTERVAL_MAX_S = 10.0
PROBE_TIMEOUT_MIN_S = 0.05
PROBE_TIMEOUT_MAX_S = 1.0
"""Limits of the timeout for the first probe of an instance that timed out. Every second probe gets
twice as long, every fourth four times as long, and so on."""

PROBE_RESERVE_S = 0.1
"""The part of a call's time that a probe leaves for a retry, in addition to the latency."""

UNLIMITED_PROBE_PERIOD = 30
"""One in this many probes ignores earlier cancellations, which may have been unusually early."""

SPARE_CHANNEL_S = 5.0
"""How long a spare channel to an unreachable instance may take to connect."""

CHANNEL_LINGER_S = 30.0
"""Delay before the channel to a removed instance is closed."""
