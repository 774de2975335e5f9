"""Limits and timeouts of the DNS server."""

from __future__ import annotations

from typing import Final

NAME_BYTES_MAX: Final = 255
"""Maximum length of a name in wire format."""
ZONE_BYTES_MAX: Final = 80
"""Maximum length of a zone name in wire format. Leaves space for the longest service and IPv6
labels."""
ALIAS_DEPTH_MAX: Final = 3
"""Maximum number of host names followed in a chain, as in Consul."""
ALIAS_LOOKUPS_MAX: Final = 32
"""Maximum number of lookups of host names for one answer. An SRV target takes two."""
ALIAS_RECORDS_MAX: Final = 256
"""Number of additional records after which no further SRV target is looked up."""
QUERY_BYTES_MAX: Final = 4096
"""Maximum number of bytes read from a datagram. Real queries are much shorter."""

UDP_BYTES_PLAIN: Final = 512
"""Maximum UDP response size for clients without EDNS."""
UDP_BYTES_MAX: Final = 4096
"""Maximum UDP response size for clients that advertise it (RFC 6891). Such responses may be
fragmented. Clients that cannot handle fragments advertise less; 1232 bytes avoids fragmentation."""
TCP_BYTES_MAX: Final = 65_535
UDP_BATCH_MAX: Final = 12
"""Maximum number of queries that are read before their responses are sent."""

ANSWER_INSTANCES_MAX: Final = 1_000
"""Maximum number of instances per answer. A larger service is divided into pages, and each query
gets a random one. More SRV records would barely fit in 64 KiB."""
RANDOM_BITS: Final = 30
"""Size of the random numbers that select a page or a first record. Python divides larger integers
more slowly."""
NEGATIVE_TTL_S_MAX: Final = 5
"""Upper limit on the negative caching TTL, which is otherwise the zone's TTL."""

CACHE_NAMES_MAX: Final = 20_000
CACHE_BYTES_MAX: Final = 16 * 1024**2
"""Limits of the positive cache and of the negative cache, each."""
QUERY_FORMS_MAX: Final = 1_000
"""Maximum number of remembered combinations of flags, type and EDNS fields. Each takes about 300
bytes."""

BUDGET_SHARE: Final = 0.19
"""Share of the event loop's time that DNS may use while other work is waiting."""
BUDGET_BURST_S: Final = 0.01
"""Burst allowance. Together with the share, it amounts to a fifth of any second."""
TIME_SLICE_S: Final = 0.002
"""Maximum time that DNS runs on its share before yielding to the event loop."""
SPARE_SLICE_S: Final = 0.000_25
"""Maximum time that DNS runs beyond its share before checking for other work."""
IDLE_ITERATION_S: Final = 0.000_05
"""An event loop iteration that takes less than this, apart from DNS, had no other work."""
QUOTA_SHARE: Final = 0.5
"""Share of a cgroup CPU quota up to which DNS uses spare time. The kernel stops the whole process
when the quota is exhausted."""

UNPARSED_MAX: Final = 100
"""If a service has more unparsed instances than this, they are parsed in the background first. Each
takes about 40 µs."""
WAITING_MAX: Final = 1_000
"""Maximum number of queries waiting for a service to be parsed."""

TCP_CONNECTIONS_MAX: Final = 512
TCP_IDLE_S: Final = 10.0
"""A connection is closed after this long without a query."""
