"""The parameters that a seed draws before it runs (swarm testing).

Each group of parameters has its own random stream, so adding one does not change the others. Seeds
also draw valid but extreme values for the product's limits, such as one entry per batch, which
`overridden` applies for the duration of the seed.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

from kvstore.registry.health.self_preservation import SelfPreservationSettings
from tests.sim.networking.network import NetworkParams
from tests.sim.prng import Prng
from tests.sim.workloads.secrets import replacements
from tests.sim.world import MS, TICK, US

__all__ = (
    "DISASTERS",
    "EDGE_KINDS",
    "ENOUGH_FREE_BYTES",
    "EXPIRY_KINDS",
    "FAULT_KINDS",
    "MEMBERSHIP_KINDS",
    "MIN_FREE_BYTES",
    "MIN_SUCCESSFUL_OPERATIONS",
    "PROFILES",
    "SHORT_DISKS",
    "STALL_KINDS",
    "Params",
    "draw",
    "enable_low_disk_space",
    "overridden",
)

MIN_SUCCESSFUL_OPERATIONS: Final = {
    "long": 20,
    "short": 8,
    "users": 20,
    "edges": 8,
    "disasters": 50,
    "stalls": 8,
    "throttled": 8,
    "expiry": 8,
    "growth": 8,
    "learners": 8,
    "membership": 8,
    "zookeeper": 8,
    "znodes": 8,
    "damage": 8,
}
"""Minimum number of successful operations per profile. A seed with fewer is void."""
PROFILES: Final = {
    "long": 20_000,
    "short": 2_000,
    "users": 4_000,
    "edges": 4_000,
    "disasters": 4_000,
    "stalls": 3_000,
    "throttled": 4_000,
    "expiry": 2_000,
    "growth": 4_000,
    "learners": 3_000,
    "membership": 3_000,
    "zookeeper": 3_000,
    "znodes": 3_000,
    "damage": 3_000,
    "canary": 2_000,
}
"""The length of the safety phase in ticks, by profile."""

CRASH_KINDS: Final = ("kill", "power loss", "crash at operation", "crash at point", "restart")
FAULT_KINDS: Final = {
    # The maximum rate of each fault kind per 1,000 ticks (10 s).
    "kill": 1.5,
    "power loss": 1.5,
    "crash at operation": 2.0,
    "restart": 0.6,
    "long outage": 0.15,
    "all at once": 0.15,
    "pause": 0.8,
    "suspend": 0.4,
    "clock rate": 0.8,
    "wall clock": 0.5,
    "isolate": 0.6,
    "isolate leader": 0.5,
    "cut one way": 0.8,
    "partial": 0.5,
    "swizzle": 0.3,
    "reset": 1.5,
    "slow disk": 0.4,
    "disk error": 0.4,
    "disk full": 0.25,
    "rot": 0.4,
    "transfer leader": 0.6,
    "campaign": 0.3,
    "defragment": 0.5,
    "snapshot": 0.6,
    "membership": 0.8,
    "two changes": 0.4,
    "lost promotion": 0.4,
    "crash at point": 1.0,
    "old words": 0.4,
}
EDGE_KINDS: Final = {
    "hanging disk": 1.0,
    "lost disk": 0.5,
    "lost cache": 1.5,
    "few descriptors": 1.0,
    "narrow link": 0.5,
    "other settings": 2.0,
    "lost removal": 0.5,
}
"""Gray failures and badly timed faults, used only in the `edges` profile."""
STALL_KINDS: Final = {"leader stall": 1.5, "slow defragment": 1.5}
"""Faults that delay renewals and backups, in the profile `stalls`."""
EXPIRY_KINDS: Final = {"transfer at expiry": 1.5, "clocks set back": 2.0, "wall clock": 1.0}
"""Faults that interfere with the expiry of leases and instances, in the profile `expiry`."""
MEMBERSHIP_KINDS: Final = {
    "membership": 2.0,
    "two changes": 0.5,
    "lost promotion": 2.0,
    "early change": 2.0,
    "early campaign": 1.0,
}
"""Membership changes that race with elections, in the profile `membership`."""
SHORT_DISKS: Final = "short disks"
"""An additional fault kind that only some seeds enable."""
MIN_FREE_BYTES: Final = 256 * 1024
ENOUGH_FREE_BYTES: Final = 320 * 1024
"""The product's free space thresholds, scaled down like its log."""
_CALM: Final = ("transfer leader", "campaign", "defragment", "snapshot", "membership", "wall clock")
"""Disruptive operations that are not faults."""

