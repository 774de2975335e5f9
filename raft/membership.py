"""Single-node membership changes and their safety rules.

A change takes effect when it is applied, unlike in the thesis, where it does when it is appended.
Three rules make this safe:

- R1: A leader accepts no change until it has committed an entry in its own term. Otherwise leaders
  of two terms could each hold an unapplied change, with disjoint majorities.
- R2: The leader's log has at most one unapplied change, and no node campaigns with a committed but
  unapplied change (see `election`). An append that carries a later change also carries a commit
  index that covers the earlier one, and both are written in one Persist.
- R3: Learners reply to vote requests (see `election`).

Two more rules ensure that a removed node's vote is never needed again, so it can be shut down:

- R15: When a change is applied, a commit index that covers it is persisted immediately. Normally
  the commit index is persisted with the next entries, and the next leader recomputes it after a
  power loss. After a change, that could require votes from removed nodes.
- R16: A leaderless node queries the others about a change in its log that may be committed
  (`committed_within`, `learn_commit`). It may have the longest log, so that no candidate can win
  without its vote, while it needs the vote of a removed node itself.

The caller shuts down a removed node only after a majority of the others has persisted the removal.
"""

from __future__ import annotations

from raft import confchange
from raft.errors import ConfChangeInvalid, ConfChangeRejected, RejectReason
from raft.reads import check_round
from raft.replication import broadcast_heartbeat, commit_by_counting
from raft.state import State
from raft.types import NO_NODE, ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, Role

__all__ = (
    "append_conf_change",
    "apply_conf_change",
    "check_conf_change",
    "committed_within",
    "is_in_doubt",
    "is_on_disk",
    "learn_commit",
    "switch_conf",
    "voters_in_doubt",
)


def check_conf_change(state: State, change: ConfChange) -> None:
    """Leader: raises ConfChangeRejected unless the change can be appended now."""
    assert state.role is Role.LEADER, "only a leader can check a membership change"
    if state.transferee != NO_NODE:
        raise ConfChangeRejected(RejectReason.TRANSFERRING)
    if state.log.commit < state.term_start:
        raise ConfChangeRejected(RejectReason.NOT_COMMITTED_IN_TERM)
    if state.log.unresolved:
        raise ConfChangeRejected(RejectReason.ANOTHER_UNAPPLIED)
    try:
        confchange.changed(state.conf, change)
    except ConfChangeInvalid as error:
        raise ConfChangeRejected(RejectReason.INVALID, str(error)) from error


def append_conf_change(state: State, change: ConfChange) -> None:
    """Leader: appends a change that passed `check_conf_change`."""
    index = state.log.last_index + 1
    entry = Entry(index, state.term, int(EntryKind.CONF_CHANGE), change.encode())
    state.log.append_conf(entry)
    state.flush = True


def apply_conf_change(state: State, change: ConfChange) -> ConfState:
    """Applies a change and returns the new configuration."""
    conf = confchange.changed(state.conf, change)
    state.log.resolve_conf_change()
    switch_conf(state, conf)
    return conf


def switch_conf(state: State, conf: ConfState) -> None:
    """Switches to `conf` and reevaluates everything that depends on the quorum (R11)."""
    state.set_conf(conf)
    if state.role is Role.LEADER:
        if state.transferee not in conf.voters:
            state.transferee = NO_NODE
        state.serve_all()
        # A smaller quorum may already have stored pending entries or confirmed pending reads.
        commit_by_counting(state)
        check_round(state)
        if not state.is_voter:
            # This leader was removed. It keeps leading until the others know, without counting
            # itself toward the quorum or accepting proposals.
            state.retire_index = state.log.commit
            broadcast_heartbeat(state)
    elif state.role is not Role.FOLLOWER and not state.is_voter:
        state.become_follower(state.term, NO_NODE)


def is_on_disk(state: State) -> bool:
    """Returns whether the persisted commit index covers the current configuration (R15)."""
    return state.log.resolved <= state.commit_on_disk


def is_in_doubt(state: State) -> bool:
    """Returns whether the log has a change that may be committed unknown to this node (R16)."""
    unresolved = state.log.unresolved
    return bool(unresolved) and unresolved[0] > state.log.commit


def voters_in_doubt(state: State, except_removal_of: int, unloaded: list[Entry]) -> bool:
    """Returns whether a possibly committed change (R16) alters the voters.

    The removal of `except_removal_of` is ignored. A change that is neither in memory nor in
    `unloaded` is assumed to alter them.
    """
    if not is_in_doubt(state):
        return False
    log = state.log
    for index in log.unresolved:
        entries = unloaded if index <= log.base_index else log.slice_from(index, 0)[0]
        entry = next((each for each in entries if each.index == index and log.holds(each)), None)
        if entry is None:
            return True
        change = ConfChange.decode(entry.data)
        if change.kind == ConfChangeKind.ADD_VOTER:
            return True
        removes_voter = change.kind == ConfChangeKind.REMOVE and change.node_id in state.conf.voters
        if removes_voter and change.node_id != except_removal_of:
            return True
    return False


def committed_within(state: State, index: int, term: int) -> tuple[int, int]:
    """Returns the latest committed (index, term) that a log ending at (index, term) could contain.

    If that log does contain the entry, it is committed up to there.
    """
    return state.log.meeting_point(min(index, state.log.commit), term)


def learn_commit(state: State, index: int, term: int) -> None:
    """Commits up to an entry that another node reports as committed, if the log contains it.

    Abandons any election in progress, which may be using an outdated configuration (R2).
    """
    log = state.log
    if state.role is Role.LEADER or index <= log.commit or log.term_at(index) != term:
        return
    log.commit_to(index)
    state.learned_commit_term = state.term
    if state.role is not Role.FOLLOWER:
        state.become_follower(state.term, NO_NODE)
