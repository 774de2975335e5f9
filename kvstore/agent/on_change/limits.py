"""Defaults and limits of `service on-change`. Times are in seconds."""

from __future__ import annotations

from typing import Final

DEBOUNCE_S: Final = 1.0
WAIT_MAX_S: Final = 5.0
"""Maximum debounce delay for a service that keeps changing."""
RETRY_MIN_S: Final = 1.0
RETRY_MAX_S: Final = 60.0
"""Maximum delay of the exponential backoff for retrying a failed command."""
SERVICES_MAX: Final = 100
"""Maximum number of services. Each needs its own watch."""
TEMPLATES_MAX: Final = 100
TEMPLATE_BYTES_MAX: Final = 1024**2
VARIABLE_BYTES_MAX: Final = 128 * 1024 - 1
"""Linux's limit on the size of one `NAME=value` string."""
VARIABLES_BYTES_MAX: Final = 512 * 1024
"""Linux allows about 2 MiB in total, including the inherited environment and the arguments."""
