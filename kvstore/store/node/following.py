"""How learners feed each other, so that a hundred of them cost the leader little more than ten.

The leader feeds the first learners (`raft.learners`), and each of these feeds some of the others,
which feed the next. Everybody knows from the list of members whom to ask: nothing is arranged, and
nothing has to be undone. A learner whose source does not answer says nothing to the leader either,
and so gets its entries from the leader again. So does a learner whose source falls behind.

A learner asks for what is committed behind its own commit index. The answer comes as soon as there
is anything, and is safe to take for the reason that `raft.learners` gives.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from kvstore.errors import EtcdError, detach
from kvstore.store.node.interfaces import ClusterMember
from kvstore.store.node.limits import FOLLOWING_PAUSE_S, LEARNERS_FED
from kvstore.store.node.member_calls import UNREADABLE_ANSWER, UNREADABLE_QUESTION, integers_of
from raft.errors import InvariantBroken, WireError
from raft.messages import Append, from_wire, to_wire

if TYPE_CHECKING:
    from kvstore.store.node.lifecycle import Running

__all__ = ("Following", "source_of")

_ENTRIES: Final = "entries"
"""This asks, with [member, index, term], for what is committed behind the index. The answer is an
`Append` as on the wire, or nothing. Earlier versions do not know the question."""


def source_of(learner: int, learners: Sequence[int]) -> int:
    """The learner that feeds this one; 0 if the leader does."""
    place = learners.index(learner) if learner in learners else 0
    return 0 if place < LEARNERS_FED else learners[place // LEARNERS_FED - 1]


class Following:
    """What a learner gets from another one, and gives to others."""

    def __init__(self, node: ClusterMember, running: Running) -> None:
        self._node = node
        self._running = running
        self._committed = asyncio.Event()
        """Set, and replaced by a new one, when more is committed than before."""
        self._told = 0

    def answer_table(self) -> dict[str, Callable[[Any], Awaitable[Any]]]:
        """The questions that other members may ask."""
        return {_ENTRIES: self._give}

    # ---- giving ----------------------------------------------------------------------------

    async def _give(self, question: Any) -> Any:
        asked = integers_of(question)
        if len(asked) != 3:
            raise UNREADABLE_QUESTION
        learner, index, term = asked
        running = self._running
        raft = running.core.raft
        running.loop.on_turn = self._look
        try:
            async with asyncio.timeout(running.timing.election_s):
                while raft.commit_index <= index:
                    await self._committed.wait()
        except TimeoutError:
            pass  # The empty answer says that this member is there.
        found = raft.committed_behind(learner, index, term)
        return None if found is None else to_wire(found)

    def _look(self) -> None:
        """Wakes those who wait for entries, if there are more."""
        commit = self._running.core.raft.commit_index
        if commit > self._told:
            self._told = commit
            self._committed.set()
            self._committed = asyncio.Event()

    # ---- taking ----------------------------------------------------------------------------

    async def follow(self) -> None:
        """While this member is a learner that another one feeds, takes what that one has."""
        running = self._running
        raft = running.core.raft
        while True:
            source = source_of(self._node.member_id, raft.conf.learners)
            if not source or running.space.aside:
                await asyncio.sleep(running.timing.election_s)
                continue
            question = [self._node.member_id, raft.commit_index, raft.term]
            try:
                answer = await self._node.calls.ask(
                    source, _ENTRIES, question, 2 * running.timing.election_s
                )
                if answer is not None and not running.space.aside:
                    self._take(answer)
            except EtcdError as error:
                detach(error)
                await asyncio.sleep(running.timing.election_s)
            # What is committed meanwhile comes with the next answer.
            await asyncio.sleep(FOLLOWING_PAUSE_S)

    def _take(self, answer: Any) -> None:
        running = self._running
        try:
            message = from_wire(answer)
        except WireError as error:
            raise UNREADABLE_ANSWER from error
        if not isinstance(message, Append):
            raise UNREADABLE_ANSWER
        try:
            running.core.raft.take_committed(message)
        except InvariantBroken as error:
            running.loop.broken(error)
        running.loop.wake()