_RECOVERABLE_FAULTS: Final = (
    *("kill", "power loss", "restart", "pause", "isolate", "isolate leader", "partial", "reset"),
    *("transfer leader", "snapshot", "defragment"),
)
"""Faults from which all members recover with their data intact."""
DISASTERS: Final = ("restore", "force", "force by mistake")

_CHOICES: Final[dict[str, tuple[int, ...]]] = {
    "apply.wait": (20, 100),
    "apply.one_entry": (1_000, 10_000),
    "sweep.one_revision": (1_000, 10_000),
    "snapshot.now": (500, 5_000),
}
"""The rates of rare code paths per 10,000 decisions, in seeds that enable them."""

_RARE: Final[tuple[tuple[str, tuple[Any, ...]], ...]] = (
    ("kvstore.store.member.data.snapshots.SNAPSHOT_CHECK_S", (0.1, 0.3)),
    ("kvstore.store.member.data.snapshot_sender.SNAPSHOT_SEND_RETRY_S", (0.1,)),
    ("kvstore.store.member.applier.APPLY_BATCH_ENTRIES", (1, 4)),
    ("kvstore.store.member.applier.APPLY_SLICE_OPERATIONS", (1, 2)),
    ("kvstore.store.member.applier.LONG_BATCH_SLICES", (2,)),
    ("kvstore.store.peers.snapshot_transfer.CHUNK_BYTES", (512, 4096)),
    ("kvstore.store.member.sweep_pacer.SWEEP_SLICE_REVISIONS", (1, 7)),
    ("kvstore.store.member.membership.validator.HEALTHY_CONNECTION_S", (0.2, 1.0)),
    ("kvstore.store.member.timing.REQUEST_TIMEOUT_BASE_S", (0.5, 1.5)),
    ("kvstore.store.member.writes.proposals.PROPOSE_CHUNK_BYTES", (64,)),
    ("kvstore.store.member.reads.read_rounds.READ_RETRY_S", (0.05,)),
    ("kvstore.store.watch.limits.BUFFERED_RESPONSES_MAX", (4,)),
    ("kvstore.store.watch.limits.ROUND_EVENTS_MAX", (1, 5)),
    ("kvstore.store.watch.limits.ROUND_REVISIONS_MAX", (1, 3)),
    ("kvstore.store.watch.limits.SLICE_STEPS", (1, 10)),
    ("kvstore.store.watch.limits.LIVE_CHANGES_MAX", (1, 3)),
)
_KEY_SWEEP_LIMITS: Final[tuple[tuple[str, tuple[int, ...]], ...]] = (
    ("KEY_SWEEP_VERSIONS", (1,)),
    ("REMOVAL_LOOKS", (1_000,)),
    ("KEY_SWEEP_LOOKS", (1, 20)),
    ("KEY_SWEEP_REMOVALS", (1, 5)),
    ("KEY_SWEEP_LISTED", (2, 500_000)),
    ("_LIST_ITEMS", (1, 2_500)),
)
_RARE_IN_REGISTRY: Final[tuple[tuple[str, tuple[Any, ...]], ...]] = (
    ("kvstore.registry.limits.WRITE_BATCH_ITEMS", (1, 3)),
    ("kvstore.registry.limits.WRITE_SLICE_ITEMS", (1, 2)),
    ("kvstore.registry.limits.HEARTBEAT_CHUNK", (1, 2)),
    ("kvstore.registry.health.heartbeats.HEARTBEAT_CHUNK", (1, 2)),
    ("kvstore.store.member.indexes.key_indexer.SLICE_CHANGES", (1, 3)),
    ("kvstore.registry.lookups.READING_SLICE_INSTANCES", (1, 3)),
    ("kvstore.registry.history.HISTORY_SLICE_RECORDS", (1, 5)),
    ("kvstore.registry.limits.RECENT_DELTAS", (1, 10)),
    ("kvstore.registry.limits.SUBSCRIBER_EVENTS_MAX", (1, 5)),
    ("kvstore.registry.limits.WAKE_SLICE_SUBSCRIBERS", (1,)),
    ("kvstore.registry.limits.WATCH_PROGRESS_S", (0.2, 1.0)),
)
_ALWAYS: Final = (
    # The watchdog only counts long iterations, and simulated iterations take no time.
    ("kvstore.store.member.loop._WATCHDOG_S", 2.0),
    # Members check free space only in seeds with the "short disks" fault.
    ("kvstore.store.member.data.disk_account.MIN_FREE_DISK_BYTES", 0),
    ("kvstore.store.member.data.disk_account.ENOUGH_FREE_DISK_BYTES", 0),
    # Simulated disks respond within a second, and few seeds outlast the default timeout.
    ("kvstore.store.member.timing.DISK_TIMEOUT_S", 1.5),
)


