"""Every bound of the traffic between members, in one place."""

from __future__ import annotations

from typing import Final

__all__ = (
    "ANSWERS_UNREAD_BYTES_MAX",
    "CALLS_PENDING_MAX",
    "CALLS_SERVED_MAX",
    "CHUNK_BYTES",
    "CHUNKS_UNWRITTEN_BYTES_MAX",
    "DIAL_TIMEOUT_S",
    "FIRST_MEMBER_RECONNECT_S",
    "FORMER_PEERS_LOCAL_WAIT_S",
    "FORMER_PEERS_WAIT_S",
    "FORWARDS_WAIT_S",
    "FRAME_BYTES_MAX",
    "FRAME_BYTES_TARGET",
    "HANDSHAKE_BYTES_MAX",
    "INBOUND_CONNECTIONS_MAX",
    "MESSAGES_QUEUED_BYTES_MAX",
    "MESSAGES_QUEUED_MAX",
    "PING_S",
    "PING_TIMEOUT_MAX_S",
    "PING_TIMEOUT_S",
    "QUERY_TIMEOUT_S",
    "QUIET_START_S",
    "RECONNECT_MAX_S",
    "RECONNECT_MIN_S",
    "REFUSALS_REMEMBERED_MAX",
    "SNAPSHOT_BYTES_PER_S",
    "SNAPSHOT_IDLE_S",
    "SNAPSHOT_STILL_BUSY_S",
    "SOCKET_BUFFER_BYTES",
    "STRANGERS_MAX",
    "TAKEN_REPORTS_PAUSE_S",
    "TAKEN_REPORT_BYTES",
    "TAKEN_REPORT_S",
    "UNDER_WAY_BYTES",
    "UNDER_WAY_S",
)

HANDSHAKE_BYTES_MAX: Final = 4096
"""The largest frame of somebody who has not proved yet to be a member."""

FRAME_BYTES_MAX: Final = 64 * 1024**2
"""No frame is larger. If one claims to be, its connection ends."""

FRAME_BYTES_TARGET: Final = 4 * 1024**2
"""Messages that leave together are cut into frames of about this size."""

MESSAGES_QUEUED_MAX: Final = 4096
MESSAGES_QUEUED_BYTES_MAX: Final = 64 * 1024**2
"""How much may wait for the network on one connection. More messages are dropped, and
Raft repeats them."""

FORWARDS_WAIT_S: Final = 2.0
"""If a follower cannot pass a client's write on to the leader for this long, the write is dropped.
It would be committed after the client has given up, and would delay the next writes as much."""

SOCKET_BUFFER_BYTES: Final = 1024**2
"""If this much was given to the socket and is not sent yet, further messages wait in the queue."""

TAKEN_REPORT_BYTES: Final = 16 * 1024
TAKEN_REPORT_S: Final = 1.0
"""A member that receives much reports how much it has received: after this many bytes, or after
this time if there were fewer."""
TAKEN_REPORTS_PAUSE_S: Final = 0.005
"""Pause between two such reports. Where a megabyte comes within a few milliseconds,
one report is enough."""

UNDER_WAY_BYTES: Final = (2 * TAKEN_REPORT_BYTES, 4 * TAKEN_REPORT_BYTES, 64 * 1024**2)
"""How much of large frames may be under way to a peer that has not reported it: at least, at
first, and at most. It must be at least two reports' worth, or the last report that is owed
would stop everything."""

UNDER_WAY_S: Final = 0.5
"""No more may be under way than the link carries in this time. Heartbeats on the same link wait
behind it, and must come well within an election timeout."""

CALLS_PENDING_MAX: Final = 4096
"""How many questions to one peer may wait for their answers."""

CALLS_SERVED_MAX: Final = 1024
"""How many questions of one peer may be worked on."""

ANSWERS_UNREAD_BYTES_MAX: Final = 64 * 1024**2
"""If a peer leaves this much of its answers unread, its connection is cut."""

INBOUND_CONNECTIONS_MAX: Final = 256
"""How many connections to this member may be open, beside those that the other members need."""

STRANGERS_MAX: Final = 16
"""How many members of this cluster are let in before this member has heard that they were added."""

REFUSALS_REMEMBERED_MAX: Final = 256
"""How many refusals are remembered, so that they are not logged again. When there are more,
all are forgotten."""

DIAL_TIMEOUT_S: Final = 5.0
"""Time for connecting and shaking hands, on either side."""

QUERY_TIMEOUT_S: Final = 5.0
"""Time for asking a member about its cluster."""

RECONNECT_MIN_S: Final = 0.05
RECONNECT_MAX_S: Final = 1.0
"""Pause before dialling again. It doubles each time, and is shortened by up to half at random."""

FIRST_MEMBER_RECONNECT_S: Final = 0.1
"""Maximum backoff for dialing the member that bootstrapped the cluster alone. If it has lost its
disk, an incoming connection is its only way to learn that the cluster exists."""

FORMER_PEERS_WAIT_S: Final = RECONNECT_MAX_S + 0.25
"""How long a single member listens for former peers before it bootstraps. Peers of earlier versions
back off for up to RECONNECT_MAX_S."""

FORMER_PEERS_LOCAL_WAIT_S: Final = 0.25
"""The same if only processes on this host can reach the member, as in development and tests."""

QUIET_START_S: Final = 5.0
"""Members of a cluster start one after the other. So this long nobody is told that another one is
not there yet."""

PING_S: Final = 2.0
"""How often the round trip to each peer is measured."""

PING_TIMEOUT_S: Final = 5.0
"""A peer that leaves a ping unanswered for this long, and sends nothing else, is dialled anew."""

PING_TIMEOUT_MAX_S: Final = 15.0
"""The same whatever else it sends. If the length of a frame has been damaged on its way, the
receiver takes everything that follows for a part of that frame."""

CHUNK_BYTES: Final = 256 * 1024
"""The size of a piece of a snapshot file on the wire."""

CHUNKS_UNWRITTEN_BYTES_MAX: Final = 8 * 1024**2
"""How many received pieces may wait for the disk. While there are more, the
socket is left unread."""

SNAPSHOT_BYTES_PER_S: Final = 128 * 1024**2
"""A snapshot is sent no faster than this, so that writes find room beside it."""

SNAPSHOT_IDLE_S: Final = 15.0
"""A snapshot transfer that stands still for this long has failed."""

SNAPSHOT_STILL_BUSY_S: Final = 3.0
"""How often a receiver says that it is still checking what it has got."""
