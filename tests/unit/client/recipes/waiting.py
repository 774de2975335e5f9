"""A helper that makes a client detect a lost lease immediately."""

from __future__ import annotations

from typing import Any

import pytest

from kvstore.client import LeaseNotFoundError

__all__ = ("notice_loss",)


def notice_loss(held: Any) -> None:
    """Refreshes the revoked lease of `held`, instead of waiting for the next renewal."""
    with pytest.raises(LeaseNotFoundError):
        held.lease.refresh()