@dataclass(slots=True)
class Params:
    """One seed's parameters."""

    seed: int
    profile: str = "short"
    ticks: int = 2_000
    nodes: int = 3
    heartbeat_ms: int = 50
    pre_vote: bool = True
    iteration_ns: int = 50 * US
    slow_disk_per_mille: int = 0
    slow_sync_ns: int = 0
    """The time that the fault "slow syncs" adds to each disk job. It enables invariant I59."""
    network: NetworkParams = field(default_factory=NetworkParams)
    # Member configuration.
    snapshot_count: int = 10_000
    snapshot_min_wal_bytes: int = 64 * 1024**2
    catchup_entries: int = 5_000
    wal_segment_bytes: int = 256 * 1024
    quota_bytes: int = 2 * 1024**3
    watch_progress_interval_s: float = 600.0
    hash_check_s: float = 60.0
    lease_checkpoints: bool = True
    bounds: dict[str, Any] = field(default_factory=dict)
    """Overrides of the product's limits, by dotted name."""
    choices: dict[str, int] = field(default_factory=dict)
    """The rate of each rare code path per 10,000 decisions."""
    late_slice_percent: int = 0
    """The chance that an apply slice has run out of time whenever it checks the clock."""
    # Fault rates per 1,000 ticks.
    rates: dict[str, float] = field(default_factory=dict)
    clock_rates_percent: tuple[int, ...] = (100,)
    shrinks_by: int = 1
    """The maximum number of voters by which the cluster may shrink."""
    within_atlas: bool = True
    """Whether corruption must leave an intact quorum. If not, only safety is required."""
    down_ns: tuple[int, int] = (100 * MS, 5_000 * MS)
    """How long a member that crashed stays down."""
    narrow_end: int = 0
    """The link bandwidth in bytes per second during the liveness phase. 0 means unlimited."""
    disaster: str = ""
    """The disaster recovery scenario; see `tests.sim.disasters`."""
    grows_to: int = 0
    """The number of voters that a single member grows to; see `tests.sim.topologies`."""
    learners: int = 0
    """The number of learners that are never promoted."""
    # Clients.
    backups: bool = False
    clients: int = 5
    keys: int = 6
    watchers: int = 2
    lease_clients: int = 1
    compactor: bool = True
    client_delay_ns: tuple[int, int] = (100 * US, 2 * MS)
    client_loss_rate: int = 0
    """Lost requests or responses per 10,000."""
    client_timeout_ns: int = 3_000 * MS
    busy_think_ns: int = 20 * MS
    quiet_think_ns: int = 3_000 * MS
    quiet_percent: int = 30
    value_bytes: int = 16
    serializable: bool = True
    stop_traffic_early: bool = False
    # The service registry, which is unused if there are no registrants.
    registrants: int = 0
    registry_services: int = 2
    registry_watchers: int = 2
    registry_lookup_clients: int = 2
    registry_etcd_clients: int = 1
    registry_operator: bool = True
    ttl_s: tuple[int, int] = (1, 4)
    grace_s: tuple[int, int] = (0, 5)
    guard_window_s: int = 5
    guard_hold_s: int = 8
    # Users with changing permissions. Without users, authentication stays disabled.
    users: int = 0
    user_keys: int = 4
    user_think_ns: int = 150 * MS
    administrator_think_ns: int = 500 * MS
    # ZooKeeper clients. Without any, members do not run the ZooKeeper front end.
    zookeeper_clients: int = 0
    zookeeper_think_ns: int = 300 * MS
    zookeeper_subtree: bool = False
    """Whether they also use multi, ACLs and persistent watches."""

    @property
    def election_ms(self) -> int:
        return 10 * self.heartbeat_ms

    @property
    def election_ns(self) -> int:
        return self.election_ms * MS

    @property
    def safety_ns(self) -> int:
        """The duration of the safety phase."""
        return self.ticks * TICK


