"""A memory budget and a read timeout for partly received requests, shared by all front ends.

An incomplete request must be buffered until the rest is received, so any client could exhaust a
member's memory by never finishing its requests. All such buffers are charged to this budget,
whether they belong to HTTP, WebSocket, gRPC or DNS. The memory needed to parse a large payload is
charged too.
"""

from __future__ import annotations

from typing import Final

from kvstore.errors import TOO_MANY_REQUESTS

BYTES_MAX: Final = 256 * 1024 * 1024
"""The total size of partly received requests across all front ends."""
SHARE_BYTES: Final = 1024 * 1024
"""The per-client limit while the total is between `BYTES_MAX` and twice that."""
SMALL_BYTES: Final = 64 * 1024
"""The per-client limit above twice `BYTES_MAX`. Also the amount read before authentication."""
READ_TIMEOUT_S: Final = 30.0
"""The base timeout for receiving a request."""
BYTES_PER_S: Final = 32 * 1024
"""The timeout grows by one second per this many bytes received, to allow for slow links."""


def read_timeout_s(size: int) -> float:
    """Returns the read timeout for a request of which `size` bytes have been received."""
    return READ_TIMEOUT_S + size / BYTES_PER_S


class RequestBufferBudget:
    """The bytes buffered by all front ends of this process."""

    __slots__ = ("bytes",)

    def __init__(self) -> None:
        self.bytes = 0

    def rejects(self, own_bytes: int) -> bool:
        """Returns whether a client that has buffered `own_bytes` must be rejected."""
        if self.bytes <= BYTES_MAX:
            return False
        return own_bytes > (SHARE_BYTES if self.bytes <= 2 * BYTES_MAX else SMALL_BYTES)


REQUEST_BUDGET: Final = RequestBufferBudget()


class BufferReservation:
    """One request's reservation in the budget."""

    __slots__ = ("bytes",)

    def __init__(self) -> None:
        self.bytes = 0

    def resize(self, size: int) -> None:
        """Sets the size of the reservation. Raises TOO_MANY_REQUESTS if it exceeds the budget."""
        REQUEST_BUDGET.bytes += size - self.bytes
        self.bytes = size
        if REQUEST_BUDGET.rejects(size):
            raise TOO_MANY_REQUESTS

    def release(self) -> None:
        """Releases the reservation. Idempotent."""
        REQUEST_BUDGET.bytes -= self.bytes
        self.bytes = 0
