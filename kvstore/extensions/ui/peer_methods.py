"""Names of the peer RPCs that the web UI uses."""

from __future__ import annotations

from typing import Final

STATS_METHOD: Final = "page_figures"
"""The peer RPC that returns a member's statistics."""
