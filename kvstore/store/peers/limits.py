"""The size limits and timeouts of peer traffic."""

from __future__ import annotations

from typing import Final

HANDSHAKE_BYTES_MAX: Final = 4096
"""The maximum frame size before the handshake has completed."""

FRAME_BYTES_MAX: Final = 64 * 1024**2
"""The maximum frame size. A larger length prefix aborts the connection."""

FRAME_BYTES_TARGET: Final = 4 * 1024**2
"""The approximate size at which a batch of messages is split into frames."""

MESSAGES_QUEUED_MAX: Final = 4096
MESSAGES_QUEUED_BYTES_MAX: Final = 64 * 1024**2
"""Limits on the send queue of one connection. Further messages are dropped, and Raft
retransmits."""

FORWARDS_WAIT_S: Final = 2.0
"""The time after which a queued forwarded write is dropped. It would otherwise commit after the
client has given up, and delay later writes."""

SOCKET_BUFFER_BYTES: Final = 1024**2
"""The size of the socket's write buffer above which messages stay in the queue."""

ACK_BYTES: Final = 16 * 1024
ACK_TIMEOUT_S: Final = 1.0
"""The receiver of bulk data acknowledges it after this many bytes, or after this time."""
ACK_MIN_INTERVAL_S: Final = 0.005
"""The minimum interval between acknowledgments, so that fast links need fewer of them."""

WINDOW_BYTES: Final = (2 * ACK_BYTES, 4 * ACK_BYTES, 64 * 1024**2)
"""The minimum, initial and maximum window of unacknowledged bulk data. The minimum must cover two
acknowledgments, or the sender could stall while waiting for one that is not due."""

TARGET_DELAY_S: Final = 0.5
"""The target queuing delay of bulk data. Heartbeats on the same link queue behind it, and must
arrive well within an election timeout."""

CALLS_PENDING_MAX: Final = 4096
"""The maximum number of outstanding RPCs to one peer."""

CALLS_SERVED_MAX: Final = 1024
"""The maximum number of concurrently served RPCs from one peer."""

RESPONSES_UNREAD_BYTES_MAX: Final = 64 * 1024**2
"""The size of unread responses above which a peer is disconnected."""

INBOUND_CONNECTIONS_MAX: Final = 256
"""The maximum number of inbound connections in addition to those of known members."""

UNKNOWN_PEERS_MAX: Final = 16
"""The maximum number of connected peers that are not in the local member list yet."""

REJECTIONS_REMEMBERED_MAX: Final = 256
"""The number of rejections remembered to suppress duplicate log messages."""

DIAL_TIMEOUT_S: Final = 5.0
"""The timeout for connecting and the handshake, on both sides."""

QUERY_TIMEOUT_S: Final = 5.0
"""The timeout of a cluster query."""

RECONNECT_MIN_S: Final = 0.05
RECONNECT_MAX_S: Final = 1.0
"""The range of the exponential reconnect backoff. Jitter shortens each delay by up to half."""

FIRST_MEMBER_RECONNECT_S: Final = 0.1
"""Maximum backoff for dialing the member that bootstrapped the cluster alone. If it has lost its
disk, an incoming connection is its only way to learn that the cluster exists."""

FORMER_PEERS_WAIT_S: Final = RECONNECT_MAX_S + 0.25
"""The time that a single member listens for former peers before it bootstraps. Peers of earlier
versions back off for up to RECONNECT_MAX_S."""

FORMER_PEERS_LOCAL_WAIT_S: Final = 0.25
"""The same wait for a member that only local processes can reach, as in development and tests."""

QUIET_START_S: Final = 5.0
"""The period after startup during which unreachable peers cause no warning, because members start
at different times."""

PING_S: Final = 2.0
"""The ping interval."""

PING_TIMEOUT_S: Final = 5.0
"""The time without a ping response or any other data after which a peer is redialed."""

PING_TIMEOUT_MAX_S: Final = 15.0
"""The ping timeout even if other data arrives. After a corrupted length prefix, the receiver would
treat all further data as part of one frame."""

CHUNK_BYTES: Final = 256 * 1024
"""The size of the CHUNK frames for members of version 1.1, which reject larger ones."""

CHUNKS_BATCH_BYTES: Final = 2 * 1024**2
"""The size of received chunks from which they are passed to the threads that write them."""

BATCHES_IN_PROGRESS_MAX: Final = 8
"""The number of such batches that the threads may hold. The store is thus extracted further while
the disk writes the snapshot."""

CHUNKS_QUEUED_BYTES_MAX: Final = 4 * 1024**2
"""The size of received chunks above which reading pauses until earlier ones have been written."""

SNAPSHOT_IDLE_S: Final = 15.0
"""The idle timeout of a snapshot transfer."""

SNAPSHOT_KEEPALIVE_S: Final = 3.0
"""The keepalive interval of a sender or receiver that is verifying a snapshot."""

KEEPALIVE_BLOCK_BYTES_MIN: Final = 1024
"""The smallest block that a sender relies on for its keepalives, each of which takes one byte."""