def draw(seed: int, profile: str = "long") -> Params:
    """Draws the parameters of a seed."""
    if profile in _VARIANTS:
        # Derive the variant from a shortened long seed, so that existing seeds do not change.
        params = draw(seed, "long")
        params.profile, params.ticks = profile, PROFILES[profile]
        _VARIANTS[profile](params, Prng(seed).fork(profile))
        return params
    root = Prng(seed)
    params = Params(seed, profile, PROFILES[profile])
    shape = root.fork("shape")
    if profile == "long":
        params.nodes = shape.weighted([(12, 3), (5, 5), (1, 4), (1, 7)])
        params.nodes = 1 if shape.chance(5, 100) else params.nodes
    params.heartbeat_ms = shape.weighted([(1, 10), (2, 20), (4, 50), (4, 100)])
    if params.nodes > 3:
        params.heartbeat_ms = max(params.heartbeat_ms, 50)
    params.pre_vote = shape.chance(3, 4)
    params.iteration_ns = shape.pick((20, 50, 100, 300)) * US
    params.network = _network(root.fork("network"), profile)
    _members(params, root.fork("members"))
    _clients(params, root.fork("clients"))
    _faults(params, root.fork("faults"))
    _choices(params, root.fork("choices"))
    _slices(params, root.fork("slices"))
    space = root.fork(SHORT_DISKS)
    if profile == "long" and space.chance(1, 4):
        enable_low_disk_space(params, space)
    if root.fork("lease checkpoints").chance(1, 3):
        params.bounds["kvstore.store.member.leases.checkpointer.LEASE_CHECKPOINT_MIN_TTL_S"] = 1
        params.bounds["kvstore.store.member.leases.checkpointer.LEASE_CHECKPOINT_SCAN_S"] = 0.0
    elif root.fork("no lease checkpoints").chance(1, 4):
        params.lease_checkpoints = False
    if profile != "canary" and root.fork("registry here").chance(1, 4):
        _registry(params, root.fork("registry"))
    return params


def _network(rng: Prng, profile: str) -> NetworkParams:
    fast = (100 * US, rng.pick((500 * US, 2 * MS, 10 * MS)))
    if profile != "long" or rng.chance(1, 5):
        return NetworkParams(delay_ns=fast)
    ordered = rng.chance(1, 2)

    def rate(*choices: int) -> int:
        return rng.pick((0, *choices))

    return NetworkParams(
        delay_ns=fast,
        slow_rate=rate(20, 200, 1_000),
        slow_ns=rng.pick((20 * MS, 100 * MS, 500 * MS)),
        loss_rate=0 if ordered else rate(10, 200, 1_000),
        double_rate=0 if ordered else rate(100, 1_000),
        replay_rate=0 if ordered else rate(100, 1_000),
        reset_rate=rate(2, 20),
        damage_rate=rate(500),
        ordered=ordered,
        capacity=rng.pick((4, 20, 4096, 4096)),
    )


