"""Decides whether a member with an empty data directory may start, by querying its peers.

An empty disk may be new or may have lost its data, and the member cannot tell which. A member that
restarts under its old ID has lost its votes and entries. Together with a lagging member, it could
elect a leader that lacks acknowledged writes. The other members therefore decide
(`transport.JoinState`).

**If any member has entries:** a member that has published its client URLs has run before, and is
rejected. For any other member the history is unknowable: it can vote before any entry about it
commits, and the members that remember its vote may be down or replaced. The protocol therefore
relies on no member's memory. Instead, the leader commits an entry E for this request
(`member.membership.join_check`) and returns the term of E, in which the new member may not vote.
This is safe even if the new member did run before and lost its disk:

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
  The term is persisted before the WAL is created (`MemberFiles.begin_bootstrap`).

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
leader warns as long as such an initial member exists; see docs/reference/membership.md.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

from kvstore.base.tasks import running, wait_event
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.errors import NotAMemberError, StartupError, how_to_replace
from kvstore.store.member.limits import (
    BOOTSTRAP_WAIT_S,
    JOIN_RETRY_S,
    WAITING_LOG_DELAY_S,
    WAITING_LOG_INTERVAL_S,
)
from kvstore.store.member.membership.validator import cluster_id_of
from kvstore.store.member.transport import Cluster, JoinState, JoinStatus, PeerNetwork
from kvstore.store.statemachine.membership import MemberRecord
from raft.types import NO_NODE, HardState

_LOG = logging.getLogger(__name__)

GENESIS = (1, 1)
"""The index and term of a new cluster's initial state."""

ReportWaiting = Callable[[str], None]
"""Receives a description of what the startup is waiting for, or "" when the wait is over."""


async def report_progress(describe: Callable[[], str], report_waiting: ReportWaiting) -> None:
    """Reports and logs what the startup is waiting for, until it is canceled."""
    logged, logged_at = "", 0.0
    while True:
        await asyncio.sleep(WAITING_LOG_DELAY_S)
        reason = describe()
        report_waiting(reason)
        now = asyncio.get_running_loop().time()
        if reason != logged or now - logged_at >= WAITING_LOG_INTERVAL_S:
            logged, logged_at = reason, now
            _LOG.warning("%s", reason)


def has_run(member: MemberRecord) -> bool:
    """Returns whether a member has published its client URLs, which it does after joining."""
    return bool(member.client_urls)


def rejection(
    status: JoinStatus, member_id: int, members: Iterable[MemberRecord], config: MemberConfig
) -> NotAMemberError | None:
    """Returns the error that forbids this member to start without data, or None."""
    if status.state is JoinState.REMOVED:
        return NotAMemberError(
            f"member {member_id:x} was removed from its cluster. To reuse this host, run `kvstore "
            "member add` and start the member with the flags that it prints."
        )
    if status.state is not JoinState.HAS_RUN:
        return None
    replace = how_to_replace(member_id, config.name, config.advertise_peer_urls, members)
    return NotAMemberError(
        f"member {member_id:x} has run in this cluster before, but its data directory "
        f"{config.data_dir} is empty, so its votes and log entries are lost. {replace}"
    )


class Admission(NamedTuple):
    """The Raft state with which an admitted member starts."""

    hard_state: HardState
    campaigns_first: bool = False
    """Whether this member campaigns first, so that the first election needs no timeout."""
    votes_from_term: int = 0
    """The term of the leader that admitted this member, or 0."""


@asynccontextmanager
async def wait_to_bootstrap(
    config: MemberConfig,
    network: PeerNetwork,
    members: Mapping[int, MemberRecord],
    own_id: int,
    report_waiting: ReportWaiting,
) -> AsyncIterator[Admission]:
    """Waits until this initial member may start. Raises NotAMember if it is rejected.

    The peer port serves queries until the context exits. Create the member's files inside it.
    """
    if len(members) == 1:
        yield Admission(HardState(term=GENESIS[1], vote=NO_NODE, commit=GENESIS[0]))
        return
    survey = _PeerSurvey(config, network, members, own_id, cluster_id_of(members))
    port = await network.wait(config, survey.respond)
    try:
        yield await survey.decide(report_waiting)
    finally:
        await port.stop()


