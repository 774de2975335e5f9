"""Limits and timeouts of the Eureka API."""

from __future__ import annotations

from typing import Final

BODY_BYTES_MAX: Final = 256 * 1024
"""Maximum size of a request body: four times the largest instance that the registry accepts."""
XML_DEPTH_MAX: Final = 8
XML_ELEMENTS_MAX: Final = 4_096

WINDOW_S: Final = 180.0
"""How long a change stays in the delta. Clients poll every 30 s."""
CHANGES_MAX: Final = 10_000
"""Maximum number of changes in a delta. Beyond that, the delta contains the full list."""
THROTTLE_FACTOR: Final = 19
THROTTLE_MAX_S: Final = 1.0
"""Building lists is limited to a twentieth of the time, so the delay is 19 times the work. A
rebuild waits at most one second, and not at all after a second without work."""
CACHED_LISTS_MAX: Final = 4
"""Maximum number of lists that are kept although they are too large for the shared cache."""

INLINE_BYTES_MAX: Final = 32 * 1024
"""Larger responses are compressed in a thread."""
CHUNK_BYTES: Final = 256 * 1024
"""Larger lists are not copied for the HTTP fast path."""
READY_WAIT_S: Final = 3.0
"""How long a request waits for a starting member to load the registry."""

PAGE_IDS_MAX: Final = 20
"""Maximum number of instance IDs per application and status on the status page."""