def _members(params: Params, rng: Prng) -> None:
    if rng.chance(1, 2):
        params.snapshot_count = rng.pick((5, 20, 100))
        params.snapshot_min_wal_bytes = rng.pick((0, 2_000))
    params.catchup_entries = rng.pick((0, 5, 50, 5_000))
    params.wal_segment_bytes = rng.pick((8, 16, 64)) * 1024
    log = rng.fork("log")
    if log.chance(2, 3):
        # Otherwise followers catch up from the log on disk and rarely need a snapshot.
        params.choices["log.forgotten"] = 10_000
    if log.chance(1, 4):
        params.bounds["kvstore.store.member.log_memory.MAX_RAFT_LOG_BYTES"] = log.pick(
            (1_000, 50_000)
        )
    if log.chance(1, 2):
        params.bounds["kvstore.store.member.log_memory.REPLICATED_LOG_BYTES"] = 2_000
    sweep = rng.fork("sweep")
    if sweep.chance(1, 2):
        # Otherwise simulated stores are too small to use the key-order sweep.
        for name, choices in _KEY_SWEEP_LIMITS:
            params.bounds[f"kvstore.store.statemachine.compaction.key_sweep.{name}"] = sweep.pick(
                choices
            )
    if rng.fork("deleted keys").chance(1, 2):
        # Otherwise simulated stores have too few deleted keys to index them.
        params.bounds["kvstore.store.statemachine.mvcc.STALE_RUN"] = 2
        params.bounds["kvstore.store.statemachine.compaction.dead_ranges.DEAD_SCAN_MIN"] = 3
    if rng.fork("live snapshots").chance(1, 2):
        # Otherwise simulated stores are too small to be streamed.
        params.bounds["kvstore.store.member.data.snapshot_sender.LIVE_SNAPSHOT_MIN_BYTES"] = 0
    if rng.fork("preferred snapshots").chance(1, 4):
        params.bounds["kvstore.store.member.data.snapshot_sender.REPLAY_COST_BYTES_MIN"] = 0
    if rng.fork("small batches of chunks").chance(1, 2):
        params.bounds["kvstore.store.peers.snapshot_transfer.CHUNKS_BATCH_BYTES"] = 1
    params.slow_disk_per_mille = rng.pick((0, 0, 5, 50))
    params.watch_progress_interval_s = rng.pick((0.5, 5.0, 600.0))
    params.hash_check_s = rng.pick((1.0, 10.0))
    for name, choices in _RARE:
        if rng.chance(1, 5):
            params.bounds[name] = rng.pick(choices)
    if "kvstore.store.watch.limits.BUFFERED_RESPONSES_MAX" in params.bounds:
        params.bounds["kvstore.store.watch.limits.RESUME_AT_RESPONSES"] = 2


def _clients(params: Params, rng: Prng) -> None:
    params.clients = rng.between(3, 12) if params.profile == "long" else rng.between(3, 6)
    params.keys = rng.between(4, 10)
    params.watchers = rng.between(1, 4)
    params.lease_clients = rng.between(0, 2)
    params.compactor = rng.chance(3, 4)
    params.client_delay_ns = (50 * US, rng.pick((500 * US, 5 * MS)))
    params.client_loss_rate = rng.pick((0, 20, 200))
    params.client_timeout_ns = rng.pick((500, 2_000, 8_000)) * MS
    params.value_bytes = rng.pick((8, 8, 100, 1_000))
    if params.profile == "long":
        # A fixed rate for the whole cluster, whatever the number of clients.
        params.quiet_think_ns = params.clients * rng.pick((400, 800)) * MS
        params.quiet_percent = rng.pick((50, 80))
        params.busy_think_ns = rng.pick((1, 20, 100)) * MS
    else:
        params.quiet_think_ns = params.clients * 250 * MS
        params.quiet_percent = 40
    params.stop_traffic_early = rng.chance(1, 4)


def _registry(params: Params, rng: Prng) -> None:
    long = params.profile == "long"
    params.registrants = rng.between(4, 12) if long else rng.between(3, 6)
    params.registry_services = rng.between(1, 3)
    params.registry_watchers = rng.between(1, 4)
    params.registry_lookup_clients = rng.between(1, 3)
    params.registry_etcd_clients = rng.between(0, 2)
    params.registry_operator = rng.chance(2, 3)
    params.ttl_s = rng.pick(((1, 1), (1, 4), (2, 8))) if long else (1, 3)
    params.grace_s = rng.pick(((0, 1), (0, 5), (2, 10))) if long else (0, 3)
    params.guard_window_s = rng.pick((2, 5, 60))
    params.guard_hold_s = rng.pick((1, 8, 20))
    for name, choices in _RARE_IN_REGISTRY:
        if rng.chance(1, 4):
            params.bounds[name] = rng.pick(choices)


