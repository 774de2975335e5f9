"""Limits and timeouts of the HTTP/2 server."""

from __future__ import annotations

STREAM_WINDOW_BYTES = 1024 * 1024
"""Initial receive window of each stream."""

CONNECTION_WINDOW_BYTES = 8 * 1024 * 1024
"""Receive window of a connection. It is replenished as bytes arrive, because
`BUFFERED_REQUEST_BYTES` limits memory use."""

BUFFERED_REQUEST_BYTES = 64 * 1024 * 1024
"""Maximum bytes of incomplete or unread requests per connection. The call that exceeds it fails."""

QUEUED_BYTES = 128 * 1024 * 1024
"""Maximum response bytes per connection blocked by flow control or the socket. Further calls are
rejected, but the response that crosses the limit is still sent. Messages that the member's account
regards as large do not count, because they have waited for their memory."""

SMALL_RESPONSE_BYTES = 4096
"""Responses up to this size are queued even on a congested connection, because they may confirm a
write. Larger ones are replaced with an error."""

SHARE_BYTES = 1024 * 1024
"""Bytes that a connection may queue even when the account's share for responses is overdrawn."""

STALLED_S = 10.0
"""The time after which a stream whose client does not read is reset, if others lack memory."""

STREAM_BYTES = 4096
"""The memory of an open stream and its handler, without large headers or a large request."""

STREAMS_PER_RESERVATION = 16
"""Streams are reserved this many at a time. The first ones of a connection need no reservation."""

HEADER_FIELD_BYTES = 128
"""The memory of a parsed header field, in addition to its name and value."""

SLOW_SWEEP_S = 2.5
"""Interval between checks for requests that have exceeded the read timeout, and stalled streams."""

STREAMS_PER_CONNECTION = 65_536
"""Maximum concurrent streams per connection. It is advertised, so clients wait instead of failing.

etcd advertises no limit. A much lower value would slow clients down, because gRPC libraries
silently queue calls, and a much higher one could exhaust memory.
"""

HEADER_TABLE_BYTES = 4096
"""Size of the HPACK dynamic table for requests. This is the protocol default, which the server
never changes."""

HEADER_LIST_BYTES = 16 * 1024
"""Maximum decoded header list size, as HTTP/2 defines it. Larger requests are rejected."""

HEADER_BLOCK_BYTES = 32 * 1024
"""Maximum encoded header block size. A larger block closes the connection."""

CONTINUATION_FRAMES = 16
"""Maximum CONTINUATION frames per header block. Exceeding it closes the connection."""

BLOCK_CACHE_ENTRIES = 64
BLOCK_CACHE_ENTRY_BYTES = 512
"""Capacity and maximum entry size of each connection's header block cache."""

REQUEST_CACHE_ENTRIES = 1024
REQUEST_CACHE_BYTES = 1024
"""Capacity and maximum entry size of the server's cache of parsed request headers."""

DROPPED_STREAMS = 1024
"""Number of reset streams that a connection remembers, because the client may still be sending on
them."""

OVERHEAD_FRAMES = 1000
"""Maximum overhead frames (pings, settings, empty frames) per period before the connection is
closed.

Each new stream and each DATA frame sent allows one more, because Go clients ping after responses to
estimate bandwidth.
"""

STREAMS_PER_OVERHEAD_FRAME = 100
"""A change of the initial window size costs one overhead frame per this many open streams."""

RESETS = 10_000
"""Maximum client resets per period, plus one for each stream that was not reset.

This is high enough for a busy client whose deadlines all expire together, and low enough to stop a
rapid reset attack. A reset that follows the stream's response does not count.
"""

FLOOD_PERIOD_S = 10.0
"""Period after which the overhead frame and reset counters restart."""

PING_STRIKES = 2
"""Number of premature pings tolerated between two transmissions to the client."""

BDP_ACK_DELAY_S = 0.1
BDP_ACK_BYTES = 32 * 1024
"""A BDP ping is acknowledged after this time, or once this much was sent since the last one. Go
clients ping after each response unless a ping is outstanding, which doubles the server's reads. The
result matters only for larger transfers: their window grows from 43 KB per round trip."""

IDLE_PING_S = 7200.0
"""Minimum ping interval for a connection without calls in flight."""

REDIRECT_S = 3.0
"""How long new connections from the host of a redirected client are delayed."""
REDIRECT_DELAY_S = 0.6
"""That delay. A gRPC client always tries its first address first, and also tries the next one if
the handshake takes more than 250 ms."""
PREFACE_S = 10.0
"""Timeout for receiving the connection preface and the first frame."""

CLOSE_LINGER_S = 1.0
"""Time that a connection stays open after GOAWAY, so that the client can read the reason."""

READ_SLICE_BYTES = 32 * 1024
MIN_READ_SLICE_BYTES = 1024
"""Bounds on the input of one connection that an event loop iteration processes. The upper one is
about 500 small calls."""

READ_SLICE_S = 0.002
"""The time that such a slice should take. A connection whose input takes longer gets smaller
slices, because every other client waits for several iterations per request."""

DECOMPRESSED_BYTES = 128 * 1024
"""Decompressed bytes per connection and event loop iteration. The request that crosses the limit is
still processed.

One input slice can hold many small requests that each decompress to megabytes and take
milliseconds.
"""

SOCKET_BUFFER_BYTES = 256 * 1024
"""Write buffer high-water mark. Above it, the connection is neither read nor given more output."""

ITERATION_BYTES = 1024 * 1024
"""Output bytes per connection and event loop iteration."""

MESSAGE_COST_BYTES = 1024
"""What each message of a session counts toward `ITERATION_BYTES` and `DRAIN_BYTES`, in addition to
its size."""

ITERATION_STREAMS = 1024
"""Streams served per connection and event loop iteration: about 5 ms of work."""

FLUSH_SLICE_S = 0.005
"""Time slice for flushing. The remaining connections wait for the next event loop iteration."""

DRAIN_BYTES = 64 * 1024
"""Bytes that a stream may send before the next stream is served."""

MESSAGE_TEXT_BYTES = 4096
"""Maximum length of the encoded `grpc-message`. Longer messages are truncated."""

DEADLINE_STEP_S = 0.1
"""Granularity of server-side deadlines. Clients enforce the exact deadline themselves."""
