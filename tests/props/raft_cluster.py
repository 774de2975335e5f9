"""An in-memory Raft cluster with virtual disks, a faulty network and crashes.

Invariants are checked after every step. The oracle keeps independent records (votes on the wire,
applied entries, disk contents) and does not rely on the nodes' own reports.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from random import Random

from raft.errors import ConfChangeRejected, NotLeader, ProposalDropped, TransferRejected
from raft.messages import (
    Append,
    AppendReply,
    InstallSnapshot,
    Message,
    RequestVote,
    VoteReply,
    from_wire,
    to_wire,
)
from raft.node import Config, Persist, RaftNode, Ready
from raft.types import (
    EMPTY_HARD_STATE,
    ConfChange,
    ConfChangeKind,
    ConfState,
    Entry,
    EntryKind,
    Fetch,
    HardState,
    Role,
    SnapshotMeta,
)
from tests.golden.runner_raft import unloaded_log_of

__all__ = ("Cluster", "Faults")


@dataclass
class Faults:
    """Fault probabilities per event or step."""

    drop: float = 0.0
    duplicate: float = 0.0
    straggle: float = 0.0
    """The probability that a message is delayed for a very long time."""
    max_delay: int = 2
    crash: float = 0.0
    partition: float = 0.0
    churn: float = 0.0
    compact: float = 0.0
    slow_disk: float = 0.1
    transfer: float = 0.0
    pause: float = 0.0
    ambush: float = 0.0
    """The probability of crashing the leader while partitioning another node."""

    @classmethod
    def drawn(cls, random: Random) -> Faults:
        """Returns a different fault mix per seed, because a uniform one hides rare combinations."""
        pick = random.choice
        return cls(
            drop=pick((0.0, 0.02, 0.15)),
            duplicate=pick((0.0, 0.05)),
            straggle=pick((0.0, 0.02, 0.1)),
            max_delay=pick((1, 3, 8)),
            crash=pick((0.0, 0.01, 0.03)),
            partition=pick((0.0, 0.02, 0.06)),
            churn=pick((0.0, 0.05, 0.2)),
            compact=pick((0.0, 0.05)),
            slow_disk=pick((0.1, 0.5, 0.9)),
            transfer=pick((0.0, 0.02)),
            pause=pick((0.0, 0.02)),
            ambush=pick((0.0, 0.02)),
        )


@dataclass
class Disk:
    """A node's durable state and its state machine."""

    hard_state: HardState
    base: tuple[int, int]
    entries: list[Entry]
    snapshot: SnapshotMeta
    applied: int
    conf: ConfState
    removed: bool = False
    synced: HardState = EMPTY_HARD_STATE
    """The synced hard state. A commit index alone is synced only with the next entries."""

    def lose(self) -> None:
        """Simulates a power loss, which resets the state machine to the snapshot."""
        self.hard_state = self.synced
        self.applied, self.conf = self.snapshot.index, self.snapshot.conf

    def write(self, persist: Persist) -> None:
        meta = persist.snapshot
        if meta is not None:
            self.base, self.entries = (meta.index, meta.term), []
            self.snapshot, self.applied, self.conf = meta, meta.index, meta.conf
        if persist.entries:
            keep = persist.entries[0].index - self.base[0] - 1
            assert 0 <= keep <= len(self.entries), "a Persist leaves a hole in the log"
            self.entries[keep:] = persist.entries
        if persist.hard_state is not None:
            new, old = persist.hard_state, self.hard_state
            assert (new.term, new.commit) >= (old.term, old.commit)[:1], "term went back"
            assert new.term > old.term or new.vote == old.vote or not old.vote, "voted twice"
            assert new.commit >= old.commit, "commit went back on disk"
            self.hard_state = new
        if persist.must_sync:
            self.synced = self.hard_state

    def term_at(self, index: int) -> int | None:
        if index == self.base[0]:
            return self.base[1]
        offset = index - self.base[0] - 1
        return self.entries[offset].term if 0 <= offset < len(self.entries) else None

    @property
    def last(self) -> int:
        return self.base[0] + len(self.entries)


@dataclass
class Server:
    node: RaftNode
    disk: Disk
    writing: Persist | None = None
    to_apply: list[Entry] = field(default_factory=list)
    to_fetch: list[Fetch] = field(default_factory=list)
    paused: int = 0