def _users(params: Params, rng: Prng) -> None:
    params.users = rng.between(2, 5)
    params.user_keys = rng.between(2, 5)
    params.user_think_ns = rng.pick((20, 100, 300)) * MS
    params.administrator_think_ns = rng.pick((50, 300, 1_000)) * MS
    # Use few other clients and short timeouts, so that most activity exercises authorization.
    params.clients, params.watchers, params.lease_clients = rng.between(1, 3), 1, 0
    params.client_timeout_ns = rng.pick((200, 1_000)) * MS


def _edges(params: Params, rng: Prng) -> None:
    params.nodes = max(params.nodes, 3)
    params.narrow_end = rng.pick((0, 0, 0, 20_000, 100_000))
    if params.narrow_end:
        # Members keep half a second of data in flight, which suits a 1 s election timeout.
        params.heartbeat_ms = 100
        # The registry cannot meet its deadlines over throttled links.
        params.registrants = 0
    params.shrinks_by = rng.pick((1, 2, 4))
    params.lease_clients = 3
    # Drop most other fault kinds, and keep the rates of the rest.
    params.rates = {kind: rate for kind, rate in params.rates.items() if rng.chance(1, 3)}
    for kind, max_rate in EDGE_KINDS.items():
        if rng.chance(1, 2):
            params.rates[kind] = max_rate * rng.pick((2.0, 4.0))


def _disasters(params: Params, rng: Prng) -> None:
    params.disaster = rng.pick(DISASTERS)
    params.nodes = max(params.nodes, 3)
    params.clients, params.watchers, params.lease_clients, params.registrants = 3, 2, 3, 0
    params.rates = {
        kind: rate
        for kind, rate in params.rates.items()
        if kind in _RECOVERABLE_FAULTS and params.disaster != "force by mistake"
    }


def _recoverable(params: Params) -> None:
    """Keeps only the faults that need no operator, and saves backups throughout."""
    params.rates = {
        kind: rate for kind, rate in params.rates.items() if kind in _RECOVERABLE_FAULTS
    }
    params.down_ns = (50 * MS, 1_000 * MS)
    params.registrants = 0
    params.backups = True


def _stalls(params: Params, rng: Prng) -> None:
    _recoverable(params)
    params.nodes = rng.pick((1, 3, 3, 3))
    params.heartbeat_ms = rng.pick((50, 100))
    params.lease_clients = 6
    params.rates = {kind: rate / 2 for kind, rate in params.rates.items()} | STALL_KINDS
    params.bounds["kvstore.store.member.timing.DISK_TIMEOUT_S"] = rng.pick((1.5, 5.0))


def _throttled(params: Params, rng: Prng) -> None:
    params.nodes = rng.pick((1, 3, 3, 3, 5))
    params.heartbeat_ms, params.lease_clients = 100, 6
    params.network = NetworkParams(delay_ns=params.network.delay_ns)
    params.slow_disk_per_mille, params.clock_rates_percent = 0, (100,)
    params.slow_sync_ns = rng.pick((300, 500, 1_000, 2_000)) * MS
    params.rates = {"slow syncs": 1.0, "transfer leader": rng.pick((0.0, 0.3, 3.0))}
    params.choices.pop("apply.wait", None)
    # With the longer timeout, a slow leader keeps its role throughout.
    params.bounds["kvstore.store.member.timing.DISK_TIMEOUT_S"] = rng.pick((5.0, 60.0))
    if rng.chance(1, 2):
        _registry(params, rng.fork("registry"))
    # I59's limit assumes that all due instances fit into one entry.
    params.bounds.pop("kvstore.registry.limits.WRITE_BATCH_ITEMS", None)


