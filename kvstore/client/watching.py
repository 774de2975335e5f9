"""The state machine of a watch: tracks delivered revisions and where to resume. Does no I/O.

- `next_revision` is the first revision not yet delivered. A reopened stream starts there, so no
  event is lost or duplicated. It advances only past complete revisions, after events or a progress
  notification.
- Progress notifications are always requested. Without them, an idle watch would stay at its last
  event, and would fail on reconnecting after a compaction although it had missed nothing.
- Fragments are buffered until the last one arrives. If the stream fails, they are discarded and the
  server sends them again.
- A watch without a start revision takes it from the first `created` response.
- If a server reports an older revision than the watch has seen, either the member is lagging or the
  cluster was restored from a backup. `needs_revision_check` is then true, and the caller must
  execute the request from `revision_request` and pass the result to `check_revision`.
"""

from __future__ import annotations

import logging
from typing import Any

from kvstore import errors as catalogue
from kvstore.client import operations
from kvstore.client.call import Method, Unary
from kvstore.client.errors import (
    KvError,
    NoLeaderError,
    WatchCanceled,
    WatchCompacted,
    from_status,
)
from kvstore.client.keys import NUL
from kvstore.client.limits import WATCH_FRAGMENTS_MAX
from kvstore.client.values import Event, RangeResult, WatchResponse, event, header
from kvstore.errors import Code
from kvstore.pb import rpc_pb2 as pb

__all__ = ("WATCH", "WatchCursor")

WATCH = Method("/etcdserverpb.Watch/Watch", pb.WatchResponse)

_STREAM_WATCH_ID = -1
"""The watch ID in the response to `request_progress`, which applies to the entire stream."""

_LOG = logging.getLogger(__name__)

# Status codes after which a watch can resume on a new stream or another member.
_RESUMABLE = frozenset(
    {Code.OK, Code.UNAVAILABLE, Code.INTERNAL, Code.UNKNOWN, Code.CANCELLED, Code.ABORTED}
)


class WatchCursor:
    """The state of a watch, preserved across reconnections."""

    def __init__(
        self, create: pb.WatchCreateRequest, *, require_leader: bool = False, seen: int = 0
    ) -> None:
        """Creates a cursor. `seen` is a revision that the cluster is known to have reached."""
        self._create = create
        self.require_leader = require_leader
        self._fragments: list[Any] = []
        self._leaderless = 0
        self.next_revision = create.start_revision
        """The first undelivered revision; 0 until a watch without a start revision is created."""
        self.created = False
        """Whether the server has accepted the watch on the current stream."""
        self.needs_revision_check = False
        self._seen = seen
        """The latest revision that a server has reported."""

    def open_request(self) -> pb.WatchRequest:
        """Resets the per-stream state and returns the first request for a new stream."""
        self._fragments.clear()
        self.created = self.needs_revision_check = False
        create = pb.WatchCreateRequest()
        create.CopyFrom(self._create)
        create.start_revision = min(self.next_revision, 2**63 - 1)  # the field is an int64
        create.progress_notify = True
        return pb.WatchRequest(create_request=create)

    def feed(self, message: Any) -> WatchResponse | None:
        """Processes a WatchResponse message and returns the response to deliver, if any.

        Raises WatchCompacted, WatchCanceled or another KvError if the watch has failed, and
        NoLeaderError if another stream should be tried (see `stream_failed`).
        """
        if message.canceled:
            raise _cancellation_error(message)
        revision = message.header.revision
        self.needs_revision_check = message.created and revision < self._seen
        self._seen = max(self._seen, revision)
        if message.created:
            self.created = True
            self._leaderless = 0
            if self.next_revision == 0:
                self.next_revision = message.header.revision + 1
            return None
        if message.fragment or self._fragments:
            return self._collect(message)
        return self._deliver(message.events, message)

    def revision_request(self) -> Unary[RangeResult]:
        """Returns a linearizable read, whose revision is at least any that a client has seen."""
        return operations.range(self._create.key, count_only=True)

    def permission_request(self) -> Unary[RangeResult]:
        """Returns a read that needs the same permission as the watch."""
        create = self._create
        return operations.range(
            create.key or NUL, range_end=create.range_end, count_only=True, serializable=True
        )

    def check_revision(self, result: RangeResult) -> None:
        """Raises WatchCompacted if the cluster's revision is lower than the watch has seen."""
        self.needs_revision_check = False
        revision = result.header.revision
        if revision < self._seen:
            _LOG.warning(
                "cluster revision went back to %d from %d; it was restored from a backup",
                revision, self._seen,
            )  # fmt: skip
            raise WatchCompacted(revision + 1)

    def _collect(self, message: Any) -> WatchResponse | None:
        self._fragments.append(message)
        if len(self._fragments) > WATCH_FRAGMENTS_MAX:
            raise KvError(
                f"watch: more than {WATCH_FRAGMENTS_MAX} fragments of one response",
                code=Code.INTERNAL,
            )
        if message.fragment:
            return None
        fragments, self._fragments = self._fragments, []
        return self._deliver([each for fragment in fragments for each in fragment.events], message)

    def _deliver(self, changes: Any, message: Any) -> WatchResponse | None:
        start = self.next_revision
        if not changes:
            return self._progress(message)
        # Drop duplicate events, although a correct server sends none.
        events: tuple[Event, ...] = tuple(
            event(each) for each in changes if each.kv.mod_revision >= start
        )
        if not events:
            return None
        last = events[-1].kv.mod_revision
        self.next_revision = last + 1
        return WatchResponse(header(message.header), events, last)

    def _progress(self, message: Any) -> WatchResponse | None:
        revision: int = message.header.revision
        if revision == 0 or revision + 1 < self.next_revision:
            return None
        self.next_revision = revision + 1
        requested = self._create.progress_notify or message.watch_id == _STREAM_WATCH_ID
        return WatchResponse(header(message.header), (), revision) if requested else None

    def stream_failed(self, error: KvError, endpoints: int) -> KvError | None:
        """Returns None if a stream that failed should be reopened, otherwise the final error.

        A watch that requires a leader fails once every endpoint in a row has reported that it has
        none.
        """
        if isinstance(error, WatchCanceled):
            return error
        if isinstance(error, NoLeaderError) and self.require_leader:
            self._leaderless += 1
            return error if self._leaderless >= endpoints else None
        if error.message == catalogue.NOT_SUPPORTED_FOR_LEARNER.message and endpoints > 1:
            return None
        return None if error.code in _RESUMABLE else error


def _cancellation_error(message: Any) -> KvError:
    if message.compact_revision:
        return WatchCompacted(message.compact_revision)
    reason: str = message.cancel_reason
    entry = catalogue.lookup(Code.CANCELLED, reason)
    if entry is not None:
        return from_status(entry.code, entry.message, write=False)
    return WatchCanceled(reason or "the server canceled the watch")
