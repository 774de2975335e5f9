"""Limits of the agent for Kubernetes. Times are in seconds."""

from __future__ import annotations

from typing import Final

__all__ = (
    "ANSWER_S",
    "AT_ONCE",
    "ENDPOINTS",
    "PAGE",
    "PAUSE_MAX_S",
    "PAUSE_MIN_S",
    "RETRY_S",
    "TEXT_CHARS",
    "WATCH_S",
)

PAGE: Final = 500
"""Objects in one answer."""
ANSWER_S: Final = 30.0
"""How long the API server may take for an answer."""
WATCH_S: Final = 300
"""After so long a watch ends and is begun again, since a dead connection shows in no other way."""
PAUSE_MIN_S: Final = 0.5
PAUSE_MAX_S: Final = 30.0
"""The pause before another attempt doubles from one to the other."""
RETRY_S: Final = 1.0
"""The pause after the registry has failed."""
TEXT_CHARS: Final = 200
"""How much of an answer stands in an error."""
ENDPOINTS: Final = 1_000
"""Addresses in one EndpointSlice, which the API server does not allow to exceed."""
AT_ONCE: Final = 8
"""Changes of Kubernetes' objects that may be under way."""
