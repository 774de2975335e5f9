"""The time that a client has to send a request, which holds memory until it is complete."""

from __future__ import annotations

from typing import Final

READ_TIMEOUT_S: Final = 30.0
"""The base timeout for receiving a request."""
BYTES_PER_S: Final = 32 * 1024
"""The timeout grows by one second per this many bytes received, to allow for slow links."""


def read_timeout_s(size: int) -> float:
    """Returns the read timeout for a request of which `size` bytes have been received."""
    return READ_TIMEOUT_S + size / BYTES_PER_S
