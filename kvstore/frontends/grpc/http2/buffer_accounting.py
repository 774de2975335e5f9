"""Accounts for the bytes buffered for clients and identifies connections that exceed their
limits."""

from __future__ import annotations

from kvstore.base.network.request_budget import REQUEST_BUDGET
from kvstore.frontends.grpc.http2 import limits


class BufferUsage:
    """Server-wide total of queued response bytes. Each connection also tracks its own share.

    Buffered requests are charged to a budget shared with all other front ends. While a total is
    below its limit, only the per-connection limit applies. Above it, connections that already hold
    more than a small share are throttled, so clients that keep up are still served.
    """

    __slots__ = ("queued_bytes",)

    def __init__(self) -> None:
        self.queued_bytes = 0
        """Response bytes blocked by flow control or by the socket."""

    def exceeds_response_limit(self, own_bytes: int) -> bool:
        """Returns whether a connection with `own_bytes` of queued responses must not generate
        more."""
        return own_bytes > limits.QUEUED_BYTES or (
            own_bytes > limits.SHARE_BYTES and self.queued_bytes > limits.SERVER_QUEUED_BYTES
        )

    def exceeds_request_limit(self, own_bytes: int) -> bool:
        """Returns whether a connection with `own_bytes` of buffered requests must not send more."""
        return own_bytes > limits.BUFFERED_REQUEST_BYTES or REQUEST_BUDGET.rejects(own_bytes)