def _expiry(params: Params, rng: Prng) -> None:
    params.nodes, params.heartbeat_ms, params.iteration_ns = 3, 100, MS
    params.network = NetworkParams(delay_ns=params.network.delay_ns)
    params.rates = dict(EXPIRY_KINDS)
    params.choices.pop("apply.wait", None)
    # With many keys and few other writers, most leases still have keys when they expire.
    params.clients, params.watchers, params.lease_clients, params.keys = 2, 1, 6, 40
    _registry(params, rng.fork("registry"))


def _growth(params: Params, rng: Prng) -> None:
    _recoverable(params)
    params.nodes, params.grows_to = 1, rng.pick((3, 3, 4))
    params.heartbeat_ms = rng.pick((50, 100))
    params.network = NetworkParams(delay_ns=params.network.delay_ns)
    params.bounds["kvstore.store.member.membership.validator.HEALTHY_CONNECTION_S"] = 1.0


def _learners(params: Params, rng: Prng) -> None:
    _recoverable(params)
    params.nodes, params.learners, params.heartbeat_ms = 3, rng.between(3, 4), 100
    params.network = NetworkParams(delay_ns=params.network.delay_ns)
    params.slow_disk_per_mille = params.client_loss_rate = 0
    params.clients, params.lease_clients = 3, 1
    params.bounds["kvstore.store.member.replication.learner_relay.LEARNER_FAN_OUT"] = rng.between(
        1, 2
    )
    # With few learners, the leader would otherwise reach each one before its source does.
    params.bounds["kvstore.store.member.loop.LEARNERS_PER_ROUND"] = 1
    params.bounds["kvstore.store.member.membership.validator.HEALTHY_CONNECTION_S"] = 0.2


def _membership(params: Params, rng: Prng) -> None:
    _recoverable(params)
    params.nodes, params.heartbeat_ms = rng.pick((1, 3, 3)), rng.pick((50, 100))
    params.network = NetworkParams(delay_ns=params.network.delay_ns)
    params.rates |= MEMBERSHIP_KINDS
    params.bounds["kvstore.store.member.membership.validator.HEALTHY_CONNECTION_S"] = 0.2


def _zookeeper(params: Params, rng: Prng) -> None:
    params.zookeeper_clients = rng.between(3, 6)
    params.zookeeper_think_ns = rng.pick((200, 600)) * MS
    params.clients, params.watchers, params.lease_clients, params.registrants = 2, 1, 0, 0
    params.rates = {kind: 2 * rate for kind, rate in params.rates.items()}
    if rng.chance(1, 6):
        # Without faults, every request must keep its session alive for the full timeout.
        params.rates, params.slow_disk_per_mille, params.client_loss_rate = {}, 0, 0
        params.network = NetworkParams(delay_ns=params.network.delay_ns)


def _znodes(params: Params, rng: Prng) -> None:
    _zookeeper(params, rng)
    params.zookeeper_subtree = True
    if rng.chance(1, 3):
        # Most commits then have too many changes to list, so their events are replayed.
        params.bounds["kvstore.store.statemachine.write_txn.CHANGES_MAX"] = rng.pick((2, 6))
        params.bounds["kvstore.store.member.indexes.key_indexer.SLICE_CHANGES"] = 2


def _damage(params: Params, rng: Prng) -> None:
    params.nodes, params.shrinks_by, params.within_atlas = rng.pick((3, 3, 3, 5)), 0, True
    params.heartbeat_ms = rng.pick((50, 100))
    params.down_ns = (50 * MS, 1_000 * MS)
    # This fault alone decides which hosts lose data.
    params.rates.pop("rot", None)
    params.rates["damage"] = rng.pick((1.0, 3.0, 6.0))
    params.bounds["kvstore.store.member.data.scrubber.SCRUB_INTERVAL_S"] = rng.pick((0.3, 3.0))
    params.bounds["kvstore.store.member.data.scrubber.SCRUB_FILES_EVERY"] = rng.pick((1, 3))
    params.bounds["kvstore.store.member.data.repair_history._DELAY_STEP_S"] = 0.1


