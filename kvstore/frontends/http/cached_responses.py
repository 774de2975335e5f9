"""One listener's section of the response cache, which holds encoded HTTP/1.1 responses.

It has no routes, rendering or authorization rules of its own. For every request, it asks the
response's `Dependencies` whether that is current, and the authenticator whether the credential
still has the same permissions. Host and origin checks depend only on the `CacheKey`, and on whether
authentication is enabled, which the authenticator's check covers.
"""

from __future__ import annotations

import asyncio
from contextvars import Context
from typing import Final

from kvstore.frontends.grpc.user_limits import UserLimits
from kvstore.frontends.http.request import CacheKey
from kvstore.frontends.http.response import Check, Dependencies
from kvstore.registry.response_cache import CacheSection, ResponseCache

SECTION_BYTES_MAX: Final = 64 * 1024 * 1024
"""The part of the cache that one listener's responses may take. They refer to bodies that other
sections hold too, and so must not evict those."""
RESPONSE_BYTES_MAX: Final = 8 * 1024 * 1024
"""Maximum size of one cached response."""
CHECKS_BYTES: Final = 1536
"""Approximate size of a response's checks, without parts of the request."""
PARSED_TARGET_FACTOR: Final = 40
"""Maximum memory per byte of a parsed request target. `?aa&ab&…` comes close to it."""
ADMITTED_UNSEEN: Final = 256
SEEN_MAX: Final = 32 * 1024
LIFETIME_S: Final = 120.0
"""All responses are dropped at this interval, because only a request reveals that one is stale."""


class EncodedResponse:
    """A response that equivalent requests can get without their handler."""

    __slots__ = ("body", "dependencies", "head", "is_authorized", "limits", "user")

    def __init__(
        self,
        head: bytes,
        body: bytes | bytearray,
        is_authorized: Check,
        dependencies: Dependencies | None,
        user: str | None,
        limits: UserLimits | None,
    ) -> None:
        self.head = head
        self.body = body
        self.is_authorized = is_authorized
        self.dependencies = dependencies
        """None if it is only for the requests that have shared a wait."""
        self.user = user
        """The user for the slow request log, or None if the request is exempt from it."""
        self.limits = limits


class CachedResponses:
    """Decides which of a listener's responses are cached, and validates them."""

    def __init__(self, cache: ResponseCache, port: str) -> None:
        self._cache = cache
        self._section: CacheSection[EncodedResponse] = cache.section(
            f"{port}_port", SECTION_BYTES_MAX
        )
        self._seen: set[int] = set()
        self._expiry: asyncio.TimerHandle | None = None

    def find(self, key: CacheKey) -> EncodedResponse | None:
        """Returns the response for a request if it is current and the client is authorized."""
        cached = self._section.get(key)
        if cached is None:
            return None
        dependencies = cached.dependencies
        if dependencies is not None and dependencies.is_current() and cached.is_authorized():
            return cached
        self._section.drop(key)
        return None

    def admits(self, key: CacheKey) -> bool:
        """Returns whether to cache a request's response. Unless the section is nearly empty, the
        request must have been seen before, so that unique ones cost nothing and evict nothing."""
        if (mark := hash(key)) in self._seen or len(self._section) < ADMITTED_UNSEEN:
            return True
        if len(self._seen) >= SEEN_MAX:
            self._seen.clear()
        self._seen.add(mark)
        return False

    def put(
        self, key: CacheKey, response: EncodedResponse, line_bytes: int, header_bytes: int
    ) -> None:
        """Stores a response. Its checks refer to the request's parameters and token, so the sizes
        of the request's line and headers count too."""
        size = CHECKS_BYTES + PARSED_TARGET_FACTOR * line_bytes + header_bytes
        size += len(response.head) + len(response.body)
        if size > RESPONSE_BYTES_MAX:
            return
        self._section.put(key, response, size, (self._section,))
        if self._expiry is None:
            loop = asyncio.get_running_loop()
            self._expiry = loop.call_later(LIFETIME_S, self.clear, context=Context())

    def clear(self) -> None:
        """Drops all responses."""
        self._cache.invalidate(self._section)
        if self._expiry is not None:
            self._expiry.cancel()
            self._expiry = None
