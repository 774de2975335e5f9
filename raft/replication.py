"""The leader's side of replication: appends, acknowledgments, heartbeats and commits.

- Appends are created when a Ready is built (`flush_appends`) and sent in parallel with the leader's
  own write. The leader counts itself when that write completes (`count_own_entries`).
- Voters receive every entry immediately, and learners on a schedule (`learners`).
- Entries that are no longer in memory are read from disk when a follower needs them (`fetching`).
- Only entries of the leader's own term are committed by counting replicas. Older entries are
  committed indirectly (R4; thesis, figure 3.7).
"""

from __future__ import annotations

from raft.fetching import fetch_for_peer
from raft.learners import (
    next_heartbeat_targets,
    record_relayed_entries,
    replicate_to_waiting_learners,
)
from raft.limits import PROBE_BYTES_MAX
from raft.messages import Append, AppendReply, CommitNotice, Heartbeat, HeartbeatReply
from raft.progress import Progress, ProgressState
from raft.quorum import committed_index
from raft.reads import confirm
from raft.state import State
from raft.transfer import retire_when_known, send_timeout_now_if_caught_up
from raft.types import Entry, EntryKind, Role, new_tuple

__all__ = (
    "append_first_entry",
    "broadcast_heartbeat",
    "commit_by_counting",
    "count_own_entries",
    "flush_appends",
    "handle_append_reply",
    "handle_heartbeat_reply",
    "prefer_snapshot",
    "report_unreachable",
)


def append_first_entry(state: State) -> None:
    """Appends a new leader's empty entry. Committing it commits all earlier entries."""
    entry = Entry(state.log.last_index + 1, state.term, int(EntryKind.NORMAL), b"")
    assert entry.index == state.term_start, "the first entry is not at term_start"
    state.log.append([entry])
    state.serve_all()


def flush_appends(state: State) -> None:
    """Sends missing entries to voters and scheduled learners, within their in-flight windows."""
    state.flush = False
    for peer in state.conf.voters:
        if peer != state.id:
            _flush_peer(state, peer, state.progress[peer])
    if state.learner_schedule.due:
        due, state.learner_schedule.due = state.learner_schedule.due, set()
        for peer in sorted(due & state.progress.keys()):
            if state.progress[peer].relayed_until <= state.ticks:
                _flush_peer(state, peer, state.progress[peer])


def _flush_peer(state: State, peer: int, progress: Progress) -> None:
    log, config = state.log, state.config
    if progress.state is ProgressState.SNAPSHOT:
        return
    if progress.state is ProgressState.PROBE:
        if not progress.probe_sent:
            _send_append(state, peer, progress, with_entries=True)
        return
    while progress.next <= log.last_index and not progress.is_full(
        config.max_inflight_appends, config.max_inflight_bytes
    ):
        if log.base_index >= progress.next > log.floor_index:
            fetch_for_peer(state, peer, progress)
            break
        if not _send_append(state, peer, progress, with_entries=True):
            return
    if progress.force_append:
        _send_append(state, peer, progress, with_entries=False)
    elif progress.sent_commit < (known := min(progress.match, log.commit)):
        progress.sent_commit = known
        state.messages.append(new_tuple(CommitNotice, (state.id, peer, state.term, known)))


def _send_append(state: State, peer: int, progress: Progress, *, with_entries: bool) -> bool:
    """Sends one append. Returns False if the follower needs a snapshot instead."""
    log = state.log
    prev_index = progress.next - 1
    prev_term = log.term_at(prev_index)
    if prev_term is None:
        _request_snapshot(state, peer, progress)
        return False
    entries: list[Entry] = []
    # Omit entries that are not in memory. Their terms suffice to find where the logs match.
    if with_entries and log.base_index < progress.next <= log.last_index:
        max_bytes = state.config.max_append_bytes
        if progress.state is ProgressState.REPLICATE:
            entries, size_bytes = log.slice_from(progress.next, max_bytes)
            progress.sent(entries[-1].index, size_bytes)
        else:
            max_bytes = min(max_bytes, PROBE_BYTES_MAX)
            found, size_bytes = log.slice_from(progress.next, max_bytes)
            if size_bytes <= max_bytes:
                entries = found
    if progress.state is ProgressState.PROBE:
        progress.probe_sent = True
    progress.force_append = False
    progress.sent_commit = log.commit
    fields = state.id, peer, state.term, prev_index, prev_term, log.commit, entries
    state.messages.append(new_tuple(Append, fields))
    return True


