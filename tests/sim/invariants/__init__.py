"""The invariants that the simulator checks, one per file.

`ALL` lists them in numerical order, followed by the oracle. README.md explains which ones are not
implemented.
"""

from __future__ import annotations

from tests.sim.invariants.i01_one_leader_per_term import OneLeaderPerTerm
from tests.sim.invariants.i02_term_and_vote_stay import MonotonicTermAndVote
from tests.sim.invariants.i03_one_vote_per_term import OneVotePerTerm
from tests.sim.invariants.i04_leaders_only_append import LeadersOnlyAppend
from tests.sim.invariants.i05_commit_in_own_term import CommitInOwnTerm
from tests.sim.invariants.i06_logs_match import LogsMatch
from tests.sim.invariants.i07_leaders_are_complete import LeadersAreComplete
from tests.sim.invariants.i08_committed_for_ever import CommittedEntriesImmutable
from tests.sim.invariants.i09_one_change_at_a_time import OneChangeAtATime
from tests.sim.invariants.i10_majorities_meet import QuorumsIntersect
from tests.sim.invariants.i11_commit_needs_a_quorum import CommitNeedsAQuorum
from tests.sim.invariants.i12_a_leader_stays import StableLeader
from tests.sim.invariants.i13_indexes_in_order import IndexesInOrder
from tests.sim.invariants.i14_never_back import MonotonicIndexes
from tests.sim.invariants.i15_snapshots_fit import SnapshotsMatchLog
from tests.sim.invariants.i16_queues_are_bounded import QueuesAreBounded
from tests.sim.invariants.i17_promises_are_durable import PromisesAreDurable
from tests.sim.invariants.i18_reads_see_acknowledged_writes import ReadsSeeAcknowledgedWrites
from tests.sim.invariants.i19_confirmations_fit_attempts import ReadRepliesMatchRequests
from tests.sim.invariants.i20_no_clock_answers_reads import MonotonicReads
from tests.sim.invariants.i21_one_revision_per_write import OneRevisionPerWrite
from tests.sim.invariants.i22_revisions_only_grow import MonotonicRevisions
from tests.sim.invariants.i23_versions_count_puts import VersionsCountPuts
from tests.sim.invariants.i24_past_stays import StableHistoricalReads
from tests.sim.invariants.i25_nothing_after_a_failed_write import NothingAfterAFailedWrite
from tests.sim.invariants.i26_state_is_its_entries import StateMatchesAppliedIndex
from tests.sim.invariants.i27_damage_is_never_cut_away import NoSilentTruncation
from tests.sim.invariants.i28_same_on_all import ReplicasAgree
from tests.sim.invariants.i29_differences_raise_the_alarm import DifferencesRaiseTheAlarm
from tests.sim.invariants.i30_all_or_nothing import AtomicTransactions
from tests.sim.invariants.i31_watches_go_forward import MonotonicWatches
from tests.sim.invariants.i32_no_event_twice import NoDuplicateEvents
from tests.sim.invariants.i33_exactly_its_events import ExactWatchEvents
from tests.sim.invariants.i34_revisions_arrive_whole import AtomicWatchRevisions
from tests.sim.invariants.i35_marks_are_true import AccurateProgressNotifications
from tests.sim.invariants.i36_compacted_only_below import WatchCompaction
from tests.sim.invariants.i37_nothing_before_the_start import NothingBeforeTheStart
from tests.sim.invariants.i38_leases_live_out_their_time import NoEarlyLeaseExpiry
from tests.sim.invariants.i39_expiry_of_one_term import ExpiryInOwnTerm
from tests.sim.invariants.i40_revocation_is_exact import RevocationIsExact
from tests.sim.invariants.i41_fencing_tokens_grow import FencingTokensGrow
from tests.sim.invariants.i42_instances_live_out_their_time import TimelyInstanceExpiry
from tests.sim.invariants.i43_registry_watches_are_true import AccurateRegistryWatches
from tests.sim.invariants.i44_names_lead_to_the_living import RoutableLookups
from tests.sim.invariants.i46_rights_decide import PermissionsEnforced
from tests.sim.invariants.i47_same_users_on_all import AuthStateAgrees
from tests.sim.invariants.i48_refused_stays_refused import RejectedRequestsHaveNoEffect
from tests.sim.invariants.i49_former_members_excluded import FormerMembersExcluded
from tests.sim.invariants.i50_stalled_clients_are_bounded import StalledClientsAreBounded
from tests.sim.invariants.i51_guards_hold import SelfPreservationHolds
from tests.sim.invariants.i52_deregistered_stays_away import NoGhostInstances
from tests.sim.invariants.i53_history_tells_the_same import HistoryMatchesWatches
from tests.sim.invariants.i54_gone_leases_are_not_renewed import NoRenewalAfterRevocation
from tests.sim.invariants.i55_taken_rights_are_gone import RevokedPermissionsDenied
from tests.sim.invariants.i56_leaders_can_write import LeadersCanWrite
from tests.sim.invariants.i57_timely_renewals_protect import TimelyRenewalsProtect
from tests.sim.invariants.i58_backups_are_complete import BackupsAreComplete
from tests.sim.observer import Invariant
from tests.sim.oracle import Oracle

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
    Oracle,
)
