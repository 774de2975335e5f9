"""Limits of an import. Times are in seconds."""

from __future__ import annotations

from typing import Final

__all__ = (
    "ANSWER_S",
    "ATTEMPTS",
    "AT_ONCE",
    "DELTA_PAUSE_S",
    "MISSING_S",
    "PAUSE_MAX_S",
    "PAUSE_MIN_S",
    "READING_SHARE",
    "ROUND_PAUSE_S",
    "WAIT_S",
)

ANSWER_S: Final = 30.0
"""How long the other registry may take for an answer."""
WAIT_S: Final = 60
"""How long Consul holds a question if there is no news."""
DELTA_PAUSE_S: Final = 10.0
"""Pause between two questions to Eureka about changes. Its answers are up to 30 s old anyway."""
MISSING_S: Final = 90.0
"""If Eureka has forgotten an instance, but has not removed it, its copy is kept for this long.
After a restart Eureka's list is empty, and fills as clients come back."""
PAUSE_MIN_S: Final = 1.0
PAUSE_MAX_S: Final = 30.0
"""The longest pause if the other registry does not answer. The pause doubles from one
attempt to the next."""
ROUND_PAUSE_S: Final = 0.2
"""The shortest pause between two readings of everything."""
READING_SHARE: Final = 5
"""Reading everything may take no more than a fifth of the time."""
AT_ONCE: Final = 8
"""How many questions to the other registry may be under way, and how many changes here."""
ATTEMPTS: Final = 3
"""How many attempts to make a change while others change the same."""
