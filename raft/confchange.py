"""Pure functions that apply a membership change to a configuration (thesis 4.1).

Each change affects one node, so any majority before it overlaps any majority after it. `membership`
decides when a change may be proposed and when it takes effect.
"""

from __future__ import annotations

from raft.errors import ConfChangeInvalid
from raft.types import ConfChange, ConfChangeKind, ConfState

__all__ = ("changed", "checked")


def checked(conf: ConfState) -> ConfState:
    """Returns the configuration sorted. Raises ConfChangeInvalid if a node appears twice."""
    nodes = conf.voters + conf.learners
    if len(set(nodes)) != len(nodes):
        raise ConfChangeInvalid(f"a node appears twice in {conf}")
    return ConfState(tuple(sorted(conf.voters)), tuple(sorted(conf.learners)))


def changed(conf: ConfState, change: ConfChange) -> ConfState:
    """Returns the configuration after `change`.

    Adding an existing node or removing an unknown one is a no-op, so applying an entry twice is
    harmless. Raises ConfChangeInvalid if the change removes the last voter or demotes a voter to a
    learner. A voter's vote may be part of a quorum that is still in use, so it must be removed
    first.
    """
    voters, learners = set(conf.voters), set(conf.learners)
    node = change.node_id
    match change.kind:
        case ConfChangeKind.ADD_VOTER:
            learners.discard(node)
            voters.add(node)
        case ConfChangeKind.ADD_LEARNER:
            if node in voters:
                raise ConfChangeInvalid(f"node {node} is a voter and cannot become a learner")
            learners.add(node)
        case ConfChangeKind.REMOVE:
            if voters == {node}:
                raise ConfChangeInvalid(f"node {node} is the last voter")
            voters.discard(node)
            learners.discard(node)
        case ConfChangeKind.UPDATE:
            pass
    return ConfState(tuple(sorted(voters)), tuple(sorted(learners)))
