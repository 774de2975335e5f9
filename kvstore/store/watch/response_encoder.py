"""Builds a watcher's response from encoded events that it shares with other watchers."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvstore.store.watch import encoding
from kvstore.store.watch.encoding import EncodedResponse
from kvstore.store.watch.watcher import Watcher


class ResponseEncoder:
    """Encodes responses with the member's header and size limit."""

    __slots__ = ("_header", "_split_bytes")

    def __init__(self, header: Callable[[int], bytes], max_response_bytes: int) -> None:
        self._header = header
        self._split_bytes = max_response_bytes

    def response(self, revision: int, watcher: Watcher, events: Sequence[bytes]) -> EncodedResponse:
        """Returns the response with these events, fragmented if the watcher allows it."""
        return self.with_header(self._header(revision), watcher, events)

    def with_header(
        self, header: bytes, watcher: Watcher, events: Sequence[bytes]
    ) -> EncodedResponse:
        """Like `response`, for a caller that uses one header for many watchers."""
        split_bytes = self._split_bytes if watcher.fragment else None
        return encoding.event_responses(header, watcher.id_field, events, split_bytes)
