"""Decides whether a member with an empty data directory may start, by querying its peers.

An empty disk may be new or may have lost its data, and the member cannot tell which. A member that
restarts under its old ID has lost its votes and entries. Together with a lagging member, it could
elect a leader that lacks acknowledged writes. The other members therefore decide
(`transport.Standing`).

**If any member has entries:** a member that has published its client URLs has run before, and is
rejected. For any other member the history is unknowable: it can vote before any entry about it
commits, and the members that remember its vote may be down or replaced. The protocol therefore
relies on no member's memory. Instead, the leader commits an entry E for this request
(`node.admission`) and returns the term of E, in which the new member may not vote. This is safe
even if the new member did run before and lost its disk:

- E was proposed after the loss. The majority Q that stores E therefore excludes the new member, and
  every member of Q has all entries before E.
- Every entry that the old disk acknowledged precedes E. The only exception would be an entry of a
  newer leader, but that leader's majority overlaps Q, and the shared member would have rejected E
  from the older leader.
- Every later leader has E, because its voters overlap Q in a member other than the new one. A lost
  vote therefore cannot elect a leader: its candidate campaigned in a later term before E existed,
  accepts no more entries from E's leader, and so lacks E.
- The new member does not vote again in any term up to that of E.
- A lagging member may use the voters of an earlier configuration, and might need only the new
  member's vote. The new member therefore votes only for logs that contain an entry from the term of
  E's leader (`votes_from_term`). Such logs contain all entries that this leader started with. These
  include everything that the old disk acknowledged, because it acknowledged nothing to this leader.
  The term is persisted before the WAL is created (`MemberFiles.begin`).

While there is no leader, the new member waits. The exception is one of an even number of voters,
because any two majorities then share another voter anyway. The voter set must be certain, however:
half of the voters must report the same set and have no possibly committed membership change in
their logs. Any majority that committed a change includes one of them, because otherwise it has at
most the other half, the new member included. Changes that keep the same voters are irrelevant. So
is the removal of the new member itself: any majority that includes it contains a majority of the
remaining voters.

**If no member has entries:** an initial member starts once a majority of the initial members,
including itself, report that they have none. It starts in the highest term that they report,
because a candidate may hold its lost vote. If every initial member once had entries, this can
happen only after a majority of the disks was lost. One case cannot be detected: a member that lost
its disk meets an initial member that never had entries, while all others are unreachable. The
leader warns as long as such an initial member exists; see docs/how-to/disaster-recovery.md.

The earliest versions report only the member list, and do not respond before they have started. If
such a member has data, it admits any member that has not published client URLs.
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
"""The index and term of a new cluster's initial state."""

Tell = Callable[[str], None]
"""Receives a description of what the startup is waiting for, or "" when the wait is over."""


def has_run(member: Member) -> bool:
    """Returns whether a member has published its client URLs, which it does after joining."""
    return bool(member.client_urls)


def refusal(
    place: Place, member_id: int, members: Iterable[Member], config: NodeConfig
) -> NotAMember | None:
    """Returns the error that forbids this member to start without data, or None."""
    if place.standing is Standing.REMOVED:
        return NotAMember(
            f"member {member_id:x} was removed from its cluster. To reuse this host, run `kvstore "
            "member add` and start the member with the flags that it prints."
        )
    if place.standing is not Standing.HAS_RUN:
        return None
    replace = how_to_replace(member_id, config.name, config.advertise_peer_urls, members)
    return NotAMember(
        f"member {member_id:x} has run in this cluster before, but its data directory "
        f"{config.data_dir} is empty, so its votes and log entries are lost. {replace}"
    )


def place_of(member_id: int, cluster: Cluster) -> Place:
    """Returns a member's status from a response. For old peers, the member list implies it."""
    if cluster.place is not None:
        return cluster.place
    ran = any(each.id == member_id and has_run(each) for each in cluster.members)
    return Place(Standing.HAS_RUN if ran else Standing.LET_IN)


class Beginning(NamedTuple):
    """The Raft state with which an admitted member starts."""

    hard_state: HardState
    leads: bool = False
    """Whether this member campaigns first, so that the first election needs no timeout."""
    votes_from_term: int = 0
    """The term of the leader that admitted this member, or 0."""


