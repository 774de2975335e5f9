"""Limits and timeouts of the web UI and its API."""

from __future__ import annotations

from typing import Final

BODY_BYTES_MAX: Final = 256 * 1024
"""Maximum size of a JSON request body: four times the largest instance that the registry
accepts."""
READY_WAIT_S: Final = 3.0
"""Maximum wait for the catalog to load after startup, or for this member to reach a revision that
an event stream's client has already seen."""
REVISION_POLL_S: Final = 0.02
"""Polling interval while an event stream waits for a revision."""

SERVICES_DEFAULT: Final = 200
SERVICES_MAX: Final = 10_000
"""Default and maximum number of services per response."""
FILTER_WORDS_MAX: Final = 32
"""Maximum words in a filter. Each one is matched against every service."""
INSTANCES_DEFAULT: Final = 1_000
INSTANCES_MAX: Final = 10_000
"""Default and maximum number of instances per response."""
KEYS_DEFAULT: Final = 500
KEYS_MAX: Final = 10_000
"""Default and maximum number of keys and folders per response."""
LISTED_KEY_COPIES: Final = 10
"""The memory for listing a key, as a multiple of its size. It is shown twice, and then joined."""
VERSIONS_MAX: Final = 100
VERSIONS_BYTES_MAX: Final = 1024**2
"""Maximum number and total size of a key's versions per response."""
PARAMS_MAX: Final = 50
"""Maximum query parameters per request."""
HISTORY_DEFAULT: Final = 1_000
HISTORY_MAX: Final = 10_000
"""Default and maximum number of history events per response."""
CACHE_IDLE_S: Final = 60.0
"""How long the service list stays cached after its last use."""
LISTS_MAX: Final = 32
"""Maximum number of per-user service lists that are kept current."""
REMOVED_MAX: Final = 10_000
"""Number of removed services remembered for clients that resume a stream."""

EVENTS_DELAY_S: Final = 0.1
EVENTS_DELAY_MAX_S: Final = 1.0
EVENTS_DELAY_FACTOR: Final = 24
"""The delay between service broadcasts is this multiple of the CPU time of the last one, within the
two limits above. This keeps broadcasting to about 4% of the event loop's time."""
CLUSTER_S: Final = 1.0
"""Interval for checking the cluster status for changes."""
KEEPALIVE_S: Final = 15.0
"""Keepalive interval of an idle event stream."""
WRITE_TIMEOUT_S: Final = 60.0
"""Write timeout of an event stream."""
LISTENERS_MAX: Final = 2_000
"""Maximum open event streams per member."""
LISTENER_EVENTS_MAX: Final = 256
"""Maximum queued events per listener. A slower listener is disconnected and must reconnect."""

SAMPLE_S: Final = 2.0
SAMPLES: Final = 150
"""Sampling interval of member statistics, and the number of samples retained."""
STATS_IDLE_S: Final = 600.0
"""How long sampling continues after the statistics were last requested."""
STATS_TIMEOUT_S: Final = 1.0
"""Timeout for fetching another member's statistics."""
LISTENER_KEYS_MAX: Final = 64
"""Maximum queued key events per listener. A slower listener catches up from the store's history."""
KEY_EVENT_CACHE_SIZE: Final = 64
"""Size of the cache of encoded key events, which listeners on the same keys share."""
EVENT_VALUE_BYTES_MAX: Final = 64 * 1024
"""Larger values are omitted from events, and clients must read the key instead."""
SUMMARY_CACHE_SIZE: Final = 4_096
"""Size of the cache of parsed instance summaries. Most instances of a service share one entry."""
