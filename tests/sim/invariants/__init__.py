"""The invariants that the simulator checks, one per file.

`ALL` lists them in numerical order, followed by the oracle. README.md explains which ones are not
implemented.
"""

from __future__ import annotations

from tests.sim.checks.observer import Invariant
from tests.sim.checks.oracle import Oracle
from tests.sim.invariants.i01_one_leader_per_term import OneLeaderPerTerm
from tests.sim.invariants.i02_term_and_vote_monotonic import MonotonicTermAndVote
from tests.sim.invariants.i03_one_vote_per_term import OneVotePerTerm
from tests.sim.invariants.i04_leaders_only_append import LeadersOnlyAppend
from tests.sim.invariants.i05_commit_in_own_term import CommitInOwnTerm
from tests.sim.invariants.i06_logs_match import LogsMatch
from tests.sim.invariants.i07_leaders_are_complete import LeadersAreComplete
from tests.sim.invariants.i08_committed_entries_immutable import CommittedEntriesImmutable
from tests.sim.invariants.i09_one_change_at_a_time import OneChangeAtATime
from tests.sim.invariants.i10_quorums_intersect import QuorumsIntersect
from tests.sim.invariants.i11_commit_needs_a_quorum import CommitNeedsAQuorum
from tests.sim.invariants.i12_stable_leader import StableLeader
from tests.sim.invariants.i13_indexes_in_order import IndexesInOrder
from tests.sim.invariants.i14_indexes_monotonic import MonotonicIndexes
from tests.sim.invariants.i15_snapshots_match_log import SnapshotsMatchLog
from tests.sim.invariants.i16_queues_are_bounded import QueuesAreBounded
from tests.sim.invariants.i17_promises_are_durable import PromisesAreDurable
from tests.sim.invariants.i18_reads_see_acknowledged_writes import ReadsSeeAcknowledgedWrites
from tests.sim.invariants.i19_read_replies_match_requests import ReadRepliesMatchRequests
from tests.sim.invariants.i20_reads_monotonic import MonotonicReads
from tests.sim.invariants.i21_one_revision_per_write import OneRevisionPerWrite
from tests.sim.invariants.i22_revisions_monotonic import MonotonicRevisions
from tests.sim.invariants.i23_versions_count_puts import VersionsCountPuts
from tests.sim.invariants.i24_historical_reads import StableHistoricalReads
from tests.sim.invariants.i25_nothing_after_a_failed_write import NothingAfterAFailedWrite
from tests.sim.invariants.i26_state_matches_applied_index import StateMatchesAppliedIndex
from tests.sim.invariants.i27_no_silent_truncation import NoSilentTruncation
from tests.sim.invariants.i28_replicas_agree import ReplicasAgree
from tests.sim.invariants.i29_differences_raise_the_alarm import DifferencesRaiseTheAlarm
from tests.sim.invariants.i30_atomic_transactions import AtomicTransactions
from tests.sim.invariants.i31_watches_monotonic import MonotonicWatches
from tests.sim.invariants.i32_no_duplicate_events import NoDuplicateEvents
from tests.sim.invariants.i33_exact_watch_events import ExactWatchEvents
from tests.sim.invariants.i34_atomic_watch_revisions import AtomicWatchRevisions
from tests.sim.invariants.i35_progress_notifications import AccurateProgressNotifications
from tests.sim.invariants.i36_watch_compaction import WatchCompaction
from tests.sim.invariants.i37_nothing_before_the_start import NothingBeforeTheStart
from tests.sim.invariants.i38_no_early_lease_expiry import NoEarlyLeaseExpiry
from tests.sim.invariants.i39_expiry_in_own_term import ExpiryInOwnTerm
from tests.sim.invariants.i40_revocation_is_exact import RevocationIsExact
from tests.sim.invariants.i41_fencing_tokens_grow import FencingTokensGrow
from tests.sim.invariants.i42_timely_instance_expiry import TimelyInstanceExpiry
from tests.sim.invariants.i43_registry_watches import AccurateRegistryWatches
from tests.sim.invariants.i44_routable_lookups import RoutableLookups
from tests.sim.invariants.i46_permissions_enforced import PermissionsEnforced
from tests.sim.invariants.i47_auth_state_agrees import AuthStateAgrees
from tests.sim.invariants.i48_rejected_requests import RejectedRequestsHaveNoEffect
from tests.sim.invariants.i49_former_members_excluded import FormerMembersExcluded
from tests.sim.invariants.i50_stalled_clients_are_bounded import StalledClientsAreBounded
from tests.sim.invariants.i51_self_preservation import SelfPreservationHolds
from tests.sim.invariants.i52_no_ghost_instances import NoGhostInstances
from tests.sim.invariants.i53_history_matches_watches import HistoryMatchesWatches
from tests.sim.invariants.i54_no_renewal_after_revocation import NoRenewalAfterRevocation
from tests.sim.invariants.i55_revoked_permissions import RevokedPermissionsDenied
from tests.sim.invariants.i56_leaders_can_write import LeadersCanWrite
from tests.sim.invariants.i57_timely_renewals_protect import TimelyRenewalsProtect
from tests.sim.invariants.i58_backups_are_complete import BackupsAreComplete
from tests.sim.invariants.i59_bounded_expiry import BoundedExpiry
from tests.sim.invariants.i60_repair_before_voting import RepairBeforeVoting
from tests.sim.invariants.i61_damage_is_contained import DamageIsContained
from tests.sim.invariants.i62_completion_order import CompletionOrder

__all__ = ("ALL",)

ALL: tuple[type[Invariant], ...] = (
    OneLeaderPerTerm,
    MonotonicTermAndVote,
    OneVotePerTerm,
    LeadersOnlyAppend,
    CommitInOwnTerm,
    LogsMatch,
    LeadersAreComplete,
    CommittedEntriesImmutable,
    OneChangeAtATime,
    QuorumsIntersect,
    CommitNeedsAQuorum,
    StableLeader,
    IndexesInOrder,
    MonotonicIndexes,
    SnapshotsMatchLog,
    QueuesAreBounded,
    PromisesAreDurable,
    ReadsSeeAcknowledgedWrites,
    ReadRepliesMatchRequests,
    MonotonicReads,
    OneRevisionPerWrite,
    MonotonicRevisions,
    VersionsCountPuts,
    StableHistoricalReads,
    NothingAfterAFailedWrite,
    StateMatchesAppliedIndex,
    NoSilentTruncation,
    ReplicasAgree,
    DifferencesRaiseTheAlarm,
    AtomicTransactions,
    MonotonicWatches,
    NoDuplicateEvents,
    ExactWatchEvents,
    AtomicWatchRevisions,
    AccurateProgressNotifications,
    WatchCompaction,
    NothingBeforeTheStart,
    NoEarlyLeaseExpiry,
    ExpiryInOwnTerm,
    RevocationIsExact,
    FencingTokensGrow,
    TimelyInstanceExpiry,
    AccurateRegistryWatches,
    RoutableLookups,
    PermissionsEnforced,
    AuthStateAgrees,
    RejectedRequestsHaveNoEffect,
    FormerMembersExcluded,
    StalledClientsAreBounded,
    SelfPreservationHolds,
    NoGhostInstances,
    HistoryMatchesWatches,
    NoRenewalAfterRevocation,
    RevokedPermissionsDenied,
    LeadersCanWrite,
    TimelyRenewalsProtect,
    BackupsAreComplete,
    BoundedExpiry,
    RepairBeforeVoting,
    DamageIsContained,
    CompletionOrder,
    Oracle,
)