@asynccontextmanager
async def may_begin(
    config: NodeConfig,
    network: PeerNetwork,
    members: Mapping[int, Member],
    own_id: int,
    tell: Tell,
) -> AsyncIterator[Beginning]:
    """Waits until this initial member may start. Raises NotAMember if it is rejected.

    The peer port serves queries until the context exits. Create the member's files inside it.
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
    """Waits until an added member may start. Raises NotAMember if it is rejected."""
    members = {member.id: member for member in cluster.members}
    inquiry = _Inquiry(config, network, members, own_id, cluster.cluster_id, joins=True)
    beginning = await inquiry.settle(tell)
    return beginning._replace(hard_state=beginning.hard_state._replace(commit=0))


def _have_entries(places: Iterable[Place]) -> bool:
    return any(place.standing is not Standing.EMPTY for place in places)


class _Inquiry:
    """Collects the responses of the other members and decides whether to start."""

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
        """`members` are the initial members or, with `joins`, the current members."""
        self._config = config
        self._network = network
        self._members = members
        self._cluster_id = cluster_id
        self._own_id = own_id
        self._joins = joins
        self._others = [member for member in members.values() if member.id != own_id]
        self._heard: dict[int, Cluster] = {}
        """The latest response from each member."""
        self._trouble: dict[int, str] = {}
        """The errors of members that are reachable but could not be queried."""
        self._asked: dict[int, None] = {}
        """The members that have been queried, whether or not they responded."""
        self._running: set[int] = set()
        """The members that are known to be running, so that their response is worth waiting for."""
        self._signs = {member.id: asyncio.Event() for member in self._others}
        """Set when the member contacts this one."""
        self._hasty = False
        """Whether the wait for unresponsive members has timed out."""
        self._outcome: asyncio.Future[Beginning] = asyncio.get_running_loop().create_future()

    def answer(self, asker: int) -> Cluster:
        """Returns the response to another member that has no data."""
        if asker in self._signs:
            self._signs[asker].set()
        # A waiting member reports no term. Ignore second-hand reports from such members, because
        # they could circulate after their cause is gone.
        running = [place for place in self._places().values() if place.term]
        standing = Standing.UNDECIDED if _have_entries(running) else Standing.EMPTY
        return Cluster(self._cluster_id, tuple(self._members.values()), Place(standing))

    async def settle(self, tell: Tell) -> Beginning:
        """Polls the other members until the outcome is certain."""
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
                    _LOG.debug("no response from %s: %s", url, error)
                    if member.id in self._foreign():
                        del self._heard[member.id]  # It may have been stopped permanently.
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
        """Checks whether a slow member is running, with a query that needs no leader.

        The member may be waiting for a lost leader, and must not be considered down.
        """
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

    # ---- deciding --------------------------------------------------------------------------

    @property
    def _majority(self) -> int:
        return len(self._members) // 2 + 1

    def _places(self) -> dict[int, Place]:
        """Returns this member's status as reported by each member of the same cluster."""
        return {
            member_id: place_of(self._own_id, cluster)
            for member_id, cluster in self._heard.items()
            if cluster.cluster_id == self._cluster_id
        }

    def _judge(self) -> None:
        """Resolves the outcome if the responses so far are sufficient."""
        if self._outcome.done():
            return
        places = self._places()
        refusal = self._refusal(places)
        if refusal is not None:
            self._outcome.set_exception(refusal)
            return
        admitted = {each: p for each, p in places.items() if p.standing is Standing.LET_IN}
        if admitted and self._is_enough(admitted):
            # The earliest versions report no term, which appears as 0.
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
        """Returns whether this member was admitted by a leader, or by half of an agreed voter set.

        An admission by one of the earliest versions is sufficient too.
        """
        agreeing: Counter[frozenset[int]] = Counter()
        for member_id, place in admitted.items():
            told = self._heard[member_id]
            if place.leader_id or told.place is None:
                return True
            agreeing[frozenset(each.id for each in told.members if not each.is_learner)] += 1
        return any(2 * count >= len(voters) for voters, count in agreeing.items())

    def _begin(self, term: int, *, leads: bool = False, votes_from_term: int = 0) -> None:
        """Resolves the outcome as admitted.

        If the cluster has advanced beyond the initial term, this member may already have voted in
        that term, so it records a vote for itself.
        """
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
        """Returns the responses from members of other clusters."""
        heard = self._heard.items()
        return {each: cluster for each, cluster in heard if cluster.cluster_id != self._cluster_id}

    def _claim(self) -> tuple[Member, Cluster] | None:
        """Returns (member, cluster) if another cluster with data lists this member's address.

        That may be an old cluster that is being replaced. It may also be this member's own cluster,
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
        """Describes which members belong to another cluster, and how to resolve that."""
        names = ", ".join(sorted(self._members[each].name for each in self._foreign()))
        text = (
            f"waiting for members of --initial-cluster that are in another cluster: {names}. That "
            "cluster has a different --initial-cluster or --initial-cluster-token, or was "
            "restored from a backup. To bootstrap a new cluster, stop those members and restart "
            "them with the same flags as this member and empty data directories."
        )
        if (claim := self._claim()) is None:
            return text
        member, cluster = claim
        config = self._config
        replace = how_to_replace(
            member.id, config.name, config.advertise_peer_urls, cluster.members
        )
        return f"{text} To keep that cluster, where this address is member {member.id:x}: {replace}"

    # ---- progress messages -----------------------------------------------------------------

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
                "this member's data directory is empty, but its cluster has data: waiting for a "
                "leader to confirm that this member has not run before"
            )
            return f"{text}; no response from {missing}" if silent else text
        if self._foreign():
            text = self._describe_foreign()
            return f"{text} No response from {missing}" if silent else text
        text = (
            f"bootstrapping requires {self._majority} of the {len(self._members)} initial members "
            f"to report that they have no data ({len(places) + 1} so far)"
        )
        return f"{text}: waiting for {missing}" if silent else text
