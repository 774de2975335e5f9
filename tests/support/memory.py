"""Small limits for the process's account of memory."""

from __future__ import annotations

import pytest

from kvstore.base.memory import Share


def limit_share(
    monkeypatch: pytest.MonkeyPatch, share: Share, limit_bytes: int, exempt_bytes: int = 0
) -> None:
    """Gives a share one limit for holders of any size above `exempt_bytes`, until the test ends."""
    monkeypatch.setattr(share, "limit_bytes", limit_bytes)
    monkeypatch.setattr(share, "large_limit_bytes", limit_bytes)
    monkeypatch.setattr(share, "_exempt_bytes", exempt_bytes)
