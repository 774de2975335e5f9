"""Limits and defaults of instances. Those of health checks are in `checks/limits`."""

from __future__ import annotations

from typing import Final

__all__ = (
    "ADDRESS_CHARS_MAX",
    "CHECKS_MAX",
    "CHECK_OUTPUT_BYTES_MAX",
    "DEFAULT_GRACE_S",
    "DEFAULT_TTL_S",
    "DURATION_MAX_S",
    "INSTANCE_ID_CHARS_MAX",
    "LABEL_CHARS_MAX",
    "METADATA_BYTES_MAX",
    "MINUTE_CACHE_SIZE",
    "NESTING_LEVELS_MAX",
    "PORTS_MAX",
    "HEARTBEAT_STATE_BYTES",
    "REASON_CHARS_MAX",
    "SERVICE_NAME_CACHE_SIZE",
    "TAGS_MAX",
    "TAG_CHARS_MAX",
    "TEXT_CHARS_MAX",
    "VALUE_BYTES_MAX",
    "WEIGHT_MAX",
)

LABEL_CHARS_MAX: Final = 63
"""Maximum length of a namespace, service or port name, each of which is a DNS label."""
INSTANCE_ID_CHARS_MAX: Final = 128
ADDRESS_CHARS_MAX: Final = 253
"""Maximum length of a host name."""
TEXT_CHARS_MAX: Final = 128
"""Maximum length of a zone, region or version."""
TAG_CHARS_MAX: Final = 128
CHECKS_MAX: Final = 16
"""Maximum number of checks per instance."""
TAGS_MAX: Final = 64
PORTS_MAX: Final = 32
METADATA_BYTES_MAX: Final = 16 * 1024
"""Maximum total size of metadata keys and values in UTF-8."""
REASON_CHARS_MAX: Final = 512
CHECK_OUTPUT_BYTES_MAX: Final = 4 * 1024
VALUE_BYTES_MAX: Final = 64 * 1024
"""Maximum size of a stored instance."""
NESTING_LEVELS_MAX: Final = 900
"""Maximum depth of a stored instance's lists and objects, including the outermost object.

On Python 3.11, which members of 1.1.0 may use, each level counts toward the recursion limit of
1,000. The remainder is for the caller's stack."""
HEARTBEAT_STATE_BYTES: Final = 1024
"""Additional space allowed when the cluster records a missed heartbeat or a check's new status."""
WEIGHT_MAX: Final = 65_535
"""The maximum weight of an SRV record."""
DURATION_MAX_S: Final = 86_400 * 30
"""Maximum TTL, grace period and drain time."""
SERVICE_NAME_CACHE_SIZE: Final = 4_096
MINUTE_CACHE_SIZE: Final = 256
"""Cache sizes for service names and for formatted minutes."""
DEFAULT_TTL_S: Final = 10
DEFAULT_GRACE_S: Final = 30
