"""Limits of the watch package.

They bound the memory held by a stalled client (I50) and the duration of one time slice.
"""

from __future__ import annotations

from typing import Final

BUFFERED_RESPONSES_MAX: Final = 128
"""The number of queued responses per stream at which its watchers fall behind, as in etcd."""

BUFFERED_BYTES_MAX: Final = 32 * 1024**2
"""The corresponding limit in bytes, because 128 large responses could take hundreds of MiB."""

SHORT_DIVISOR: Final = 4096
"""A short queue has up to the account's share for events over this: by default, 64 KiB."""

RESUME_AT_RESPONSES: Final = BUFFERED_RESPONSES_MAX // 2
"""A full stream resumes its watchers once its queue has drained to this length."""

RESUME_AT_BYTES: Final = BUFFERED_BYTES_MAX // 2

LAZY_BYTES: Final = 64 * 1024
"""Responses of at least this size are assembled only when the client takes them."""

READING_PAUSED_AT: Final = BUFFERED_RESPONSES_MAX
"""The queue length at which a transport should stop reading the client's requests."""

MESSAGES_QUEUED_MAX: Final = 16_384
"""The queue length at which requests are rejected, because the client is not reading responses."""

WATCHERS_PER_STREAM_MAX: Final = 100_000

WATCHER_BYTES: Final = 1024
"""The memory of a watcher and its entry in the index, without its key and range end."""

ROUND_WATCHERS_MAX: Final = 512
"""The number of watchers replayed in one round, as in etcd."""

ROUND_REVISIONS_MAX: Final = 1000
"""The maximum number of distinct revisions in one catch-up response, as in etcd."""

ROUND_EVENTS_MAX: Final = 4096
"""The number of matching changes after which a round ends at the next revision boundary."""

ROUND_BYTES_MAX: Final = 2 * 1024**2
"""The maximum size of a round's events with their previous values, unless they are one revision. It
is well below the 4 MiB that gRPC clients accept by default."""

ROUND_CHANGES_MAX: Final = 20_000
"""The number of changes read per round, matching or not. Bounds the lifetime of its view."""

SLICE_STEPS: Final = 500
"""Units of work (a change read, a range matched, an event encoded) per slice; about 5 ms."""

STEP_BYTES: Final = 8 * 1024
"""Reading this many bytes counts as another step."""

CHUNK_EVENTS: Final = 500
CHUNK_BYTES: Final = 64 * 1024
"""The chunk size, in events and in bytes, for buffering a huge revision."""

LIVE_CHANGES_MAX: Final = 8192
"""The number of changes matched per `publish`. The rest of a larger burst is replayed."""
LIVE_EVENTS_MAX: Final = 2_560
LIVE_BYTES_MAX: Final = SLICE_STEPS * STEP_BYTES
"""Limits on one revision's events for a range, and on the previous values of one `publish`. Beyond
them, the watchers concerned replay the revision in slices."""

DEFERRED_ROUNDS_MAX: Final = BUFFERED_RESPONSES_MAX
"""The number of rounds for which a deferred watcher is exempt from compactions."""

ASSEMBLED_RESPONSES_MAX: Final = 4
"""The number of a range's replayed responses whose huge messages are assembled in slices. The
others stay lazy, because each is a copy of the same events."""
