"""Limits and defaults of health checks."""

from __future__ import annotations

from typing import Final

DEFAULT_INTERVAL_S: Final = 10.0
INTERVAL_MIN_S: Final = 1.0
"""Applies to cluster-run checks. An agent's own checks may use shorter intervals."""
INTERVAL_MAX_S: Final = 86_400.0
LEGACY_INTERVAL_MAX_S: Final = 3600.0
"""The longest interval that members of older versions accept."""
DEFAULT_TIMEOUT_S: Final = 2.0
TIMEOUT_MIN_S: Final = 0.01
TIMEOUT_MAX_S: Final = 3600.0
"""A timeout may exceed the interval. The next probe then waits for the current one."""
DEFAULT_HEALTHY_AFTER: Final = 1
DEFAULT_UNHEALTHY_AFTER: Final = 3
THRESHOLD_MAX: Final = 100
JITTER: Final = 0.1
"""Maximum random deviation from the interval, as a fraction, so that checks do not run in
lockstep."""
DELAY_MIN_S: Final = 0.01
"""Minimum delay between the end of a slow probe and the next probe."""
STARTING_INTERVAL_S: Final = 0.25
"""Maximum interval while an instance is starting, so that it receives traffic sooner."""

OUTPUT_BYTES_MAX: Final = 4 * 1024
"""Maximum amount of probe output to retain."""
SUMMARY_CHARS_MAX: Final = 200
"""Maximum length of a result's summary, which becomes part of a status change's reason."""
NAME_CHARS_MAX: Final = 63
TEXT_CHARS_MAX: Final = 2048
"""Maximum length of a URL, target, path, service name or command argument."""
ARGUMENTS_MAX: Final = 256
HEADERS_MAX: Final = 32
HEADERS_BYTES_MAX: Final = 4 * 1024
BODY_BYTES_MAX: Final = 16 * 1024

REDIRECTS_MAX: Final = 10
"""Maximum number of redirects per probe, if redirects are enabled."""
CONCURRENCY: Final = 64
"""Maximum number of concurrent probes."""
LOOKUPS_MAX: Final = 1_000
"""Maximum number of host names whose lookups are in flight. A lookup can outlast its probe."""
REAP_S: Final = 5.0
"""How long to wait for a killed command to exit. Exceeded only if the kernel is stuck."""
PIPE_GRACE_S: Final = 0.2
"""How long to wait for further output from a command's background processes."""
