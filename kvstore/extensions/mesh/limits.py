"""Limits for mesh resources."""

from __future__ import annotations

from typing import Final

FILE_BYTES_MAX: Final = 4 * 1024**2
"""Maximum size of a manifest."""
DOCUMENT_BYTES_MAX: Final = 512 * 1024
"""Maximum size of a stored resource."""
DOCUMENT_VALUES_MAX: Final = 50_000
"""Maximum number of values in a resource, after expanding YAML aliases."""
DOCUMENTS_MAX: Final = 2_000
"""Maximum number of resources in one file."""
PROBLEMS_MAX: Final = 100
"""Maximum number of problems reported per file. Further ones mostly share a cause."""

DOCUMENT_NAME_CHARS_MAX: Final = 253
HOST_CHARS_MAX: Final = 255
HOST_CACHE_SIZE: Final = 65_536
"""Number of parsed host names to cache, at about 300 bytes each."""
NUMBER_MAX: Final = 2**31 - 1
"""Istio's numbers are signed 32-bit integers."""
REGEX_CHARS_MAX: Final = 1_024
REGEX_STEPS_MAX: Final = 32_768
"""Istio's limit for `re2.max_program_size.error_level`. Envoy's default is 100, so the bootstrap
must raise it."""
BODY_BYTES_WARN: Final = 100 * 1024
BODY_BYTES_MAX: Final = 1024**2
"""Maximum size of a direct response body."""
ENTRY_HOSTS_MAX: Final = 256
ENDPOINTS_MAX: Final = 4_096
"""Maximum numbers of hosts and endpoints in a ServiceEntry."""
RULES_MAX: Final = 512
"""Maximum number of rules in an AuthorizationPolicy."""
MAINTENANCE_MESSAGE_CHARS_MAX: Final = 1_000
"""Maximum length of a maintenance message."""
SERVICE_ACCOUNTS_MAX: Final = 16
TABLE_SIZE_END: Final = 5_000_011
"""Envoy's largest Maglev table."""
RATE_LIMIT_ADDRESSES_MAX: Final = 10_000
"""Number of client addresses that a gateway tracks per rate limit. Beyond that, the least recently
seen is evicted."""

STATS_INTERVAL_S: Final = 2.0
"""Interval of traffic reports while a client is watching, and of Envoy's histogram flushes."""
STREAM_REPORT_INTERVAL_S: Final = 10.0
"""Interval at which open connections and streams are reported, so that denied ones can be
closed."""
REPORT_HOST_CHARS_MAX: Final = 512
REPORT_PATH_CHARS_MAX: Final = 4_096
"""Lengths to which the host and path are truncated in these reports, to bound the lines that the
agent reads."""
PATH_PREFIXES_CHARS_MAX: Final = 2_000
"""Limit on the path prefixes in the regular expression for ambiguous paths, so that Envoy accepts
it. Beyond that, all unnormalized paths are ambiguous."""
REGEX_CACHE_SIZE: Final = 4_096
"""Number of regular expression results to cache."""