def prefer_snapshot(state: State, peer: int) -> None:
    """Leader: requests a snapshot for a follower although the log has the entries that it needs."""
    progress = state.progress.get(peer)
    if state.role is Role.LEADER and progress and progress.state is ProgressState.REPLICATE:
        _request_snapshot(state, peer, progress)


def _request_snapshot(state: State, peer: int, progress: Progress) -> None:
    """Requests a snapshot from the caller, but only if the follower was recently active."""
    if progress.recent_active:
        progress.become_snapshot()
        state.snapshot_targets.append(peer)


def handle_append_reply(state: State, message: AppendReply) -> None:
    """Leader: handles a follower's acknowledgment or rejection of an append."""
    progress = state.progress[message.sender]
    progress.recent_active = True
    if message.rejected:
        hint, _ = state.log.meeting_point(message.hint_index, message.hint_term)
        if progress.fall_back(message.index, hint):
            if progress.state is ProgressState.REPLICATE:
                progress.become_probe()
            state.serve(message.sender)
        return
    index = message.index
    if index > state.log.last_index:
        return  # It acknowledges entries that this leader never sent.
    before = progress.state
    relayed = before is ProgressState.REPLICATE and index >= progress.next
    advanced = progress.advance(index)
    if relayed:
        record_relayed_entries(state, progress)
    if progress.state is ProgressState.REPLICATE:
        progress.free_to(index)
    elif progress.state is ProgressState.PROBE:
        if advanced or progress.match == index:
            progress.become_replicate()
    elif index >= state.log.floor_index:
        progress.become_replicate()
    if message.sender not in state.conf.voters:
        if progress.state is not before or progress.next <= progress.sent_commit:
            # The learner still lacks entries that were committed at its last update.
            state.learner_schedule.due.add(message.sender)
        return
    if advanced:
        commit_by_counting(state)
        send_timeout_now_if_caught_up(state, message.sender)
    # The window may have capacity again. For an idle follower, this check is the only work.
    if progress.next <= state.log.last_index or progress.sent_commit < state.log.commit:
        state.flush = True


def commit_by_counting(state: State) -> None:
    """Commits the highest index stored by a majority of voters, if it is in this term (R4)."""
    log = state.log
    index = committed_index([progress.match for progress in state.voter_progress])
    if index <= log.commit or index < state.term_start:
        return
    assert log.term_at(index) == state.term, (
        f"entry {index} committed by counting is from an older term"
    )
    state.pace.committed(index, state.ticks)
    log.commit_to(index)
    _release_proposals(state)
    state.flush = True
    if state.conf.learners:
        state.learner_schedule.waits = True
        replicate_to_waiting_learners(state)


def _release_proposals(state: State) -> None:
    """Releases the memory budget of proposals that are both committed and locally stable."""
    done = min(state.log.commit, state.log.stable)
    uncommitted = state.uncommitted
    while uncommitted and uncommitted[0][0] <= done:
        state.uncommitted_bytes -= uncommitted.popleft()[1]


def count_own_entries(state: State) -> None:
    """Counts the leader's own entries toward the quorum after its write has completed."""
    own = state.progress.get(state.id)
    if own is not None and own.advance(state.log.stable):
        commit_by_counting(state)
    if state.uncommitted:
        _release_proposals(state)


def broadcast_heartbeat(state: State) -> None:
    """Sends heartbeats, each with the commit index capped at the receiver's match index."""
    read_id = state.reads.round_id if state.reads.round_reads else 0
    commit = state.log.commit
    for peer in (*state.conf.voters, *next_heartbeat_targets(state)):
        if peer != state.id:
            known = min(state.progress[peer].match, commit)
            state.messages.append(Heartbeat(state.id, peer, state.term, known, read_id))


def handle_heartbeat_reply(state: State, message: HeartbeatReply) -> None:
    """Leader: marks a follower as active, confirms reads, and retries any lost append."""
    progress = state.progress[message.sender]
    progress.recent_active = True
    progress.known_commit = max(progress.known_commit, message.commit)
    progress.probe_sent = False
    if progress.match < state.log.last_index or progress.state is ProgressState.PROBE:
        progress.force_append = True
        state.serve(message.sender)
    confirm(state, message.sender, message.read_id)
    if state.retire_index:
        retire_when_known(state)


def report_unreachable(state: State, peer: int) -> None:
    """Switches `peer` to PROBE after the transport has lost messages to it."""
    progress = state.progress.get(peer)
    if progress is not None and progress.state is ProgressState.REPLICATE and peer != state.id:
        progress.become_probe()
        state.serve(peer)
