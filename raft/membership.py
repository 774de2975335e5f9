"""Membership changes, one at a time, and the rules that make them safe.

A change takes effect when it is applied (not, as in the thesis, when it is appended). Three rules
make that safe:

R1   No change is accepted before an entry of the leader's own term is committed. Otherwise two
     leaders of different terms can each hold an unapplied change, with disjoint majorities.
R2   The leader's log has one unapplied change at a time, and no node campaigns with a committed
     change unapplied (see `election`). An append that carries a later change also carries a commit
     index that covers the earlier one, and both reach the disk in one Persist.
R3   Learners answer vote requests (see `election`).

Two more make it safe to switch a removed node off, because nobody waits for its vote again:

R15  As soon as a change is applied, the commit index that covers it is written to disk. (Otherwise
     the commit index waits for the next entries, and after a loss of power the next leader finds it
     out anew. After a change, that could need the votes of nodes that are gone.)
R16  A node without a leader asks the others about a change in its log that may be committed
     (`committed_within`, `learn_commit`). It may have the longest log, so that nobody is elected
     without its vote, and may itself wait for the vote of a node that is gone.

The caller switches a removed node off only when a majority of the others has the removal on disk.
"""

from __future__ import annotations

from raft import confchange
from raft.errors import ConfChangeInvalid, ConfChangeRefused, RefusalReason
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
    """Leader: raises ConfChangeRefused unless the change may be appended now."""
    assert state.role is Role.LEADER, "only a leader can check a membership change"
    if state.transferee != NO_NODE:
        raise ConfChangeRefused(RefusalReason.TRANSFERRING)
    if state.log.commit < state.term_start:
        raise ConfChangeRefused(RefusalReason.NOT_COMMITTED_IN_TERM)
    if state.log.unresolved:
        raise ConfChangeRefused(RefusalReason.ANOTHER_UNAPPLIED)
    try:
        confchange.changed(state.conf, change)
    except ConfChangeInvalid as error:
        raise ConfChangeRefused(RefusalReason.INVALID, str(error)) from error


def append_conf_change(state: State, change: ConfChange) -> None:
    """Leader: appends a change that has been checked."""
    index = state.log.last_index + 1
    entry = Entry(index, state.term, int(EntryKind.CONF_CHANGE), change.encode())
    state.log.append_conf(entry)
    state.flush = True


def apply_conf_change(state: State, change: ConfChange) -> ConfState:
    """The change's entry is applied, so this node switches to the configuration after it."""
    conf = confchange.changed(state.conf, change)
    state.log.resolve_conf_change()
    switch_conf(state, conf)
    return conf


def switch_conf(state: State, conf: ConfState) -> None:
    """Switches to `conf`, and looks again at everything that depends on who decides (R11)."""
    state.set_conf(conf)
    if state.role is Role.LEADER:
        if state.transferee not in conf.voters:
            state.transferee = NO_NODE
        state.serve_all()
        # With fewer voters a majority is smaller, and may already have what others waited for.
        commit_by_counting(state)
        check_round(state)
        if not state.is_voter:
            # This leader has been removed. It goes on until the others know: it counts only their
            # disks, and takes no proposals.
            state.retire_index = state.log.commit
            broadcast_heartbeat(state)
    elif state.role is not Role.FOLLOWER and not state.is_voter:
        state.become_follower(state.term, NO_NODE)


def is_on_disk(state: State) -> bool:
    """Whether this node's disk says that the configuration in use is committed (R15)."""
    return state.log.resolved <= state.commit_on_disk


def is_in_doubt(state: State) -> bool:
    """Whether the log has a change that may be committed without this node's knowing it (R16)."""
    unresolved = state.log.unresolved
    return bool(unresolved) and unresolved[0] > state.log.commit


def voters_in_doubt(state: State, except_removal_of: int, filed: list[Entry]) -> bool:
    """Whether a change that may be committed (R16) alters the voters, other than by removing the
    given node. A change that is neither in memory nor in `filed` is assumed to."""
    if not is_in_doubt(state):
        return False
    log = state.log
    for index in log.unresolved:
        entries = filed if index <= log.base_index else log.slice_from(index, 0)[0]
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
    """Index and term of the newest committed entry that a log can have which ends at these.

    If that log does have the entry, all of the log up to there is committed.
    """
    return state.log.meeting_point(min(index, state.log.commit), term)


def learn_commit(state: State, index: int, term: int) -> None:
    """Another node knows that this entry is committed. Nothing happens if the log does not have it.
    An election under way is given up, since it may count the voters of an old configuration (R2).
    """
    log = state.log
    if state.role is Role.LEADER or index <= log.commit or log.term_at(index) != term:
        return
    log.commit_to(index)
    state.hearsay_term = state.term
    if state.role is not Role.FOLLOWER:
        state.become_follower(state.term, NO_NODE)
