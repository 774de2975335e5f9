"""Lets the leader base a write on its local state without a read round.

A leader that has applied its commit index has seen every acknowledged write, unless it has been
deposed without knowing it. A read round rules that out. So does the write itself, if it applies
only in the leader's term: a deposed leader cannot commit another entry in its old term. The state
must therefore be used only to prepare such a write, never to answer the client.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvstore.store.node.node import Node


IF_TERM: Final[ContextVar[int]] = ContextVar("IF_TERM", default=0)
"""The only term in which the writes that this task passes to `WriteBatcher` apply, or 0 for any.
In another term they raise `TERM_ENDED`, and this member has then caught up."""


def caught_up_term(node: Node) -> int:
    """Returns the term if this member is the leader and has applied all committed entries,
    including one of its own term. Otherwise returns 0."""
    if not node.is_leader or node.fenced:
        return 0
    raft = node.runtime.core.raft
    commit = raft.commit_index
    return raft.term if raft.applied_index == commit and raft.term_at(commit) == raft.term else 0
