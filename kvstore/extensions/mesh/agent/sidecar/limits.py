"""Sidecar-specific limits."""

from __future__ import annotations

from typing import Final

CALLS_MAX: Final = 128
"""Maximum number of upstreams with a dedicated address. This many fit in one transaction."""
PORT_STEP: Final = 10_000
"""Offset of a sidecar's port from a port that the application may use."""