_VARIANTS: Final = {
    "damage": _damage,
    "users": _users,
    "edges": _edges,
    "disasters": _disasters,
    "stalls": _stalls,
    "throttled": _throttled,
    "expiry": _expiry,
    "growth": _growth,
    "learners": _learners,
    "membership": _membership,
    "zookeeper": _zookeeper,
    "znodes": _znodes,
}
"""Profiles that modify the long seed of the same number."""


def _choices(params: Params, rng: Prng) -> None:
    for name, rates in _CHOICES.items():
        if rng.chance(1, 3):
            params.choices[name] = rng.pick(rates)


def _slices(params: Params, rng: Prng) -> None:
    """Ends batches and reads early. Simulated applies take no time, and values are small."""
    if rng.chance(1, 4):
        params.late_slice_percent = rng.pick((30, 100))
        if rng.fork("operations").chance(1, 2):
            # Otherwise a held batch needs six entries to end early, which few have.
            params.bounds["kvstore.store.member.applier.APPLY_SLICE_OPERATIONS"] = 1
    if rng.chance(1, 8):
        params.bounds["kvstore.store.member.applier.APPLY_BATCH_CHANGES"] = rng.pick((1, 4))
    if rng.chance(1, 4):
        params.bounds["kvstore.store.statemachine.mvcc.SLICE_BYTES"] = rng.pick((1, 100))


def _faults(params: Params, rng: Prng) -> None:
    long = params.profile == "long"
    for kind, max_rate in FAULT_KINDS.items():
        if not long and kind not in CRASH_KINDS:
            continue
        on = rng.chance(1, 2) if long else rng.chance(4, 5)
        # Short seeds focus on crashes.
        strength = rng.pick((0.3, 1.0)) if long else 4.0
        if on:
            params.rates[kind] = max_rate * strength
    if params.nodes == 1:
        for kind in ("isolate", "isolate leader", "cut one way", "partial", "swizzle", "reset"):
            params.rates.pop(kind, None)
    params.clock_rates_percent = rng.pick(((100,), (100,), (95, 105), (90, 100, 110)))
    if long:
        params.within_atlas = not rng.chance(1, 10)
        params.down_ns = rng.pick(((50 * MS, 1_000 * MS), (500 * MS, 8_000 * MS)))
    else:
        params.down_ns = (20 * MS, 600 * MS)


def enable_low_disk_space(params: Params, rng: Prng) -> None:
    """Enables low disk space faults and the members' free space checks."""
    params.rates[SHORT_DISKS] = rng.pick((0.3, 1.0))
    check_s = rng.pick((0.1, 1.0))
    params.bounds["kvstore.store.member.data.disk_account.MIN_FREE_DISK_BYTES"] = MIN_FREE_BYTES
    params.bounds["kvstore.store.member.data.disk_account.ENOUGH_FREE_DISK_BYTES"] = (
        ENOUGH_FREE_BYTES
    )
    params.bounds["kvstore.store.member.data.disk_monitor.DISK_CHECK_S"] = check_s
    params.bounds["kvstore.store.member.data.disk_monitor.DISK_REPORT_TTL_S"] = 5 * check_s


def _self_preservation_overrides(params: Params) -> list[tuple[str, Any]]:
    """Returns overrides that enable self-preservation, and shorten it to seconds."""
    if not params.registrants:
        return []
    settings = SelfPreservationSettings(
        enabled=True, window_s=params.guard_window_s, hold_s=params.guard_hold_s
    )
    return [("kvstore.registry.catalog._DEFAULTS", settings)]


@contextmanager
def overridden(params: Params) -> Iterator[None]:
    """Applies the seed's overrides of product limits for the duration of the context."""
    before: list[tuple[Any, str, Any]] = []
    try:
        needed = params.users or params.zookeeper_clients
        secrets = replacements(Prng(params.seed).fork("secrets")) if needed else ()
        for dotted, value in (
            *_ALWAYS,
            *_self_preservation_overrides(params),
            *secrets,
            *params.bounds.items(),
        ):
            path, _, name = dotted.rpartition(".")
            module = importlib.import_module(path)
            before.append((module, name, getattr(module, name)))
            setattr(module, name, value)
        yield
    finally:
        for module, name, value in reversed(before):
            setattr(module, name, value)
