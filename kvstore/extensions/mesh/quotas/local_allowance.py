"""The quota that a member may spend for one client without contacting the leader."""

from __future__ import annotations

from typing import Final

from kvstore.extensions.mesh.quotas.ledger import Grant, Starts

RETRY_INTERVAL_S: Final = 0.25
"""The retry interval for an exhausted quota, since other members may have returned unused
requests."""


class LocalAllowance:
    """A member's local allowance for one client. Times are in seconds on the monotonic clock."""

    __slots__ = (
        "calls",
        "idle",
        "length_ms",
        "most",
        "rejected_until",
        "reset_at",
        "rest",
        "starts",
        "until",
    )

    def __init__(self) -> None:
        self.calls = 0
        self.until = 0.0
        """The expiry time of the allowance."""
        self.rejected_until = 0.0
        """The time before which no new grant is requested."""
        self.most = 0
        """The limit that is closest to exhaustion."""
        self.length_ms = 0
        self.rest = 0
        """The part of that limit that has not been granted."""
        self.reset_at = 0.0
        self.starts: Starts = ()
        self.idle = -1
        """The allowance at the last idle check."""

    def take(self, now: float) -> bool:
        """Consumes one request from the allowance, and returns whether one was available."""
        if self.calls > 0 and now < self.until:
            self.calls -= 1
            return True
        return False

    def fill(self, grant: Grant, waiting: int, requested_at: float) -> int:
        """Stores a grant from the leader, and returns how many of the waiting requests are
        admitted.

        The lifetime is measured from when the grant was requested, so it never outlasts its window.
        """
        passing = min(grant.calls, waiting)
        self.calls = grant.calls - passing
        self.until = requested_at + grant.left_ms / 1000
        self.most, self.length_ms, self.rest = grant.most, grant.length_ms, grant.rest
        self.reset_at = requested_at + grant.reset_ms / 1000
        self.starts = grant.starts
        self.idle = -1
        if not grant.calls:
            self.rejected_until = min(self.reset_at, requested_at + RETRY_INTERVAL_S)
        return passing

    def unused(self, now: float) -> int:
        """Clears the allowance if it expired or was idle since the last check, and returns the
        amount cleared."""
        if not self.calls or (now < self.until and self.calls != self.idle):
            self.idle = self.calls
            return 0
        calls, self.calls = self.calls, 0
        return calls