async def wait_to_join(
    config: MemberConfig,
    network: PeerNetwork,
    cluster: Cluster,
    own_id: int,
    report_waiting: ReportWaiting,
) -> Admission:
    """Waits until an added member may start. Raises NotAMember if it is rejected."""
    members = {member.id: member for member in cluster.members}
    survey = _PeerSurvey(config, network, members, own_id, cluster.cluster_id, joins=True)
    admission = await survey.decide(report_waiting)
    return admission._replace(hard_state=admission.hard_state._replace(commit=0))


def _have_entries(statuses: Iterable[JoinStatus]) -> bool:
    return any(status.state is not JoinState.EMPTY for status in statuses)


class _PeerSurvey:
    """Collects the responses of the other members and decides whether to start."""

    def __init__(
        self,
        config: MemberConfig,
        network: PeerNetwork,
        members: Mapping[int, MemberRecord],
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
        self._majority = len(members) // 2 + 1
        self._others = [member for member in members.values() if member.id != own_id]
        self._responses: dict[int, Cluster] = {}
        """The latest response from each member."""
        self._errors: dict[int, str] = {}
        """The errors of members that are reachable but could not be queried."""
        self._queried: dict[int, None] = {}
        """The members that have been queried, whether or not they responded."""
        self._running: set[int] = set()
        """The members that are known to be running, so that their response is worth waiting for."""
        self._contacted = {member.id: asyncio.Event() for member in self._others}
        """Set when the member contacts this one."""
        self._timed_out = False
        """Whether the wait for unresponsive members has timed out."""
        self._outcome: asyncio.Future[Admission] = asyncio.get_running_loop().create_future()

    def respond(self, requester_id: int) -> Cluster:
        """Returns the response to another member that has no data."""
        if requester_id in self._contacted:
            self._contacted[requester_id].set()
        # A waiting member reports no term. Ignore second-hand reports from such members, because
        # they could circulate after their cause is gone.
        started = [status for status in self._statuses().values() if status.term]
        state = JoinState.UNDECIDED if _have_entries(started) else JoinState.EMPTY
        return Cluster(self._cluster_id, tuple(self._members.values()), JoinStatus(state))

    async def decide(self, report_waiting: ReportWaiting) -> Admission:
        """Polls the other members until the outcome is certain."""
        timer = asyncio.get_running_loop().call_later(BOOTSTRAP_WAIT_S, self._on_timeout)
        try:
            with running(
                *map(self._poll, self._others),
                *map(self._probe, self._others),
                report_progress(self._reason, report_waiting),
            ):
                return await self._outcome
        finally:
            timer.cancel()
            report_waiting("")

    async def _poll(self, member: MemberRecord) -> None:
        contacted = self._contacted[member.id]
        while not self._outcome.done():
            contacted.clear()
            has_responded = False
            for url in member.peer_urls:
                try:
                    self._responses[member.id] = await self._network.fetch_cluster(
                        url, self._own_id
                    )
                    self._errors.pop(member.id, None)
                    has_responded = True
                    break
                except (OSError, EOFError, TimeoutError) as error:
                    _LOG.debug("no response from %s: %s", url, error)
                    if member.id in self._foreign():
                        del self._responses[member.id]  # It may have been stopped permanently.
                    if not isinstance(error, ConnectionRefusedError | TimeoutError):
                        self._errors[member.id] = f"{url}: {error}"
            self._queried[member.id] = None
            self._evaluate()
            # Query a member at once when it comes up. If every contact had that effect, two
            # waiting members would query each other without pause.
            await wait_event(asyncio.Event() if has_responded else contacted, JOIN_RETRY_S)

    async def _probe(self, member: MemberRecord) -> None:
        """Checks whether a slow member is running, with a query that needs no leader.

        The member may be waiting for a lost leader, and must not be considered down.
        """
        await asyncio.sleep(BOOTSTRAP_WAIT_S / 2)
        for url in member.peer_urls:
            if self._joins or member.id in self._queried:
                return
            with suppress(OSError, EOFError, TimeoutError):
                await self._network.fetch_cluster(url)
                self._running.add(member.id)

    def _on_timeout(self) -> None:
        self._timed_out = True
        self._evaluate()

    # ---- deciding --------------------------------------------------------------------------

    def _statuses(self) -> dict[int, JoinStatus]:
        """Returns this member's status as reported by each member of the same cluster."""
        return {
            member_id: cluster.requested_status
            for member_id, cluster in self._responses.items()
            if cluster.cluster_id == self._cluster_id
        }

    def _evaluate(self) -> None:
        """Resolves the outcome if the responses so far are sufficient."""
        if self._outcome.done():
            return
        statuses = self._statuses()
        rejection = self._rejection(statuses)
        if rejection is not None:
            self._outcome.set_exception(rejection)
            return
        admitted = {each: p for each, p in statuses.items() if p.state is JoinState.ADMITTED}
        if admitted and self._is_enough(admitted):
            term = max(status.term for status in admitted.values())
            leader_term = max(
                [status.term for status in admitted.values() if status.leader_id], default=0
            )
            self._admit(term, votes_from_term=leader_term)
        elif (
            not self._joins
            and len(statuses) + 1 >= self._majority
            and not _have_entries(statuses.values())
            and self._claim() is None
            and self._running <= self._queried.keys()
            and (self._timed_out or len(self._queried) == len(self._others))
        ):
            is_first = self._own_id < min(statuses)
            self._admit(max(status.term for status in statuses.values()), campaigns_first=is_first)

    def _is_enough(self, admitted: Mapping[int, JoinStatus]) -> bool:
        """Returns whether a leader, or half of an agreed voter set, has admitted this member."""
        agreeing: Counter[frozenset[int]] = Counter()
        for member_id, status in admitted.items():
            if status.leader_id:
                return True
            response = self._responses[member_id]
            agreeing[frozenset(each.id for each in response.members if not each.is_learner)] += 1
        return any(2 * count >= len(voters) for voters, count in agreeing.items())

    def _admit(self, term: int, *, campaigns_first: bool = False, votes_from_term: int = 0) -> None:
        """Resolves the outcome as admitted.

        If the cluster has advanced beyond the initial term, this member may already have voted in
        that term, so it records a vote for itself.
        """
        term = max(term, GENESIS[1])
        vote = NO_NODE if term == GENESIS[1] else self._own_id
        hard_state = HardState(term, vote, commit=GENESIS[0])
        self._outcome.set_result(Admission(hard_state, campaigns_first, votes_from_term))

    def _rejection(self, statuses: Mapping[int, JoinStatus]) -> StartupError | None:
        errors = (
            rejection(status, self._own_id, self._responses[member_id].members, self._config)
            for member_id, status in statuses.items()
        )
        return next(filter(None, errors), None)

    def _foreign(self) -> dict[int, Cluster]:
        """Returns the responses from members of other clusters."""
        responses = self._responses.items()
        return {
            each: cluster for each, cluster in responses if cluster.cluster_id != self._cluster_id
        }

    def _claim(self) -> tuple[MemberRecord, Cluster] | None:
        """Returns (member, cluster) if another cluster with data lists this member's address.

        That may be an old cluster that is being replaced. It may also be this member's own cluster,
        restored from a backup under new IDs, so no new cluster is bootstrapped while it runs.
        """
        own = set(self._config.advertise_peer_urls)
        for cluster in self._foreign().values():
            if _have_entries([cluster.requested_status]):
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

    def _reason(self) -> str:
        statuses = self._statuses()
        unresponsive = [member for member in self._others if member.id not in self._responses]
        unresponsive_ids = {member.id for member in unresponsive}
        missing = " and ".join(f"{m.name} ({', '.join(m.peer_urls)})" for m in unresponsive)
        missing += "".join(
            f"; {error}" for each, error in self._errors.items() if each in unresponsive_ids
        )
        if self._joins or _have_entries(statuses.values()):
            text = (
                "this member's data directory is empty, but its cluster has data: waiting for a "
                "leader to confirm that this member has not run before"
            )
            return f"{text}; no response from {missing}" if unresponsive else text
        if self._foreign():
            text = self._describe_foreign()
            return f"{text} No response from {missing}" if unresponsive else text
        text = (
            f"bootstrapping requires {self._majority} of the {len(self._members)} initial members "
            f"to report that they have no data ({len(statuses) + 1} so far)"
        )
        return f"{text}: waiting for {missing}" if unresponsive else text
