"""Reads entries that are no longer in memory from the caller's log files.

There are two uses. A lagging follower receives these entries, and needs a snapshot only if they
have been compacted. After a restart, the local state machine applies its backlog while the node is
already voting, appending and acknowledging. Each consumer has at most one `Fetch` outstanding,
which is issued in a Ready and completed by `fetched`. The result may be stale by then, so `fetched`
first rechecks the log and the follower.
"""

from __future__ import annotations

from raft.limits import BACKLOG_FETCH_BYTES
from raft.log import cut_slice
from raft.messages import Append
from raft.progress import Progress, ProgressState
from raft.state import State
from raft.types import Entry, Fetch, Role

__all__ = ("fetch_backlog", "fetch_for_peer", "fetched")


def fetch_for_peer(state: State, peer: int, progress: Progress) -> None:
    """Leader: requests the entries that a follower needs next."""
    if not progress.fetching:
        progress.fetching = progress.next
        state.fetches.append(
            Fetch(peer, progress.next, state.log.base_index, state.config.max_append_bytes)
        )


def fetch_backlog(state: State) -> None:
    """Requests committed entries to apply locally, unless enough are already pending."""
    span = state.log.backlog()
    if span is not None and not state.fetching_backlog:
        state.fetching_backlog = True
        state.fetches.append(Fetch(state.id, *span, BACKLOG_FETCH_BYTES))


def fetched(state: State, fetch: Fetch, entries: list[Entry]) -> None:
    """Handles the result of a fetch.

    An empty result means that the entries were compacted. The follower's next reply triggers
    another attempt.
    """
    if fetch.peer == state.id:
        state.fetching_backlog = False
        state.log.read_back(entries)
        return
    progress = state.progress.get(fetch.peer)
    if state.role is not Role.LEADER or progress is None or progress.fetching != fetch.first:
        return
    progress.fetching = 0
    if not entries:
        return
    state.serve(fetch.peer)
    matches = progress.next == entries[0].index and state.log.holds(entries[-1])
    if matches and progress.state is ProgressState.REPLICATE:
        _send(state, fetch.peer, progress, entries)


def _send(state: State, peer: int, progress: Progress, entries: list[Entry]) -> None:
    log, at = state.log, 0
    while at < len(entries):
        batch, size_bytes = cut_slice(entries, at, state.config.max_append_bytes)
        at += len(batch)
        prev_index = progress.next - 1
        prev_term = log.term_at(prev_index)
        if prev_term is None:
            return  # The log has since been compacted. The next flush requests a snapshot.
        progress.sent(batch[-1].index, size_bytes)
        progress.sent_commit = log.commit
        state.messages.append(
            Append(state.id, peer, state.term, prev_index, prev_term, log.commit, batch)
        )
