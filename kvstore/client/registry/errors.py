"""Errors raised before a request is sent to an instance."""

from __future__ import annotations

from kvstore.client.errors import UnavailableError

__all__ = ("BulkheadFullError", "CircuitOpenError", "NoInstanceError", "RateLimitedError")


class NoInstanceError(UnavailableError):
    """No instance is available: none is healthy, or the resolver is not ready yet."""


class CircuitOpenError(UnavailableError):
    """A circuit breaker rejected the call. It allows a probe in `retry_after_s` seconds."""

    def __init__(self, message: str, retry_after_s: float) -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s


class BulkheadFullError(UnavailableError):
    """A bulkhead rejected the call because its concurrency limit was reached."""


class RateLimitedError(UnavailableError):
    """A rate limiter rejected the call. It would be allowed in `retry_after_s` seconds."""

    def __init__(self, message: str, retry_after_s: float) -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s
