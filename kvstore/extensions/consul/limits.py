"""Limits and timeouts of the Consul API, and of requests to other datacenters."""

from __future__ import annotations

from typing import Final

WAIT_DEFAULT_S: Final = 300.0
WAIT_MAX_S: Final = 600.0
"""Default and maximum wait time of a blocking query."""
WAIT_JITTER_DIVISOR: Final = 16
"""Up to 1/16 of the wait time is added as jitter, so that queries do not time out together."""
FOREIGN_INDEX_WAIT_S: Final = 2.0
"""Wait time of a query with another cluster's index. It paces clients that never lower theirs."""
BODY_BYTES_MAX: Final = 8 * 1024 * 1024
"""Maximum size of a request body. Some endpoints have a lower limit."""
FIELD_CHARS_MAX: Final = 64 * 1024
NESTED_FIELD_CHARS: Final = 16
"""Maximum size of a list or object in a body, and what each list or object in it counts for."""
GZIP_BYTES_MIN: Final = 1400
"""Smaller responses fit in one packet and are not compressed."""
ZIPPED_INLINE_BYTES_MAX: Final = 64 * 1024
"""Larger responses are compressed in a thread."""

CHECKED_TTL_S: Final = 30
"""An instance with cluster-run checks becomes critical if no member runs them for this long."""
REMOVAL_AFTER_MIN_S: Final = 60
"""Smaller values of DeregisterCriticalServiceAfter are raised to this."""
FAILED_AGENT_S: Final = 72 * 3600
"""Time after which the node of a failed agent is deregistered, as in Consul."""
SWEEP_S: Final = 5.0
"""Interval between scans for expired checks."""
FOLLOWER_EXPIRY_DELAY_S: Final = 0.5
"""Delay before a member other than the leader marks an expired check as critical."""

SNAPSHOT_BYTES_MAX: Final = 128 * 1024 * 1024
SNAPSHOT_RECORDS_MAX: Final = 500_000
"""Maximum uncompressed size and number of a snapshot's records, which are held in memory."""
SNAPSHOT_ARCHIVE_BYTES_MAX: Final = SNAPSHOT_BYTES_MAX + 1024 * 1024
"""Maximum size of a snapshot with its headers, compressed or not."""
RESTORE_BATCH_RECORDS: Final = 64
RESTORE_BATCH_BYTES: Final = 256 * 1024
"""Size of one write of a restore."""

TOPICS_MAX: Final = 100_000
"""Maximum number of topics with their own index. All others share the index of the most recently
evicted topic."""
WAKEUPS_PER_ITERATION: Final = 20
"""The tasks, such as those that monitor sessions, that a change wakes per event loop iteration."""
INDEXED_PER_ITERATION: Final = 100
"""Changed instances indexed per event loop iteration."""

WATCH_BATCH_MESSAGES: Final = 100
WATCH_BATCH_BYTES: Final = 1024 * 1024
"""Size of one batch read from a watch stream."""

CACHED_ROW_BYTES: Final = 450
"""Estimated memory of a cached row in addition to its JSON."""
PARSED_ROW_FACTOR: Final = 4
"""Estimated memory of a parsed row, as a multiple of its JSON."""
JOINED_INLINE_BYTES_MAX: Final = 1024 * 1024
"""Larger lists are joined in a thread."""
INLINE_RENDER_INSTANCES_MAX: Final = 50
"""Lookups of larger services are built in time slices."""

