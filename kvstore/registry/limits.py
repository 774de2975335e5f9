"""Limits, timeouts and batch sizes of the registry."""

from __future__ import annotations

from typing import Final

CACHE_BYTES_MAX: Final = 192 * 1024 * 1024
"""Maximum size of a member's response cache, for all APIs together."""
CACHE_VALUE_SHARE: Final = 0.5
"""A value that would occupy more than this share of the cache is not cached."""
CACHE_REMOVALS_INLINE: Final = 32
CACHE_REMOVALS_PER_ITERATION: Final = 500
"""Cached values that a change frees immediately, and that each later event loop iteration frees."""
CACHE_ENTRY_BYTES: Final = 500
CACHE_DEPENDENCY_BYTES: Final = 300
"""Estimated bookkeeping memory for each cached value, and for each of its dependencies."""

RESPONSE_COPIES: Final = 6
"""Estimated memory for building a response, as a multiple of the size of the stored instances."""

TEMPLATES_MAX: Final = 1_024
TEMPLATE_BYTES_MAX: Final = 2 * 1024
"""Maximum number of cached instance templates, and maximum size of a value that can use one."""

SELF_PRESERVATION_PERCENT: Final = 30
SELF_PRESERVATION_AT_LEAST: Final = 3
SELF_PRESERVATION_WINDOW_S: Final = 60.0
SELF_PRESERVATION_HOLD_S: Final = 600.0
"""Self-preservation defaults: if more than this percentage, and at least this number, of a
service's instances miss their heartbeats within the window, they are held for at most this long."""
SELF_PRESERVATION_LOOKAHEAD_S: Final = 0.5
"""An instance is not marked DOWN if the deadlines within this time would start self-preservation,
because instances that fail together rarely have exactly the same deadline."""
HOLD_AGAIN_S: Final = 60.0
"""For how long after its window and hold a new hold includes an instance that is not DOWN yet."""
HOLD_REVIEW_S: Final = 50e-6
"""Minimum time between two reviews of a service's held instances, per instance of the service. A
review takes about a tenth of that."""
LATE_HEARTBEAT_SHARE: Final = 0.5
"""The share of its TTL after which an instance's heartbeat is late. Clients use a third."""
CONFIRMED_REMOVAL_DELAY_S: Final = 2.0
"""How long an instance confirmed as gone stays DOWN before removal, so that watchers see the
status."""

DEADLINES_PER_ITERATION: Final = 2_500
"""Deadlines processed per event loop iteration. Each takes about 4 µs in total."""
REMOVAL_RETRY_S: Final = 2.0
"""Delay before retrying a removal."""

EXPIRY_TICK_S: Final = 0.1
"""Interval at which the leader checks self-preservation and retries writes. It also wakes at each
deadline."""
EXPIRY_WAKE_S: Final = 0.003
"""Time for which the leader collects new and recovered instances before it processes them."""
EXPIRY_SLEEP_MIN_S: Final = 0.001
"""The resolution of the event loop's timers."""
WRITE_BATCH_ITEMS: Final = 100
WRITE_BATCH_BYTES: Final = 1024**2
"""Maximum size of a BATCH entry. Other writes queue behind it: on two cores, 1,000 items took 0.2
to 0.7 s and 100 take about 30 ms."""
WRITE_SLICE_ITEMS: Final = 250
"""Instances updated and encoded per event loop iteration. Each takes about 40 µs."""
CLOCK_STEP_S: Final = 10.0
"""While there are instances, the leader advances log time at least this often."""
CLOCK_RETRY_S: Final = 0.5
"""Delay before a leader whose own clock is wrong compares the members' clocks again."""

HEARTBEAT_MARGIN_S: Final = 0.003
"""Margin added to the TTL for the time that a received heartbeat takes to be processed. A heartbeat
counts when it reaches the leader, before it is confirmed."""
TAKEOVER_MARGIN_S: Final = 0.5
"""The least time that a new leader gives an instance, for a heartbeat that was waiting on the
previous leader to arrive."""
HISTORY_SLICE_RECORDS: Final = 1_000
"""Journal records scanned per event loop iteration."""
HISTORY_RETRY_S: Final = 0.05
"""Delay before retrying a background read of the journal."""

