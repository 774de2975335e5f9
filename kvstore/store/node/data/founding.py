"""Whether a member with an empty disk may begin. It asks the others first.

An empty disk is either a new one or a lost one, and nothing on it tells which. A member that begins
again under its old id has forgotten its votes and its entries. Together with another member that
lags behind, it could elect a leader that lacks acknowledged writes. So the others decide
(`transport.Standing`).

**If somebody has entries:** A member that has published its addresses has run before, and is
refused. For any other member, nobody can know: it may vote before a word about it is committed, and
members that remember its vote may be replaced or down. So nobody's memory counts. Instead the
leader has an entry E committed for this one question (`node.admission`), and names the term of E.
The newcomer has no vote left in it. That is safe even if the newcomer did run and lost its disk:

- E was proposed after the loss. So the majority Q that has E does not include the newcomer, and
  each member of Q has everything that stands before E.
- What the old disk had acknowledged stands before E. An entry of a newer leader might not. But the
  majority of that leader shares a member with Q, and that member would have refused E from the
  older leader.
- Every later leader has E, because its voters share a member with Q, and that is not the newcomer.
  So a forgotten vote elects nobody: the candidate that got it stood before there was E, in a later
  term. It accepts nothing from E's leader any more, and so it does not have E.
- In the terms up to that of E the newcomer does not vote again.
- A member that lags may count the voters of an earlier configuration, and might need no vote but
  the newcomer's. So the newcomer gives it only to logs with an entry of the term of E's leader
  (`votes_from_term`). They have all that this leader began with, and so what the old disk had
  acknowledged: that was to earlier leaders, as this one knows of nothing. That term is on the
  newcomer's disk before it has a log (`MemberFiles.begin`).

While nobody leads, the newcomer waits. Only one of an even number of voters need not wait, because
any two majorities of them share some other voter anyway. But these must still be the voters: half
of them have to name the same ones, and have no change of members in their logs that may have been
made. A majority that made one needed one of them, since it had at most the newcomer beside the
other half. Changes that leave the voters as they are do not matter here. Nor does the removal of
the joining member itself: any majority with it contains a majority of the voters without it.

**If nobody has entries:** Then a founder begins once a majority of the founders, itself included,
say so. It begins in the highest term that they name, because a candidate may hold its forgotten
vote. If every founder has had entries, this can only happen when a majority of the disks was lost.
One case cannot be told apart: a lost disk beside a founder that never had any entries, while all
others are silent. The leader warns until there is no such founder, and
docs/how-to/disaster-recovery.md says what
to do.

Members of the first versions tell nothing but the list of members, and do not answer before they
begin. If such a member has data, it lets in everybody who has not published addresses, as it always
did.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

from kvstore.store.machine.membership import Member
from kvstore.store.node.config import NodeConfig
from kvstore.store.node.errors import NotAMember, StartupError, how_to_replace
from kvstore.store.node.limits import (
    JOIN_ATTEMPT_PAUSE_S,
    LOOK_FOR_CLUSTER_S,
    WAITING_TOLD_S,
    WAITING_UNTOLD_S,
)
from kvstore.store.node.member_checks import cluster_id_of
from kvstore.store.node.transport import Cluster, PeerNetwork, Place, Standing
from raft.types import NO_NODE, HardState

__all__ = (
    "GENESIS",
    "Beginning",
    "Tell",
    "has_run",
    "may_begin",
    "may_join",
    "place_of",
    "refusal",
)

_LOG = logging.getLogger(__name__)

GENESIS = (1, 1)
"""Index and term of the state that the members of a new cluster begin with."""

Tell = Callable[[str], None]
"""Gets a text about the members for whom a start waits, or "" once it waits no more."""


def has_run(member: Member) -> bool:
    """Whether a member has published its addresses, which it does once it takes part."""
    return bool(member.client_urls)


def refusal(
    place: Place, member_id: int, members: Iterable[Member], config: NodeConfig
) -> NotAMember | None:
    """Why this member must not begin with its empty disk. None if nothing speaks against it."""
    if place.standing is Standing.REMOVED:
        return NotAMember(
            f"member {member_id:x} was removed from its cluster. To use this machine again, run "
            "`kvstore member add`, and start it with the flags that this prints."
        )
    if place.standing is not Standing.HAS_RUN:
        return None
    replace = how_to_replace(member_id, config.name, config.advertise_peer_urls, members)
    return NotAMember(
        f"member {member_id:x} has run in this cluster before, but its data directory "
        f"{config.data_dir} is empty: what it promised is lost. {replace}"
    )


def place_of(member_id: int, cluster: Cluster) -> Place:
    """This member's standing as the cluster tells it. For a first version, it
    follows from the members."""
    if cluster.place is not None:
        return cluster.place
    ran = any(each.id == member_id and has_run(each) for each in cluster.members)
    return Place(Standing.HAS_RUN if ran else Standing.LET_IN)


class Beginning(NamedTuple):
    """How a member begins."""

    hard_state: HardState
    leads: bool = False
    """The others leave the first election to this member, so that nobody has to wait for it."""
    votes_from_term: int = 0
    """The term of the leader that let this member in; 0 if none did."""


@asynccontextmanager
async def may_begin(
    config: NodeConfig,
    network: PeerNetwork,
    members: Mapping[int, Member],
    own_id: int,
    tell: Tell,
) -> AsyncIterator[Beginning]:
    """Waits until this founder may begin; raises NotAMember if it may not.

    The peer port answers until the end of the context. By then the files should be there.
    """
    if len(members) == 1:
        yield Beginning(HardState(term=GENESIS[1], vote=NO_NODE, commit=GENESIS[0]))
        return
    inquiry = _Inquiry(config, network, members, own_id, cluster_id_of(members))
    port = await network.wait(config, inquiry.answer)
    try:
        yield await inquiry.settle(tell)
    finally:
        await port.stop()


async def may_join(
    config: NodeConfig, network: PeerNetwork, cluster: Cluster, own_id: int, tell: Tell
) -> Beginning:
    """Waits until a member that was added may begin; raises NotAMember if it may not."""
    members = {member.id: member for member in cluster.members}
    inquiry = _Inquiry(config, network, members, own_id, cluster.cluster_id, joins=True)
    beginning = await inquiry.settle(tell)
    return beginning._replace(hard_state=beginning.hard_state._replace(commit=0))


def _have_entries(places: Iterable[Place]) -> bool:
    return any(place.standing is not Standing.EMPTY for place in places)


class _Inquiry:
    """Collects what the other members say, and decides by it."""

    def __init__(
        self,
        config: NodeConfig,
        network: PeerNetwork,
        members: Mapping[int, Member],
        own_id: int,
        cluster_id: int,
        *,
        joins: bool = False,
    ) -> None:
        """`members`: the founders, or (`joins`) those that there are now."""
        self._config = config
        self._network = network
        self._members = members
        self._cluster_id = cluster_id
        self._own_id = own_id
        self._joins = joins
        self._others = [member for member in members.values() if member.id != own_id]
        self._heard: dict[int, Cluster] = {}
        """The last word of each member."""
        self._trouble: dict[int, str] = {}
        """Why members cannot be asked although they are there."""
        self._asked: dict[int, None] = {}
        """The members that were asked, whether they answered or not."""
        self._running: set[int] = set()
        """The members that are known to run, so that their response is worth waiting for."""
        self._signs = {member.id: asyncio.Event() for member in self._others}
        """Set when a member has given a sign of life."""
        self._hasty = False
        """Silent members are not waited for any more."""
        self._outcome: asyncio.Future[Beginning] = asyncio.get_running_loop().create_future()

    def answer(self, asker: int) -> Cluster:
        """The answer to another member that has an empty disk."""
        if asker in self._signs:
            self._signs[asker].set()
        # A member that waits is in no term. What it has heard is not passed on, because that would
        # outlive its cause.
        running = [place for place in self._places().values() if place.term]
        standing = Standing.UNDECIDED if _have_entries(running) else Standing.EMPTY
        return Cluster(self._cluster_id, tuple(self._members.values()), Place(standing))

    async def settle(self, tell: Tell) -> Beginning:
        """Asks until the outcome is certain."""
        tasks = [asyncio.ensure_future(self._ask(member)) for member in self._others]
        tasks += [asyncio.ensure_future(self._probe(member)) for member in self._others]
        tasks.append(asyncio.ensure_future(self._say_what_it_waits_for(tell)))
        patience = asyncio.get_running_loop().call_later(LOOK_FOR_CLUSTER_S, self._hurry)
        try:
            return await self._outcome
        finally:
            patience.cancel()
            for task in tasks:
                task.cancel()
            tell("")

    async def _ask(self, member: Member) -> None:
        sign = self._signs[member.id]
        while not self._outcome.done():
            sign.clear()
            for url in member.peer_urls:
                try:
                    self._heard[member.id] = await self._network.fetch_cluster(url, self._own_id)
                    self._trouble.pop(member.id, None)
                    break
                except (OSError, EOFError, TimeoutError) as error:
                    _LOG.debug("no answer from %s: %s", url, error)
                    if member.id in self._foreign():
                        del self._heard[member.id]  # It may have been stopped for good.
                    if not isinstance(error, ConnectionRefusedError | TimeoutError):
                        self._trouble[member.id] = f"{url}: {error}"
            self._asked[member.id] = None
            self._judge()
            try:
                async with asyncio.timeout(JOIN_ATTEMPT_PAUSE_S):
                    await sign.wait()
            except TimeoutError:
                pass

    async def _probe(self, member: Member) -> None:
        """Finds out whether a slow member runs. It may be waiting for a leader that is gone, and
        must not be mistaken for one that is down. The member list needs no leader."""
        await asyncio.sleep(LOOK_FOR_CLUSTER_S / 2)
        for url in member.peer_urls:
            if self._joins or member.id in self._asked:
                return
            with suppress(OSError, EOFError, TimeoutError):
                await self._network.fetch_cluster(url)
                self._running.add(member.id)

    def _hurry(self) -> None:
        self._hasty = True
        self._judge()

    # ---- judging ---------------------------------------------------------------------------

    @property
    def _majority(self) -> int:
        return len(self._members) // 2 + 1

    def _places(self) -> dict[int, Place]:
        """The standings that members of the same cluster report."""
        return {
            member_id: place_of(self._own_id, cluster)
            for member_id, cluster in self._heard.items()
            if cluster.cluster_id == self._cluster_id
        }

    def _judge(self) -> None:
        """Checks whether enough was heard to decide."""
        if self._outcome.done():
            return
        places = self._places()
        refusal = self._refusal(places)
        if refusal is not None:
            self._outcome.set_exception(refusal)
            return
        admitted = {each: p for each, p in places.items() if p.standing is Standing.LET_IN}
        if admitted and self._is_enough(admitted):
            # A first version names no term, which is 0 here.
            term = max(place.term for place in admitted.values()) or GENESIS[1]
            led = max([place.term for place in admitted.values() if place.leader_id], default=0)
            self._begin(term, votes_from_term=led)
        elif (
            not self._joins
            and len(places) + 1 >= self._majority
            and not _have_entries(places.values())
            and self._claim() is None
            and self._running <= self._asked.keys()
            and (self._hasty or len(self._asked) == len(self._others))
        ):
            is_first = self._own_id < min(places)
            self._begin(max(place.term for place in places.values()), leads=is_first)

    def _is_enough(self, admitted: Mapping[int, Place]) -> bool:
        """Whether a leader has let this member in, or half of the voters, who agree on who votes.

        What a first version says is believed.
        """
        agreeing: Counter[frozenset[int]] = Counter()
        for member_id, place in admitted.items():
            told = self._heard[member_id]
            if place.leader_id or told.place is None:
                return True
            agreeing[frozenset(each.id for each in told.members if not each.is_learner)] += 1
        return any(2 * count >= len(voters) for voters, count in agreeing.items())

    def _begin(self, term: int, *, leads: bool = False, votes_from_term: int = 0) -> None:
        """Decides that this member begins. In a term that others have reached it may have voted
        before, so it begins there with a vote for itself."""
        term = max(term, GENESIS[1])
        vote = NO_NODE if term == GENESIS[1] else self._own_id
        hard_state = HardState(term, vote, commit=GENESIS[0])
        self._outcome.set_result(Beginning(hard_state, leads, votes_from_term))

    def _refusal(self, places: Mapping[int, Place]) -> StartupError | None:
        for member_id, place in places.items():
            members = self._heard[member_id].members
            found = refusal(place, self._own_id, members, self._config)
            if found is not None:
                return found
        return None

    def _foreign(self) -> dict[int, Cluster]:
        """The responses from addresses at which a member of another cluster runs."""
        heard = self._heard.items()
        return {each: cluster for each, cluster in heard if cluster.cluster_id != self._cluster_id}

    def _claim(self) -> tuple[Member, Cluster] | None:
        """The member at this address in another cluster that has data, and that cluster.

        It may be an old cluster that is being replaced. But it may also be this member's own,
        restored from a backup under new IDs, so no new cluster is bootstrapped while it runs.
        """
        own = set(self._config.advertise_peer_urls)
        for cluster in self._foreign().values():
            if _have_entries([place_of(self._own_id, cluster)]):
                for member in cluster.members:
                    if not own.isdisjoint(member.peer_urls):
                        return member, cluster
        return None

    def _describe_foreign(self) -> str:
        """Which addresses another cluster holds, and what the operator can do."""
        names = ", ".join(sorted(self._members[each].name for each in self._foreign()))
        text = (
            f"waiting for members of --initial-cluster that are in another cluster: {names}. That "
            "cluster has another --initial-cluster or --initial-cluster-token, or was restored "
            "from a backup. To bootstrap a new cluster, stop them and start them with the same "
            "flags as this member and empty data directories."
        )
        if (claim := self._claim()) is None:
            return text
        member, cluster = claim
        config = self._config
        replace = how_to_replace(
            member.id, config.name, config.advertise_peer_urls, cluster.members
        )
        return f"{text} To keep that cluster, where this address is member {member.id:x}: {replace}"

    # ---- telling people --------------------------------------------------------------------

    async def _say_what_it_waits_for(self, tell: Tell) -> None:
        await asyncio.sleep(WAITING_UNTOLD_S)
        said, since = "", 0.0
        while True:
            reason = self._reason()
            tell(reason)
            now = asyncio.get_running_loop().time()
            if reason != said or now - since >= WAITING_TOLD_S:
                said, since = reason, now
                _LOG.warning("%s", reason)
            await asyncio.sleep(WAITING_UNTOLD_S)

    def _reason(self) -> str:
        places = self._places()
        silent = [member for member in self._others if member.id not in self._heard]
        silent_ids = {member.id for member in silent}
        missing = " and ".join(f"{m.name} ({', '.join(m.peer_urls)})" for m in silent)
        missing += "".join(f"; {why}" for each, why in self._trouble.items() if each in silent_ids)
        if self._joins or _have_entries(places.values()):
            text = (
                "the disk of this member is empty, and its cluster has data: waiting for a leader "
                "that can say whether this member was a part of it before"
            )
            return f"{text}; no answer from {missing}" if silent else text
        if self._foreign():
            text = self._describe_foreign()
            return f"{text} No response from {missing}" if silent else text
        text = (
            f"a new cluster begins once {self._majority} of its {len(self._members)} founders say "
            f"that they have no data, and {len(places) + 1} do"
        )
        return f"{text}: waiting for {missing}" if silent else text
