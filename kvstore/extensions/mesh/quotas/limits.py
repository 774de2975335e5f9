"""Limits for API keys, plans and quotas."""

from __future__ import annotations

from typing import Final

CLIENT_CHARS_MAX: Final = 64
KEYS_MAX: Final = 8
"""Maximum number of valid keys per client."""
KEY_CHARS_MIN: Final = 16
"""Minimum length of an imported key. The store holds its SHA-256 digest, from which a shorter key
could be brute-forced."""
KEY_CHARS_MAX: Final = 1_000
OVERLAP_MAX_MS: Final = 365 * 86_400_000
"""Maximum time that an old key stays valid after rotation."""
CALLS_MAX: Final = 10**12
"""Maximum number of requests in a limit of any window."""
PLAN_SERVICES_MAX: Final = 1_000
STEPS: Final = 100
"""Number of increments in which a quota is persisted. Other members may hold one increment
unused."""
PERSISTED_WINDOW_MIN_MS: Final = 60_000
"""Shortest persisted window, in milliseconds. Shorter windows expire before a new leader takes
over."""
USAGE_DAYS: Final = 90
"""Retention period of usage data."""