VALUE_BYTES_MAX: Final = 512 * 1024
"""Maximum size of a KV value."""
TXN_OPERATIONS_MAX: Final = 128
TXN_INLINE_BYTES_MAX: Final = 16 * 1024
"""The operations in a larger body are validated in time slices."""
TXN_INDEXED_KEYS_MAX: Final = 2048
"""A read-only transaction with more results is evaluated in time slices."""
INLINE_READ_KEYS_MAX: Final = 32
"""More keys than this are read in time slices."""
LISTED_KEYS_MAX: Final = 20_000
"""A listing that visits more keys is read in pages instead, without skipping folders."""
INDEX_BYTES_MAX: Final = 128 * 1024 * 1024
"""Memory limit of the key index. With more data, all keys are read from the store."""
INDEX_RETRY_S: Final = 600.0
"""Time after which an index that was too large is loaded again."""
INDEXED_PAIR_BYTES_MAX: Final = 16 * 1024
"""Of a larger key-value pair, the index has only the key."""
INDEX_LISTED_KEYS_MAX: Final = 32_768
"""The most keys that a request takes from the index, which it does without yielding."""
PAGE_BYTES: Final = 64 * 1024
"""Page size for prefix reads."""
RESULT_COPIES: Final = 3
"""The memory for a JSON list, as a multiple of the stored size: its parts, and their join."""
ENTRY_BYTES: Final = 200
LISTED_KEY_BYTES: Final = 64
"""What each key adds to that size, with and without its value."""
SUMMARY_DIVISOR: Final = 16
"""A list of services, nodes or failing checks is about this many times smaller than the catalog."""
SCOPE_IDLE_S: Final = 60.0
"""How long keys stay watched after their last blocking query. Clients poll again immediately or
after 30 seconds."""
SCOPES_IDLE_MAX: Final = 10_000
"""Above this number of scopes, idle scopes are closed immediately."""
SESSION_TTL_MIN_S: Final = 10
SESSION_TTL_MAX_S: Final = 86_400
SESSION_TTLS: Final = 2
"""A session expires after this multiple of its TTL without a renewal. Consul clients rely on it."""
PERMANENT_LEASE_TTL_S: Final = 9_000_000_000
"""The maximum lease TTL, used for sessions without a TTL."""
EVENTS_MAX: Final = 256
EVENT_TTL_S: Final = 3600
"""Maximum number and age of retained events."""
EVENT_BYTES_MAX: Final = 64 * 1024
"""Maximum size of an event payload."""

ACL_RECORDS_MAX: Final = 100_000
"""Maximum number of tokens, roles and policies together. Every member holds them in memory."""
ACL_RULES_BYTES_MAX: Final = 256 * 1024
ACL_TOKEN_TTLS_MS: Final = range(60_000, 86_400_001)
ACL_WRITE_ATTEMPTS: Final = 50
"""Of concurrent writes to one record, one succeeds in each attempt."""
ACL_SWEEP_MS: Final = 60_000
ACL_SWEEP_RECORDS: Final = 100
"""How often a write also looks for expired tokens, and how many it removes."""
ACL_CHECKS_MAX: Final = 10_000
"""Maximum number of permissions in one query."""


# ---- the local agent -----------------------------------------------------------------------------


LOCAL_SERVICES_MAX: Final = 1024
LOCAL_CHECKS_MAX: Final = 4096
HOLD_S: Final = 7.0
"""How long a request waits for a member with a leader, like Consul's `rpc_hold_timeout`."""
RETRY_S: Final = 0.2
MEMBER_PROBE_S: Final = 1.0
"""Interval and timeout of the probes that detect a stalled or partitioned member."""
SYNC_WAIT_S: Final = 2.0
"""How long a local write, the startup and each step of the shutdown wait for the catalog."""
SYNC_INTERVAL_MIN_S: Final = 1.0
SYNC_INTERVAL_MAX_S: Final = 30.0
"""Range of the time between two comparisons with the catalog."""
OUTPUT_SYNC_S: Final = 300.0
"""Delay of a change to a check's output alone, like Consul's `check_update_interval`."""
DECISIONS_MAX: Final = 10_000
"""Authorization decisions that are kept for the time in which no member responds."""
GRANTS_MAX: Final = 2 * LOCAL_SERVICES_MAX
"""Decisions that allow a write and are also saved in the state file."""
DEFERRED_MAX: Final = 4096
"""Changes to services and checks that wait for a member to authorize them."""
RELAYED_INDEXES_MAX: Final = 50_000
"""Indexes that the agent recognizes as this cluster's."""
UNKNOWN_INDEX_WAIT_S: Final = 0.5
"""Wait time of a query with any other index. Short, because its client has just lost its agent."""
DNS_TIMEOUT_S: Final = 4.0
DNS_NEXT_MEMBER_S: Final = 0.3
"""Time without a response after which a DNS query is also sent to the next member."""
DNS_CLIENTS_MAX: Final = 512
"""Limit on concurrent UDP queries, and on TCP connections."""
DNS_IDLE_S: Final = 10.0


