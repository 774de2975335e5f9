"""The monotonic and wall clocks of a simulated host.

The monotonic clock runs at 90 to 110% of true time, stops while the host is suspended, and never
goes backward. The wall clock can jump arbitrarily.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from tests.sim.world import SECOND

if TYPE_CHECKING:
    from tests.sim.world import World

__all__ = ("Clock",)

_EPOCH_S: Final = 1_700_000_000


class Clock:
    """The clocks of one host."""

    def __init__(self, world: World, *, rate_percent: int = 100, uptime_s: float = 100.0) -> None:
        self._world = world
        self._rate = rate_percent / 100
        self._base_ns = world.now_ns
        self._base_s = uptime_s
        self._frozen = False
        self.wall_offset_s = 0.0
        """The offset of the wall clock from true time."""

    @property
    def rate(self) -> float:
        """Clock seconds per true second while the clock runs."""
        return self._rate

    def now(self) -> float:
        """Returns the monotonic time in seconds."""
        if self._frozen:
            return self._base_s
        return self._base_s + (self._world.now_ns - self._base_ns) * self._rate / SECOND

    def wall_s(self) -> float:
        """Returns the host's Unix time in seconds."""
        return _EPOCH_S + self._world.now_ns / SECOND + self.wall_offset_s

    def true_ns(self, when: float) -> int:
        """Returns the true time at which the clock will read `when`, at its current rate."""
        left_ns = (when - self._base_s) * SECOND / self._rate
        return self._base_ns + math.ceil(left_ns)

    def set_rate(self, percent: int) -> None:
        """Changes the clock's rate without a jump."""
        self._rebase()
        self._rate = percent / 100

    def freeze(self) -> None:
        """Stops the clock, as when the host is suspended."""
        self._rebase()
        self._frozen = True

    def thaw_if_frozen(self) -> None:
        """Restarts a frozen clock without counting the suspended time."""
        if self._frozen:
            self._base_ns = self._world.now_ns
            self._frozen = False

    def reboot(self) -> None:
        """Resets the monotonic clock, as after a reboot."""
        self._base_ns = self._world.now_ns
        self._base_s = 1.0
        self._frozen = False

    def _rebase(self) -> None:
        self._base_s = self.now()
        self._base_ns = self._world.now_ns
