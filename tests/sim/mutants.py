"""Deliberately injected bugs that measure whether the simulator detects real defects.

Many occurred in real systems: etcd, Redis-Raft, hashicorp/raft and openraft, and from M21 on,
registries such as Eureka and Consul. Each mutant patches a few product functions for the duration
of a seed. `MUTANTS` lists them by number, and `injected` injects one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

from kvstore.api.store import StoreApi
from kvstore.base.network.listeners import ReservedFiles
from kvstore.extensions.zookeeper import session as zookeeper
from kvstore.extensions.zookeeper import watches as zookeeper_watches
from kvstore.frontends.dns.responder import Responder
from kvstore.frontends.grpc.services.watch import WatchService
from kvstore.registry.catalog import CatalogEntry as InstanceEntry
from kvstore.registry.health.expiry import ExpiryManager
from kvstore.registry.health.self_preservation import SelfPreservation
from kvstore.registry.watch.feeds import Feed
from kvstore.store.member.core import MemberCore
from kvstore.store.member.data import log_repair
from kvstore.store.member.data.disk_monitor import DiskMonitor
from kvstore.store.member.data.member_files import MemberFiles
from kvstore.store.member.key_values import KeyValues
from kvstore.store.member.leases.stalls import StallHistory
from kvstore.store.member.membership.join_checker import JoinChecker
from kvstore.store.member.membership.propagation import MembershipPropagation
from kvstore.store.member.transport import JoinState, JoinStatus
from kvstore.store.statemachine import handlers, machine
from kvstore.store.statemachine.auth.principal import AuthMethod, Principal
from kvstore.store.statemachine.auth.state import AuthState
from kvstore.store.statemachine.command import CommandKind, read_expiry
from kvstore.store.statemachine.compaction import sweep as compaction
from kvstore.store.statemachine.leases import expire
from kvstore.store.statemachine.meta import save_state
from kvstore.store.statemachine.tables import LEASE_KEYS, Version, lease_id
from kvstore.store.statemachine.write_txn import PendingState
from kvstore.store.statemachine.znodes import commands as znode_commands
from kvstore.store.statemachine.znodes import reads as znode_reads
from kvstore.store.statemachine.znodes.reads import TreeView
from kvstore.store.statemachine.znodes.transaction import TreeTransaction
from kvstore.store.statemachine.znodes.types import Code, NodeEvent, OpResult
from kvstore.store.storage.errors import DiskError
from kvstore.store.storage.store import WriteTxn
from kvstore.store.storage.wal import log as wal
from kvstore.store.storage.wal import scan as wal_scan
from kvstore.store.storage.wal.log import WalBatch
from kvstore.store.storage.wal.writer import SegmentWriter
from kvstore.store.watch import encoding
from kvstore.store.watch.hub import WatchHub
from kvstore.store.watch.stream import WatchStream
from raft import quorum, replication
from raft.follower import acknowledge
from raft.membership import switch_conf
from raft.messages import InstallSnapshot
from raft.state import State
from raft.types import Entry
from tests.golden import test_raft_mutants as traces
from tests.sim.host import SimHost

__all__ = ("MUTANTS", "Mutant", "injected")

Patches = list[AbstractContextManager[Any]]


@dataclass(frozen=True, slots=True)
class Mutant:
    """An injectable bug."""

    number: str
    title: str
    build: Callable[[], Patches]
    profile: str
    """The seed profile that should detect it."""


MUTANTS: dict[str, Mutant] = {}


def _mutant(
    number: str, title: str, profile: str = "long"
) -> Callable[[Callable[[], Patches]], Callable[[], Patches]]:
    def register(build: Callable[[], Patches]) -> Callable[[], Patches]:
        MUTANTS[number] = Mutant(number, title, build, profile)
        return build

    return register


@contextmanager
def injected(number: str) -> Iterator[None]:
    """Injects the mutant for the duration of the context."""
    with ExitStack() as stack:
        for context in MUTANTS[number].build():
            stack.enter_context(context)
        yield


for _number, _title, _build in (
    (
        "M1",
        "commits entries of an old term by counting replicas",
        traces.commits_old_entries_by_counting,
    ),
    ("M2", "reads before the term's first commit", traces.serves_reads_before_its_first_commit),
    (
        "M3",
        "changes members before the term's first commit",
        traces.accepts_a_change_before_its_first_commit,
    ),
    ("M4", "allows two concurrent membership changes", traces.accepts_two_changes),
    ("M5", "campaigns with a change unapplied", traces.campaigns_with_an_unapplied_change),
    ("M6", "accepts a read confirmation from any round", traces.counts_confirmations_of_any_round),
    ("M7", "sends its vote before the sync", traces.sends_replies_before_persisting),
    ("M12", "a learner rejects vote requests", traces.learner_ignores_vote_requests),
    ("M20", "accepts append replies from any term", traces.counts_acknowledgements_of_any_term),
):
    _profile = "membership" if _number in ("M3", "M4", "M5", "M12") else "long"
    _mutant(_number, _title, _profile)(_build)


@_mutant("M8", "the term is written after the entries", "short")
def _term_after_entries() -> Patches:
    def encode_log(self: MemberCore, entries: Sequence[Entry]) -> WalBatch:
        late: dict[str, Any] = self.__dict__.setdefault("late", {})
        hard_state = late.pop("hard_state", None)
        if self._unwritten:
            late["hard_state"] = self.hard_state
        self._unwritten = False
        return self._log_writer(hard_state, entries)

    return [patch.object(MemberCore, "_encode_log", encode_log)]


@_mutant("M9", "truncates a corrupt log")
def _truncates_corruption() -> Patches:
    scan = wal_scan.scan_log

    def scan_log(*args: Any, applied: int = 0, **more: Any) -> Any:
        return scan(*args, **more)

    def torn_tail(self: Any, _witness: Any) -> wal_scan.TornTail | None:
        used_end = self.used_end()
        if used_end == self.position:
            return None
        return wal_scan.TornTail(self.path, self.position, used_end - self.position, "anything")

    return [
        patch.object(wal, "scan_log", scan_log),
        patch.object(wal_scan.SegmentReader, "torn_tail", torn_tail),
    ]


@_mutant("M10", "retries a failed fsync")
def _retries_fsync() -> Patches:
    sync = SegmentWriter.sync

    def again(self: SegmentWriter) -> None:
        try:
            sync(self)
        except DiskError:
            sync(self)

    return [patch.object(SegmentWriter, "sync", again)]


@_mutant("M11", "the applied index is written after the data", "short")
def _applied_index_lags() -> Patches:
    def seal(self: machine.StateMachine, draft: PendingState) -> bool:
        before, after = self._state, draft.final_state()
        if after.applied_index == before.applied_index or draft.txn is self._held:
            return False
        stored = after
        if before.applied_index:
            stored = after._replace(
                applied_index=before.applied_index, applied_term=before.applied_term
            )
        save_state(draft.txn, before, stored)
        return True

    return [patch.object(machine.StateMachine, "prepare_commit", seal)]


@_mutant("M13", "installs a snapshot that is older than its log")
def _takes_older_snapshots() -> Patches:
    def handle(state: State, message: InstallSnapshot) -> None:
        state.follow(message.sender)
        meta = message.meta
        if state.pending_snapshot is not None or state.log.applied < state.log.applying:
            state.held_snapshot = message
            return
        state.log.restore(meta.index, meta.term)
        state.pending_snapshot = meta
        switch_conf(state, meta.conf)
        acknowledge(state, message.sender, meta.index)

    return traces.handler(InstallSnapshot, handle)


@_mutant("M14", "watches replay their history after a snapshot is installed")
def _watches_replay() -> Patches:
    restored = WatchHub.restored

    def again(self: WatchHub) -> None:
        live = [each for interest in self._live.watched_ranges() for each in interest.watchers]
        restored(self)
        for watcher in live:
            watcher.next_revision = max(watcher.floor, 1)

    return [patch.object(WatchHub, "restored", again)]


@_mutant("M15", "a progress notification overtakes events")
def _progress_overtakes_events() -> Patches:
    def progress(self: WatchStream) -> None:
        if self._watchers:
            self.push_control(encoding.progress(self._hub.header(self._hub.current)))

    return [patch.object(WatchStream, "_progress", progress)]


@_mutant("M16", "compaction drops events at its own revision")
def _compaction_takes_too_much() -> Patches:
    def remove(txn: WriteTxn, work: list[compaction.Superseding], target: int) -> None:
        compaction.remove(txn, work, target + 1)

    return [patch.object(machine, "remove", remove)]


@_mutant("M17", "applies an expiry proposed by a former leader", "expiry")
def _honours_old_expiries() -> Patches:
    def lease_expire(draft: PendingState, payload: bytes) -> Any:
        yield from expire(draft, read_expiry(payload)[1])
        return b""

    # A former leader drops its proposals, so the bug shows only if it forwards them, as 1.1.0 does.
    write_as_leader = MemberCore._write_as_leader

    def forward_expiries(self: MemberCore, kind: int, payload: bytes, done: Any) -> None:
        write = MemberCore.write if kind == CommandKind.LEASE_EXPIRE else write_as_leader
        write(self, kind, payload, done)

    return [
        patch.dict(handlers.HANDLERS, {CommandKind.LEASE_EXPIRE: lease_expire}),
        patch.object(MemberCore, "_write_as_leader", forward_expiries),
    ]


@_mutant("M18", "a key is deleted with its previous lease")
def _keys_stay_on_old_leases() -> Patches:
    put = PendingState.put

    def keep_old_lease(
        self: PendingState, key: bytes, value: bytes, lease: int, before: Version | None
    ) -> Version:
        written = put(self, key, value, lease, before)
        if before is not None and before.lease and before.lease != lease:
            self.txn.put(LEASE_KEYS, lease_id(before.lease) + key, b"")
        return written

    return [patch.object(PendingState, "put", keep_old_lease)]


@_mutant("M19", "half of the voters form a quorum")
def _half_is_enough() -> Patches:
    def majority(voters: int) -> int:
        return max(voters // 2, 1)

    def committed_index(matches: Any) -> int:
        ascending = sorted(matches)
        return ascending[len(ascending) - majority(len(ascending))] if ascending else 0

    return [
        patch.object(quorum, "majority", majority),
        patch.object(replication, "committed_index", committed_index),
    ]


@_mutant("M21", "instance expiry uses the wall clock", "expiry")
def _expires_by_wall_clock() -> Patches:
    tick = ExpiryManager._tick

    def by_the_wall(self: Any) -> None:
        wall_s = self._member.wall_ms() / 1000
        self.__dict__.setdefault("_apart_s", self._member.clock() - wall_s)
        with patch.object(self._member, "clock", lambda: wall_s + self._apart_s):
            tick(self)

    return [patch.object(ExpiryManager, "_tick", by_the_wall)]


@_mutant("M22", "a new leader does not reset instance TTLs")
def _new_leaders_do_not_renew() -> Patches:
    track = ExpiryManager._track

    def long_silent(self: Any, entry: InstanceEntry) -> None:
        lived_s = entry.instance.ttl_s if self._preparing and entry.instance is not None else 0
        now = self._member.clock() - lived_s
        with patch.object(self._member, "clock", lambda: now):
            track(self, entry)

    return [patch.object(ExpiryManager, "_track", long_silent)]


@_mutant("M23", "a registry feed occasionally drops a change")
def _feeds_drop_changes() -> Patches:
    original, calls = Feed._on_catalog_change, [0]

    def lossy(self: Any, deltas: Any) -> None:
        calls[0] += 1
        if calls[0] % 20:
            original(self, deltas)

    return [patch.object(Feed, "_on_catalog_change", lossy)]


@_mutant("M24", "self-preservation is reported but not enforced")
def _self_preservation_not_enforced() -> Patches:
    return [
        patch.object(SelfPreservation, "__contains__", lambda self, instance: False),
        patch("kvstore.registry.health.liveness.Liveness.hold", lambda self, leases: None),
    ]


@_mutant("M25", "the DNS cache is never invalidated")
def _dns_cache_never_invalidated() -> Patches:
    return [patch.object(Responder, "_revision", lambda self, basis: 0)]


@_mutant("M26", "in-flight writes are proposed again as soon as the leader changes")
def _proposes_again_too_soon() -> Patches:
    """Proposes again without waiting for the log to show the outcome."""
    follow = MemberCore._sync_with_raft

    def follow_raft(self: MemberCore) -> None:
        follow(self)
        self.proposals.requeue_lost(self.raft.term)

    return [patch.object(MemberCore, "_sync_with_raft", follow_raft)]


@_mutant("M27", "a login remains valid after a password change", "users")
def _logins_outlive_passwords() -> Patches:
    judge = AuthState._resolve

    def never_expires(self: AuthState, principal: Principal) -> Any:
        if principal.method is AuthMethod.LOGIN and principal.user in self.users:
            principal = Principal(AuthMethod.CERTIFICATE, principal.user)
        return judge(self, principal)

    return [patch.object(AuthState, "_resolve", never_expires)]


@_mutant("M28", "a read is authorized before the member has caught up", "users")
def _reads_are_permitted_too_soon() -> Patches:
    range_response = KeyValues.range_response

    def authorize_early(self: KeyValues, request: Any, done: Any, caller: Any = None) -> None:
        self._users.permit_range(caller.principal, request.key, request.range_end)
        range_response(self, request, done)

    return [patch.object(KeyValues, "range_response", authorize_early)]


@_mutant("M29", "a watch continues after its permission is revoked", "users")
def _watches_go_on() -> Patches:
    return [patch.object(WatchService, "_reauthorize_all", lambda self: None)]


@_mutant("M30", "a hung disk is not detected", "edges")
def _hung_disks_go_unnoticed() -> Patches:
    return [
        patch.object(State, "disk_stalled", property(lambda self: False)),
        patch.object(DiskMonitor, "_is_stalled", lambda self: False),
    ]


@_mutant("M31", "a store is trusted after its page cache was lost", "edges")
def _trusts_any_store() -> Patches:
    def store_trusted(self: MemberFiles) -> bool:
        return self.disk.exists(self._layout.store)

    return [patch.object(MemberFiles, "store_trusted", store_trusted)]


@_mutant("M32", "clients can exhaust all file descriptors", "edges")
def _reserves_no_descriptors() -> Patches:
    return [patch("tests.sim.hardware.reserved_files", lambda limit: ReservedFiles(0, 0))]


@_mutant("M33", "heartbeats queue behind client writes", "edges")
def _sends_all_on_one_connection() -> Patches:
    return [patch("kvstore.store.peers.link.LARGE", frozenset())]


@_mutant("M34", "the minimum lease TTL depends on each member's flags", "edges")
def _leases_follow_settings() -> Patches:
    def shortest(draft: PendingState, request: bytes) -> int:
        return draft.config.min_lease_ttl_s

    return [patch("kvstore.store.statemachine.leases.min_grant_ttl", shortest)]


@_mutant("M35", "a removed member exits before the others learn of its removal", "edges")
def _leaves_too_soon() -> Patches:
    async def nothing(*_: Any) -> None:
        """Skips membership propagation."""

    async def immediately(self: MembershipPropagation) -> bool:
        return True

    return [
        patch("raft.membership.is_on_disk", lambda state: True),
        patch.object(MembershipPropagation, "_majority_excludes_self", immediately),
        patch.object(MembershipPropagation, "resolve_without_leader", nothing),
        patch.object(MembershipPropagation, "wait_for_majority", nothing),
    ]


@_mutant("M36", "a restored cluster reuses the old cluster's IDs", "disasters")
def _restores_old_ids() -> Patches:
    return [patch("kvstore.store.member.data.restore._state_digest", lambda *_: "")]


@_mutant("M37", "a member that lost its disk restarts empty under its old ID", "edges")
def _restarts_empty_member() -> Patches:
    async def place(self: JoinChecker, requester_id: int) -> JoinStatus:
        return JoinStatus(JoinState.EMPTY)

    return [patch.object(JoinChecker, "join_status", place)]


@_mutant("M38", "--force-new-cluster takes effect at every start", "disasters")
def _always_obeys_force() -> Patches:
    async def have_leader(self: Any) -> bool:
        return False

    return [
        patch.object(MemberFiles, "was_forced", lambda self: False),
        patch("kvstore.store.member.data.force_new_cluster._LeaderProbe.finds_leader", have_leader),
    ]


@_mutant("M39", "a lease counts down while its renewal waits for the leader to apply", "stalls")
def _renewals_wait_unprotected() -> Patches:
    return [
        patch.object(StallHistory, "longest_since", lambda *_: 0.0),
        patch("kvstore.store.member.leases.lessor.Lessor.received", lambda *_: None),
    ]


@_mutant("M40", "the first member bootstraps again after losing its disk", "growth")
def _bootstraps_twice() -> Patches:
    async def no_wait(*_: Any) -> None:
        """Does not listen for former peers."""

    return [
        patch("kvstore.store.member.data.bootstrap.wait_for_former_peers", no_wait),
        patch(
            "kvstore.store.member.membership.peer_history.PeerHistoryCheck.admits", lambda *_: True
        ),
    ]


@_mutant("M41", "a member saves a backup without catching up", "stalls")
def _saves_stale_backups() -> Patches:
    async def no_wait(*_: Any) -> str:
        return ""

    return [patch("kvstore.store.member.data.backups.catch_up", no_wait)]


@_mutant("M42", "the leader leaves a learner with its relay, however slow the relay is", "learners")
def _learners_keep_slow_sources() -> Patches:
    def record_relayed_entries(state: State, progress: Any, *_: Any) -> None:
        progress.relayed_until = state.ticks + state.config.election_ticks

    return [patch.object(replication, "record_relayed_entries", record_relayed_entries)]


@_mutant("M43", "a restore detaches keys from their leases", "disasters")
def _restore_detaches_keys() -> Patches:
    # The restore empties this table in place of the alarms, of which these seeds have none.
    return [patch("kvstore.store.member.data.restore.ALARMS", LEASE_KEYS)]


@_mutant("M44", "ZooKeeper's sync does not wait for the leader", "zookeeper")
def _sync_is_local() -> Patches:
    read = zookeeper.Session._read
    return [patch.object(zookeeper.Session, "_read", lambda self, **_: read(self, synced=False))]


@_mutant("M45", "ZooKeeper responses overtake watch events", "zookeeper")
def _late_watch_events() -> Patches:
    def notify(self: zookeeper.Session, frame: bytes) -> None:
        asyncio.get_running_loop().call_soon(self.client.send, frame)

    return [patch.object(zookeeper.Session, "notify", notify)]


@_mutant("M46", "the end of a ZooKeeper session leaves the parent's counters", "zookeeper")
def _expiry_skips_parents() -> Patches:
    delete = TreeTransaction.delete_ephemeral

    def delete_ephemeral(self: TreeTransaction, index_key: bytes, path: str | None) -> None:
        delete(self, index_key, path)
        self._changed_counters.clear()

    return [patch.object(TreeTransaction, "delete_ephemeral", delete_ephemeral)]


@_mutant("M47", "a ZooKeeper session's earlier connection can still write", "zookeeper")
def _moves_do_not_fence() -> Patches:
    encode = zookeeper.encode_writes
    return [patch.object(zookeeper, "encode_writes", lambda each: encode(each._replace(epoch=0)))]


@_mutant("M48", "ZooKeeper requests do not renew their session", "zookeeper")
def _requests_do_not_renew() -> Patches:
    def renew(_self: StoreApi, lease_ids: Sequence[int], done: Callable[..., None]) -> None:
        done([1] * len(lease_ids), None)

    return [patch.object(StoreApi, "keep_many_alive", renew)]


@_mutant("M49", "every stall of a slow leader extends a lease, not only the longest", "throttled")
def _stalls_add_up() -> Patches:
    record = StallHistory._record

    def stalled(self: Any, end: float, length_s: float) -> None:
        if length_s > self._ignored_s:
            self.__dict__.setdefault("_stalled_ticks", []).append(end)
        record(self, end, length_s)

    def total(self: Any, since: float, _now: float) -> float:
        ticks = self.__dict__.get("_stalled_ticks", ())
        return self._ignored_s + self._tick_s * sum(end > since for end in ticks)

    return [
        patch.object(StallHistory, "_record", stalled),
        patch.object(StallHistory, "longest_since", total),
    ]


@_mutant("M50", "a multi that fails keeps the effects of its earlier operations", "znodes")
def _multi_is_not_atomic() -> Patches:
    execute = znode_commands._execute

    def partly(transaction: TreeTransaction, operations: Sequence[Any], full: bool) -> Any:
        code, results = yield from execute(transaction, operations, full)
        if code:
            list(transaction.store())
        return code, results

    return [patch.object(znode_commands, "_execute", partly)]


@_mutant("M51", "a multi's response blames its first operation for any failure", "znodes")
def _multi_blames_the_first() -> Patches:
    encode = zookeeper.jute.multi_body

    def body(opcodes: Sequence[int], results: Sequence[OpResult]) -> Any:
        ordered = sorted(results, key=lambda result: result.code)
        if ordered and ordered[0].code:
            ordered[1:] = [OpResult(Code.RUNTIME_INCONSISTENCY)] * (len(ordered) - 1)
        return encode(opcodes, ordered)

    return [patch.object(zookeeper.jute, "multi_body", body)]


@_mutant("M52", "ZooKeeper's reads ignore ACLs", "znodes")
def _reads_ignore_acls() -> Patches:
    return [patch.object(znode_reads, "require", lambda *_: None)]


@_mutant("M53", "a watch event has the ACL that its node has at the end of the multi", "znodes")
def _events_have_the_last_acl() -> Patches:
    acl_of = TreeView.event_acl
    return [patch.object(TreeView, "event_acl", lambda self, each: acl_of(self, NodeEvent(*each)))]


@_mutant("M54", "a persistent watch fires only once", "znodes")
def _persistent_watches_fire_once() -> Patches:
    modes = zookeeper_watches._ONE_SHOT | zookeeper_watches.PERSISTENT
    return [patch.object(zookeeper_watches, "_ONE_SHOT", modes)]


@_mutant("M55", "watch events overtake the responses to earlier ZooKeeper writes", "znodes")
def _early_watch_events() -> Patches:
    return [patch.object(zookeeper.Session, "deliver", lambda self, _, frame: self.notify(frame))]


@_mutant("M56", "a member votes while it repairs its log", "damage")
def _votes_during_a_repair() -> Patches:
    return [patch.object(State, "check_repaired", lambda self: setattr(self, "repair_term", 0))]


@_mutant("M57", "a repair starts in a term in which the member may have voted", "damage")
def _repairs_in_an_old_term() -> Patches:
    write = log_repair.write_replacement

    def in_old_term(*args: Any, base: Any, hard_state: Any, repair_term: int, **more: Any) -> None:
        if repair_term:
            repair_term = base[1] + 1
            hard_state = hard_state._replace(term=repair_term)
        write(*args, base=base, hard_state=hard_state, repair_term=repair_term, **more)

    return [patch.object(log_repair, "write_replacement", in_old_term)]


@_mutant("M58", "keeps and sends snapshots without verifying their content", "damage")
def _sends_unverified_snapshots() -> Patches:
    verify = SimHost.verify_content

    def only_stores(self: SimHost, path: Any, stop: Any) -> None:
        if path.suffix == ".mdb":
            verify(self, path, stop)

    return [patch.object(SimHost, "verify_content", only_stores)]
