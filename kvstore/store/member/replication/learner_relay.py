"""Relays the log between learners, so that a hundred cost the leader little more than ten.

The leader replicates to the first learners (`raft.learners`), and each learner relays to several
others, forming a tree. Each learner derives its source from the member list, so the tree needs no
coordination. If its source is unresponsive or falls behind, a learner reports no progress, and the
leader replicates to it directly again.

A learner long-polls its source for the committed entries after its own commit index.
`raft.learners` explains why accepting them is safe.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from kvstore.store.member.limits import LEARNER_FAN_OUT, RELAY_POLL_INTERVAL_S
from kvstore.store.member.peer_rpc import MALFORMED_RESPONSE, integers_of
from kvstore.store.member.roles import ClusterMember
from raft.errors import InvariantBroken, WireError
from raft.messages import Append, from_wire, to_wire

if TYPE_CHECKING:
    from kvstore.store.member.runtime import MemberRuntime


_ENTRIES: Final = "entries"
"""The peer RPC that takes [member, index, term] and returns the committed entries after the index
as a wire-format `Append`, or None."""


def source_of(learner: int, learners: Sequence[int]) -> int:
    """Returns the learner that relays to `learner`, or 0 if the leader replicates to it."""
    position = learners.index(learner) if learner in learners else 0
    return 0 if position < LEARNER_FAN_OUT else learners[position // LEARNER_FAN_OUT - 1]


class LearnerRelay:
    """Fetches entries from an upstream learner and serves them to downstream learners."""

    def __init__(self, member: ClusterMember, runtime: MemberRuntime) -> None:
        self._member = member
        self._runtime = runtime
        self._committed = asyncio.Event()
        """Set and replaced whenever the commit index advances."""
        self._notified_index = 0
        self._is_subscribed = False
        member.cluster.register_rpc(_ENTRIES, self._serve_entries)

    # ---- serving ---------------------------------------------------------------------------

    async def _serve_entries(self, request: Any) -> Any:
        learner, index, term = integers_of(request, count=3)
        runtime = self._runtime
        raft = runtime.core.raft
        if not self._is_subscribed:  # Most members never relay, and so pay nothing in each turn.
            self._is_subscribed = True
            runtime.loop.subscribe_to_turns(self._wake_waiters)
        try:
            async with asyncio.timeout(runtime.timing.election_s):
                while raft.commit_index <= index:
                    await self._committed.wait()
        except TimeoutError:
            pass  # An empty response shows that this member is alive.
        append = raft.committed_after(learner, index, term)
        return None if append is None else to_wire(append)

    def _wake_waiters(self) -> None:
        """Wakes the pending requests if the commit index has advanced."""
        commit = self._runtime.core.raft.commit_index
        if commit > self._notified_index:
            self._notified_index = commit
            self._committed.set()
            self._committed = asyncio.Event()

    # ---- fetching --------------------------------------------------------------------------

    async def run(self) -> None:
        """Polls the upstream learner for entries whenever this member has one. Raises EtcdError."""
        runtime = self._runtime
        raft = runtime.core.raft
        while True:
            source = source_of(self._member.member_id, raft.conf.learners)
            if not source or runtime.disk_monitor.fenced:
                await asyncio.sleep(runtime.timing.election_s)
                continue
            request = [self._member.member_id, raft.commit_index, raft.term]
            response = await self._member.peer_rpc.call(
                source, _ENTRIES, request, 2 * runtime.timing.election_s
            )
            if response is not None and not runtime.disk_monitor.fenced:
                self._accept(response)
            # Entries committed during this delay are batched into the next response.
            await asyncio.sleep(RELAY_POLL_INTERVAL_S)

    def _accept(self, response: Any) -> None:
        runtime = self._runtime
        try:
            message = from_wire(response)
        except WireError as error:
            raise MALFORMED_RESPONSE from error
        if not isinstance(message, Append):
            raise MALFORMED_RESPONSE
        try:
            runtime.core.raft.take_committed(message)
        except InvariantBroken as error:
            runtime.loop.fail(error)
        runtime.loop.wake()