BATCH_WAIT_S: Final = 0.02
"""Maximum time that a change waits for in-flight entries in order to be batched."""
WRITE_QUEUE_MAX: Final = 10_000
"""Maximum number of requests that wait for one key."""
CONCURRENT_ATTEMPTS: Final = 2
"""The number of attempts that a concurrent write makes before it holds its keys."""
CONFLICT_BACKOFF_S: Final = 0.002
"""The amount by which the backoff grows with each conflict of a request."""
CONFLICT_BACKOFF_MAX_S: Final = 0.1
PRIORITY_ATTEMPTS: Final = 3
"""The number of attempts for which a request that keeps conflicting gets priority."""
PRIORITY_MAX_S: Final = 1.0
"""Maximum time for which another member's priority delays a request."""
HEARTBEAT_CHUNK: Final = 5_000
"""Leases renewed per leadership confirmation."""

READING_SLICE_INSTANCES: Final = 250
"""Instances parsed or added to a response per event loop iteration."""
EXPLAIN_EVENTS: Final = 10
"""Number of recent events in an explanation."""
EXPLAIN_LEASE_S: Final = 1.0
"""How long an explanation waits for the leader to report a lease's remaining time."""

RECENT_DELTAS: Final = 10_000
"""Number of recent changes retained for watchers that resume."""
RESUME_WAIT_S: Final = 3.0
"""How long a member that is behind a resuming watcher waits to catch up."""
REVISION_POLL_S: Final = 0.05
"""Polling interval during that wait."""
SUBSCRIBER_EVENTS_MAX: Final = 2_000
"""Maximum backlog of events per subscriber. A slower subscriber gets a new snapshot."""
SUBSCRIBER_ID_CHARS_MAX: Final = 128
WAKE_SLICE_SUBSCRIBERS: Final = 200
"""Subscribers woken per event loop iteration. Each then writes to its stream."""
WATCH_PROGRESS_S: Final = 10.0
"""Interval of progress notifications on an idle stream."""
WATCH_TICK_S: Final = 0.5
"""Interval for checking idle streams and the presence of a leader."""
ACK_WAIT_MAX_S: Final = 60.0
"""Maximum time that a change waits for subscribers' acknowledgments."""
ACK_SLICE_S: Final = 0.5
"""How much longer the coordinating member waits than the members that it queries."""
ACK_WAITS_MAX: Final = 256
"""Maximum number of changes awaiting acknowledgment on a member. Further requests are rejected."""

RECONNECT_S: Final = 7.0
"""Time for all watching clients to reconnect after their member restarts. Proxies retry at least
every 5 s and have a 2 s connect timeout."""

CHECKER_TTL_S: Final = 4
"""Other members take over a failed member's agentless checks after this long. This plus a third of
an instance's TTL should be less than that TTL, or the instance is briefly DOWN."""
CHECKER_LEAVE_S: Final = 1.0
"""Timeout for deleting the checker keys at shutdown."""
BEATS_PER_TTL: Final = 3
CHECKING_JITTER: Final = 0.1
CHECKING_TICK_S: Final = 0.2
"""Interval at which a member updates its assignments and sends due heartbeats."""
CHECKING_RENEWALS: Final = 5_000
"""Maximum number of leases per renewal request."""
CHECK_WRITE_CONCURRENCY: Final = 32
"""Maximum number of instances whose results are written concurrently."""
CHECKING_RETRY_S: Final = 0.5
FIRST_CHECK_S: Final = 0.5
"""A new instance gets its first check within this time."""

LOST_SERVICE_S: Final = 3600.0
"""How long a service whose last instance failed counts in `kvstore_services_lost`."""
LOST_SERVICES_MAX: Final = 1_000
"""The maximum value of `kvstore_services_lost`."""
SCRAPE_PARSES_MAX: Final = 1_000
"""Instances that one scrape may parse, which blocks the event loop for up to 30 ms."""
