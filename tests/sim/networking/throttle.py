"""A bandwidth-limited link that transmits bytes sequentially.

Members apply flow control to large messages (`kvstore.store.peers.window`). A small message
therefore waits for at most one window of large data, plus all earlier small messages.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from kvstore.store.peers.limits import TARGET_DELAY_S

if TYPE_CHECKING:
    from tests.sim.world import World

__all__ = ("WINDOW_NS", "Throttle")

_SECOND: Final = 1_000_000_000
WINDOW_NS: Final = int(TARGET_DELAY_S * _SECOND)


class Throttle:
    """One direction of a throttled link."""

    def __init__(self, world: World, bytes_per_s: int) -> None:
        self._world = world
        self._bytes_per_s = bytes_per_s
        self.window_bytes = int(bytes_per_s * TARGET_DELAY_S)
        """The maximum number of bytes of large messages in flight."""
        self._small_ns = 0
        self._large_ns = 0
        """The times at which the queued small and large messages finish transmitting."""

    @property
    def queue_ns(self) -> int:
        """The queuing delay for a large message."""
        return max(0, self._large_ns - self._world.now_ns)

    @property
    def small_wait_ns(self) -> int:
        """The queuing delay for a small message."""
        return max(0, self._small_ns - self._world.now_ns) + min(self.queue_ns, WINDOW_NS)

    def clear(self) -> None:
        """Drops everything in flight."""
        self._small_ns = self._large_ns = self._world.now_ns

    def passed_ns(self, size_bytes: int, *, small: bool = False) -> int:
        """Queues `size_bytes` and returns the time at which their transmission completes."""
        now_ns, takes_ns = self._world.now_ns, size_bytes * _SECOND // self._bytes_per_s
        if self.queue_ns:
            self._world.fire("message waits for bandwidth")
        if not small:
            self._large_ns = max(self._large_ns, self._small_ns, now_ns) + takes_ns
            return self._large_ns
        wait_ns = min(self.queue_ns, WINDOW_NS)
        self._small_ns = max(self._small_ns, now_ns) + takes_ns
        self._large_ns = max(self._large_ns, now_ns) + takes_ns
        return self._small_ns + wait_ns