# ---- requests to other datacenters ---------------------------------------------------------------


CONNECT_TIMEOUT_S: Final = 1.5
"""Connect timeout, including the TLS handshake."""
RESPONSE_TIMEOUT_S: Final = 30.0
"""Timeout for the response headers, in addition to a blocking query's wait time."""
READ_TIMEOUT_S: Final = 30.0
"""Timeout between two chunks of a response body."""
PROBE_INTERVAL_S: Final = 5.0
"""Interval at which DNS queries trigger a probe of an unreachable datacenter."""

HEAD_BYTES_MAX: Final = 64 * 1024
"""Maximum size of a response's status line and headers."""
BUFFER_BYTES: Final = 256 * 1024
"""Reading pauses when this much of a response body is buffered."""

REQUESTS_MAX: Final = 10_000
"""Maximum number of in-flight requests per datacenter. Each uses its own connection."""
IDLE_CONNECTIONS_MAX: Final = 8
"""Maximum number of idle connections per server."""
IDLE_S: Final = 20.0
"""How long an idle connection may be reused. Servers close theirs after a minute or more."""

MEASURE_INTERVAL_S: Final = 60.0
"""Minimum interval between round-trip time measurements, which run on demand."""
MEASURE_TIMEOUT_S: Final = 1.0
"""Timeout of a measurement. The first request waits for it."""

# ---- DNS lookups in other datacenters ------------------------------------------------------------

REMOTE_FIRST_WAIT_S: Final = 3.0
"""How long a query waits for the first response from a remote datacenter. Resolvers retry after 5
s."""
REMOTE_TIMEOUT_S: Final = 10.0
"""Timeout of a request to a remote datacenter. A late response still serves subsequent queries."""
REMOTE_WAITING_MAX: Final = 1_000
"""Maximum number of queries waiting for remote datacenters. Further ones get SERVFAIL
immediately."""
REMOTE_BLOCKING_WAIT_S: Final = 60
"""Wait time of each blocking query."""
REMOTE_POLL_DELAY_S: Final = 0.25
"""Delay between blocking queries, which limits the cost of a service that changes constantly."""
REMOTE_IDLE_S: Final = 120.0
"""A remote service is evicted after this long without a query."""
REMOTE_RETRY_S: Final = 2.0
"""Delay before retrying an unreachable datacenter."""
REMOTE_MAX_STALE_S: Final = 300.0
"""How long stale data is served while a datacenter is unreachable."""
REMOTE_STALE_TTL_S: Final = 1
"""TTL of answers built from stale data."""
REMOTE_UNWATCHED_S: Final = 5.0
"""Cache lifetime of a remote service without instances, which is not watched. Also the polling
interval of remote prepared queries."""
REMOTE_UNWATCHED_MAX: Final = 1_000
"""Maximum number of cached remote services that are not watched."""
REMOTE_WATCHED_MAX: Final = 100
"""Maximum number of watched services per datacenter, each with its own connection. Consul servers
accept 200 connections per client address."""
REMOTE_WATCHED_INSTANCES_MAX: Final = 20_000
"""Maximum total number of instances in watched services. Each takes about 1 KB."""
REMOTE_INSTANCES_MAX: Final = 10_000
"""Maximum number of cached instances per service. Real responses reach `REMOTE_BYTES_MAX` first."""
REMOTE_BYTES_MAX: Final = 4 * 1024**2
"""Maximum size of the JSON response for one service."""
REMOTE_LOOKUP_COST_S: Final = 0.000_5
"""Time charged to the DNS budget for each new remote lookup, so that a client that keeps querying
new names cannot exceed the budget."""