class Cluster:
    """The nodes, network and oracle. All randomness comes from one seed."""

    def __init__(self, seed: int, size: int, faults: Faults | None = None) -> None:
        self.random = Random(seed)
        self.faults = faults or Faults.drawn(self.random)
        # Without either option, a node unaware of its removal disrupts the cluster forever (R7).
        both = ((True, True), (True, True), (True, False), (False, True))
        self.pre_vote, self.check_quorum = self.random.choice(both)
        self.now = 0
        self.healed = False
        """Whether clocks tick evenly. A randomly stalled clock could otherwise depose the
        leader."""
        self.counts: Counter[str] = Counter()
        self.wire: list[tuple[int, int, Message]] = []
        self.sequence = 0
        self.relayed: list[tuple[int, Append]] = []
        """Appends relayed to learners, with their delivery times."""
        self.broken_links: set[frozenset[int]] = set()
        self.serial = 0
        self.context = 0
        # The oracle's records.
        self.leaders: dict[int, int] = {}
        self.votes: dict[tuple[int, int], int] = {}
        self.committed: dict[int, Entry] = {}
        self.proposed: Counter[bytes] = Counter()
        """How many more times each payload may be committed."""
        self.confs: dict[int, ConfState] = {}
        self.floor: dict[int, int] = {}
        self.reads: dict[tuple[int, int], int] = {}
        self.terms: dict[int, tuple[int, int]] = {}
        self.seen_commit: dict[int, int] = {}
        self.servers: dict[int, Server] = {}
        self.first_conf = ConfState(tuple(range(1, size + 1)))
        self.confs[0] = self.first_conf
        for node_id in self.first_conf.voters:
            self._boot(node_id, self.first_conf)

    # -- servers

    def _boot(self, node_id: int, conf: ConfState) -> None:
        snapshot = SnapshotMeta(0, 0, conf)
        disk = Disk(EMPTY_HARD_STATE, (0, 0), [], snapshot, 0, conf)
        self.servers[node_id] = Server(self._node(node_id, disk), disk)

    def _node(self, node_id: int, disk: Disk) -> RaftNode:
        config = Config(
            node_id,
            max_append_bytes=200,
            max_inflight_appends=8,
            pre_vote=self.pre_vote,
            check_quorum=self.check_quorum,
            random=Random(self.random.random()).randrange,
        )
        in_files = self.random.randint(0, len(disk.entries))
        unloaded = disk.entries[:in_files]
        return RaftNode(
            config,
            hard_state=disk.hard_state,
            conf=disk.conf,
            snapshot=(unloaded[-1].index, unloaded[-1].term) if unloaded else disk.base,
            entries=disk.entries[in_files:],
            applied=disk.applied,
            unloaded=unloaded_log_of(disk.base, unloaded),
        )

    def crash(self, node_id: int) -> None:
        """Restarts a node immediately, losing its memory and any write in progress."""
        server = self.servers[node_id]
        if server.writing is not None and self.random.random() < 0.5:
            # The write reached the disk, but its completion was never reported.
            self._write(server, server.writing)
        if self.random.random() < 0.3:
            server.disk.lose()
            self.counts["power loss"] += 1
        self.counts["crash"] += 1
        self.servers[node_id] = Server(self._node(node_id, server.disk), server.disk)
        self.seen_commit.pop(node_id, None)
        self.reads = {key: value for key, value in self.reads.items() if key[0] != node_id}

    def _write(self, server: Server, persist: Persist) -> None:
        if persist.snapshot is not None:
            self.counts["snapshot"] += 1
            self._check_meta(persist.snapshot)
        server.disk.write(persist)

    # -- stepping

    def step(self) -> None:
        """Advances all nodes by one unit of virtual time."""
        self.now += 1
        self._deliver()
        self._deliver_relayed()
        for node_id in sorted(self.servers):
            server = self.servers[node_id]
            if server.paused:
                server.paused -= 1
                if not server.paused:
                    for _ in range(30):
                        server.node.tick()
                continue
            if self.now % 2 if self.healed else self.random.random() < 0.5:
                server.node.tick()
            self._run_node(node_id, server)
        self._check_all()

    def _run_node(self, node_id: int, server: Server) -> None:
        roll = self.random.random
        if server.writing is not None and roll() >= self.faults.slow_disk:
            persist, server.writing = server.writing, None
            self._write(server, persist)
            server.node.persisted(persist)
        if server.to_fetch and roll() < 0.7:
            self._fetch(server, server.to_fetch.pop(0))
        if server.to_apply and roll() < 0.7:
            self._apply(node_id, server)
        if server.node.has_lagging_learners and roll() < 0.5:
            server.node.replicate_to_learners(self.random.randint(1, 3))
            self.counts["fed"] += 1
        if server.node.has_ready():
            self._take(node_id, server, server.node.ready())

    def _take(self, node_id: int, server: Server, ready: Ready) -> None:
        if ready.persist is not None:
            assert server.writing is None, "two Persists outstanding"
            server.writing = ready.persist
        for message in ready.messages:
            self._check_promise(message, server)
            self._send(message)
        for entry in ready.committed:
            assert server.disk.term_at(entry.index) == entry.term, (
                "entry returned for applying before it was on disk"
            )
        server.to_apply += ready.committed
        server.to_fetch += ready.fetches
        for read in ready.reads:
            floor = self.reads.pop((node_id, read.context), None)
            if read.index is not None and floor is not None:
                assert read.index >= floor, f"stale read: {read.index} < {floor}"
                self.counts["read"] += 1
        for peer in ready.snapshot_targets:
            self._send_snapshot(server, peer)

    def _fetch(self, server: Server, fetch: Fetch) -> None:
        """Completes a fetch with a random number of entries, at least one if any remain."""
        disk = server.disk
        at = fetch.first - disk.base[0] - 1
        last = self.random.randint(fetch.first, fetch.last)
        entries = disk.entries[at : last - disk.base[0]] if at >= 0 else []
        server.node.fetched(fetch, entries)
        self.counts["fetched for itself" if fetch.peer == server.node.node_id else "fetched"] += 1

    def _send_snapshot(self, server: Server, peer: int) -> None:
        if self.random.random() < 0.2:
            server.node.report_snapshot(peer, None)
            return
        disk = server.disk
        term = disk.term_at(disk.applied)
        assert term is not None
        meta = SnapshotMeta(disk.applied, term, disk.conf)
        self._send(server.node.snapshot_message(peer, meta))
        server.node.report_snapshot(peer, meta.index)

    def _apply(self, node_id: int, server: Server) -> None:
        batch = server.to_apply[: self.random.randint(1, 4)]
        del server.to_apply[: len(batch)]
        for entry in batch:
            disk = server.disk
            if entry.index <= disk.applied:
                continue
            assert entry.index == disk.applied + 1, "entries applied out of order"
            if entry.index not in self.committed:
                self._record_entry(entry)
            recorded = self.committed[entry.index]
            assert recorded == entry, f"committed {recorded} became {entry}"
            if entry.kind == EntryKind.CONF_CHANGE:
                self._apply_change(server, entry)
            disk.applied = entry.index
        server.node.applied_to(server.disk.applied)
        self.counts["applied"] += len(batch)

    def _record_entry(self, entry: Entry) -> None:
        self.committed[entry.index] = entry
        if entry.data in self.proposed:
            assert self.proposed[entry.data], (
                f"{entry} was committed more often than it was proposed"
            )
            self.proposed[entry.data] -= 1

    def _apply_change(self, server: Server, entry: Entry) -> None:
        """Applies a membership change. Every state machine rejects a sixth voter."""
        disk, change = server.disk, ConfChange.decode(entry.data)
        adds = change.kind is ConfChangeKind.ADD_VOTER and change.node_id not in disk.conf.voters
        if adds and len(disk.conf.voters) >= 5:
            server.node.reject_conf_change()
            self.counts["rejected"] += 1
        else:
            disk.conf = server.node.apply_conf_change(change)
            self.counts["conf"] += 1
        assert self.confs.setdefault(entry.index, disk.conf) == disk.conf

    # -- network

    def _send(self, message: Message) -> None:
        roll = self.random.random
        if roll() < self.faults.drop:
            return
        copies = 2 if roll() < self.faults.duplicate else 1
        for _ in range(copies):
            self.sequence += 1
            slow = roll() < self.faults.straggle
            due = self.now + self.random.randint(1, 120 if slow else self.faults.max_delay)
            self.wire.append((due, self.sequence, from_wire(to_wire(message))))

    def _deliver(self) -> None:
        due = sorted(item for item in self.wire if item[0] <= self.now)
        self.wire = [item for item in self.wire if item[0] > self.now]
        for _, _, message in due:
            server = self.servers.get(message.to)
            if server is None or server.paused:
                continue
            if frozenset((message.sender, message.to)) in self.broken_links:
                continue
            server.node.step(message)

    def partition(self) -> None:
        """Breaks a random set of links, or heals all of them."""
        if self.broken_links or self.random.random() < 0.3:
            self.broken_links = set()
            return
        ids = sorted(self.servers)
        if self.random.random() < 0.5:
            side = set(self.random.sample(ids, self.random.randint(1, len(ids))))
            self.broken_links = {frozenset((a, b)) for a in side for b in ids if b not in side}
        else:
            pairs = [frozenset((a, b)) for a in ids for b in ids if a < b]
            self.broken_links = set(self.random.sample(pairs, len(pairs) // 3))
        self.counts["partition"] += 1

    def ambush(self) -> None:
        """Crashes the leader and isolates a random node."""
        leader = self.leader()
        if leader is None:
            return
        self.crash(leader.node_id)
        others = sorted(self.servers)
        alone = self.random.choice(others)
        self.broken_links = {frozenset((alone, other)) for other in others if other != alone}
        self.counts["ambush"] += 1

    # -- load and faults

    def disturb(self) -> None:
        """Injects random faults and load on a random node."""
        roll, faults = self.random.random, self.faults
        node_id = self.random.choice(sorted(self.servers))
        server = self.servers[node_id]
        node = server.node
        if roll() < faults.crash:
            self.crash(node_id)
            return
        if roll() < faults.pause:
            server.paused = self.random.choice((10, 40, 100))
            self.counts["pause"] += 1
        if roll() < faults.partition:
            self.partition()
        if roll() < faults.ambush:
            self.ambush()
            return
        if roll() < faults.compact and server.disk.applied > server.disk.base[0]:
            self._compact(server)
        if roll() < faults.compact:
            node.unload_log(self.random.randint(0, node.stable_index))
        if roll() < faults.transfer and node.role is Role.LEADER:
            try:
                node.transfer_leader(self.random.choice(node.conf.voters))
                self.counts["transfer"] += 1
            except TransferRejected, NotLeader:
                pass
        if roll() < faults.churn:
            self._churn(node)
        if not server.paused:
            self._relay(node)
            self._load(node_id, node)
            if roll() < 0.5:
                # Do this before it receives any message, while a resumed leader still believes that
                # it leads.
                self._run_node(node_id, server)

    def _relay(self, node: RaftNode) -> None:
        """Has a learner fetch committed entries from a random node, with a random delay."""
        if node.node_id not in node.conf.learners:
            return
        other = self.servers[self.random.choice(sorted(self.servers))].node
        found = other.committed_after(node.node_id, node.commit_index, node.term)
        if found is not None:
            self.relayed.append((self.now + self.random.choice((0, 3, 30, 100)), found))

    def _deliver_relayed(self) -> None:
        due = [message for at, message in self.relayed if at <= self.now]
        self.relayed = [(at, message) for at, message in self.relayed if at > self.now]
        for message in due:
            self.servers[message.to].node.take_committed(message)
            self.counts["passed on"] += 1

    def _load(self, node_id: int, node: RaftNode) -> None:
        if self.random.random() < 0.3:
            self.serial += 1
            data, times = b"%d" % self.serial, self.random.randint(1, 3)
            try:
                node.propose([data] * times)
                self.proposed[data] = times
                self.counts["proposed"] += 1
            except ProposalDropped:
                self.counts["dropped"] += 1
        if self.random.random() < 0.2:
            self.context += 1
            self.reads[(node_id, self.context)] = max(self.committed, default=0)
            node.read_index(self.context)

    def _compact(self, server: Server) -> None:
        disk, node = server.disk, server.node
        index = self.random.randint(disk.base[0], min(disk.applied, node.applied_index))
        term = disk.term_at(index)
        if term is None or server.writing is not None:
            return
        conf_index = max(at for at in self.confs if at <= index)
        del disk.entries[: index - disk.base[0]]
        disk.base = (index, term)
        disk.snapshot = SnapshotMeta(index, term, self.confs[conf_index])
        node.compact_log(index)
        self.counts["compact"] += 1

    def _churn(self, node: RaftNode) -> None:
        node_id = self.random.randint(1, 6)
        kinds = (ConfChangeKind.ADD_VOTER, ConfChangeKind.ADD_LEARNER, ConfChangeKind.REMOVE)
        change = ConfChange(self.random.choice(kinds), node_id)
        if len(node.conf.voters) <= 2 and change.kind is ConfChangeKind.REMOVE:
            return
        try:
            node.propose_conf_change(change)
        except ConfChangeRejected:
            return
        if node_id not in self.servers:
            self._boot(node_id, self.first_conf)

    # -- the oracle

    def _check_promise(self, message: Message, server: Server) -> None:
        disk = server.disk
        match message:
            case VoteReply(granted=True):
                assert (disk.hard_state.term, disk.hard_state.vote) == (message.term, message.to)
                self._record_vote(message.term, message.sender, message.to)
            case RequestVote():
                assert disk.hard_state.term == message.term
                assert disk.hard_state.vote == message.sender
                self._record_vote(message.term, message.sender, message.sender)
            case AppendReply(rejected=False):
                assert disk.last >= message.index, "acknowledged before it was on disk"
                assert disk.hard_state.term == message.term, (
                    "acknowledged before the term was on disk"
                )
            case Append():
                assert disk.hard_state.term == message.term, "led a term that was not on disk"
            case InstallSnapshot():
                self._check_meta(message.meta)
            case _:
                pass

    def _record_vote(self, term: int, voter: int, candidate: int) -> None:
        before = self.votes.setdefault((term, voter), candidate)
        assert before == candidate, f"node {voter} voted for {before} and {candidate} in {term}"

    def _check_meta(self, meta: SnapshotMeta) -> None:
        recorded = self.committed.get(meta.index)
        assert recorded is not None, f"snapshot at index {meta.index}, which no node has applied"
        assert recorded.term == meta.term
        conf_index = max(at for at in self.confs if at <= meta.index)
        assert self.confs[conf_index] == meta.conf, "snapshot with a wrong configuration"

    def _check_all(self) -> None:
        for node_id, server in self.servers.items():
            node = server.node
            term_vote = (node.term, node.vote)
            before = self.terms.get(node_id, (0, 0))
            assert term_vote[0] >= server.disk.hard_state.term, "term behind the disk"
            self.terms[node_id] = max(before, term_vote)
            assert node.commit_index >= self.seen_commit.get(node_id, 0), "commit went back"
            self.seen_commit[node_id] = node.commit_index
            assert node.applied_index <= node.commit_index <= node.last_index
            assert node.stable_index <= node.last_index
            if node.role is Role.LEADER:
                self._check_leader(node_id, node)
        self._check_log_matching()

    def _check_leader(self, node_id: int, node: RaftNode) -> None:
        first = self.leaders.setdefault(node.term, node_id)
        assert first == node_id, f"nodes {first} and {node_id} both lead term {node.term}"
        if self.floor.get(node_id) == node.term:
            return
        self.floor[node_id] = node.term
        for index, entry in self.committed.items():
            if index >= node.first_index and entry.term < node.term:
                assert node.term_at(index) == entry.term, (
                    f"leader of term {node.term} lacks committed entry {index}"
                )

    def _check_log_matching(self) -> None:
        if self.now % 10:
            return
        disks = [server.disk for server in self.servers.values()]
        for position, one in enumerate(disks):
            for other in disks[position + 1 :]:
                index = min(one.last, other.last)
                low = max(one.base[0], other.base[0])
                while index > low and one.term_at(index) != other.term_at(index):
                    index -= 1
                if index > low:
                    mine = one.entries[low - one.base[0] : index - one.base[0]]
                    theirs = other.entries[low - other.base[0] : index - other.base[0]]
                    assert mine == theirs, "logs differ below a matching entry"

    # -- liveness

    def heal(self) -> None:
        """Stops injecting faults."""
        self.faults = Faults()
        self.healed = True
        self.broken_links = set()
        for server in self.servers.values():
            server.paused = 0

    def leader(self) -> RaftNode | None:
        """Returns the leader with the highest term, if any."""
        leading = [s.node for s in self.servers.values() if s.node.role is Role.LEADER]
        return max(leading, key=lambda node: node.term, default=None)

    def converged(self) -> bool:
        """Returns whether every member of the leader's configuration has applied all entries."""
        leader = self.leader()
        if leader is None:
            return False
        members = leader.conf.voters + leader.conf.learners
        return all(
            self.servers[member].disk.applied == leader.last_index == leader.commit_index
            for member in members
            if member in self.servers
        )
