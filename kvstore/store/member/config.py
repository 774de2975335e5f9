"""The configuration of a member, built from the flags of `kvstore serve`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from kvstore.base.network.peer_policy import PeerPolicy
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.member.limits import SNAPSHOT_MIN_WAL_BYTES
from kvstore.store.storage.limits import SEGMENT_BYTES

UNCHECKED_PEERS = PeerPolicy(allows_unauthenticated=True)
"""For a member whose creator supplies the peer network. `kvstore serve` always sets a policy."""


@dataclass(frozen=True, slots=True)
class MemberConfig:
    """The configuration of one member. Names and defaults follow etcd, with units as suffixes."""

    name: str
    data_dir: Path
    listen_peer_urls: tuple[str, ...]
    advertise_peer_urls: tuple[str, ...]
    advertise_client_urls: tuple[str, ...]
    initial_cluster: Mapping[str, tuple[str, ...]]
    """The advertised peer URLs of each initial member, by name. Used only with a new data
    directory. If empty, this member forms a cluster by itself."""
    initial_cluster_state: str = "new"
    initial_cluster_token: str = "etcd-cluster"
    wal_dir: Path | None = None
    wal_segment_bytes: int = SEGMENT_BYTES
    peer_policy: PeerPolicy = UNCHECKED_PEERS
    requires_client_certificates: bool = False

    heartbeat_ms: int = 100
    election_ms: int = 1000
    pre_vote: bool = True
    initial_election_tick_advance: bool = True

    snapshot_count: int = 10_000
    snapshot_catchup_entries: int = 5_000
    snapshot_min_wal_bytes: int = SNAPSHOT_MIN_WAL_BYTES
    """The minimum WAL growth between periodic snapshots."""
    quota_bytes: int = 2 * 1024**3
    """A negative value disables the quota."""
    max_request_bytes: int = 1_572_864
    max_txn_ops: int = 128
    auto_compaction_mode: str = "periodic"
    """Either "periodic" or "revision"."""
    auto_compaction_retention: float = 0.0
    """The history to retain, in seconds (periodic) or revisions. 0 disables auto-compaction."""
    auto_compaction_quota_percent: int = 0
    """The history's maximum share of the quota that live data does not use. 0 means no limit."""
    auto_defrag: bool = True
    compaction_batch_limit: int = 1_000
    compaction_sleep_ms: float = 10.0
    watch_progress_interval_s: float = 600.0
    compact_hash_check_s: float = 60.0
    """The interval between the leader's corruption checks. 0 disables them."""
    corrupt_check_s: float = 0.0
    initial_corrupt_check: bool = False
    """Whether to compare this member's data with its peers' before serving."""
    lease_checkpoints: bool = True
    """Whether this member replicates the remaining TTLs of idle leases while it is the leader."""
    strict_reconfig_check: bool = True
    max_learners: int = 1
    learner_serves: bool = False
    """Whether this member serves all clients while it is a learner."""
    learner_max_staleness_s: float = 0.0
    """The maximum age of the users and API keys that this member uses. 0 means no limit."""
    force_new_cluster: bool = False
    keeps_lease: Callable[[KeyValue], bool] = lambda _pair: False
    """Whether a key's lease can still be renewed after --force-new-cluster."""
    unsafe_no_fsync: bool = False
