"""Simulator campaigns: no violations, full fault coverage, and a detected canary."""

from __future__ import annotations

import gc
import os

import pytest

from kvstore.base import faults
from tests.sim.campaigns.campaign import Campaign, campaign
from tests.sim.campaigns.counts import record
from tests.sim.params import DISASTERS as DISASTER_KINDS
from tests.sim.params import (
    EDGE_KINDS,
    PROFILES,
    SHORT_DISKS,
    Params,
    draw,
    enable_low_disk_space,
    overridden,
)
from tests.sim.prng import Prng
from tests.sim.run import run_seed
from tests.sim.shrink import Case, shrink
from tests.sim.workloads.zookeeper_clients import SUBTREE_COVERAGE
from tests.sim.world import MS, World

LONG = int(os.environ.get("KVSTORE_SIM_LONG", "200"))
SHORT = int(os.environ.get("KVSTORE_SIM_SHORT", "1000"))
USERS = int(os.environ.get("KVSTORE_SIM_USERS", "100"))
EDGES = int(os.environ.get("KVSTORE_SIM_EDGES", "100"))
DISASTERS = int(os.environ.get("KVSTORE_SIM_DISASTERS", "50"))
DAMAGE = int(os.environ.get("KVSTORE_SIM_DAMAGE", "500"))
ZOOKEEPER = int(os.environ.get("KVSTORE_SIM_ZOOKEEPER", "100"))

GRAY_FAILURE_SEED = 11
"""A seed in which every kind of gray failure occurs."""
QUICK = (3, 9, 18)
"""Short seeds of one or two seconds each that together cover every kind of crash."""


def _assert_passed(done: Campaign) -> None:
    done.count()
    assert not done.failed, "\n".join(f"{each}\n  {each.replay}" for each in done.failed)
    assert not done.void, "\n".join(f"too few successful operations: {each}" for each in done.void)


def _assert_full_coverage(done: Campaign) -> None:
    """Checks a campaign that is large enough to require every fault kind."""
    _assert_passed(done)
    assert not done.unfired_faults(), f"faults that never fired: {', '.join(done.unfired_faults())}"


def test_a_short_seed() -> None:
    """A whole seed, from the faults to the final checks, that is quick enough for every run."""
    outcome = run_seed(0, "short", change=lambda params: setattr(params, "ticks", 500))
    assert outcome.ok, f"{outcome}\n  {outcome.replay}"
    assert outcome.live
    assert outcome.faults["kill"] and outcome.faults["history judged"]
    assert outcome.succeeded > 8


def test_drawn_overrides_name_existing_limits() -> None:
    """A renamed limit would otherwise fail only in the rare seeds that override it."""
    for profile in PROFILES:
        for seed in range(100):
            with overridden(draw(seed, profile)):
                pass


def test_the_canary_is_caught() -> None:
    outcome = run_seed(0, "canary")
    assert outcome.violation is not None
    assert outcome.violation.number == "canary"


def test_seed_is_repeatable_and_a_shorter_run_is_a_prefix() -> None:
    whole, again, part = (
        run_seed(5, "short", until_tick=t, keep_log=True) for t in (250, 250, 150)
    )
    assert whole.trace_sha256 == again.trace_sha256
    assert part.lines
    assert whole.lines[: len(part.lines)] == part.lines


@pytest.mark.integration
def test_shrink_minimizes_a_failing_seed() -> None:
    case, outcome = shrink(Case(2, "canary"), budget=12)
    assert outcome.violation is not None
    assert outcome.violation.number == "canary"
    assert outcome.ticks < 500
    assert "--skip" in case.command
    assert case.run().violation is not None


@pytest.mark.integration
def test_fault_points_and_rare_paths_are_exercised() -> None:
    def change(params: Params) -> None:
        params.rates = {"crash at point": 20.0}
        params.choices = {"apply.wait": 100, "apply.one_entry": 5_000}

    outcome = run_seed(3, "short", change=change)
    assert outcome.ok, str(outcome)
    assert outcome.faults["died at a point"] > 5
    assert outcome.faults["choice apply.wait"] > 5
    assert outcome.faults["choice apply.one_entry"] > 5
    assert outcome.points["wal.after_sync"] > 100
    assert faults.maybe("apply.one_entry") is False, "the hooks must be uninstalled"


@pytest.mark.nightly
@pytest.mark.parametrize("limit", ["late", "full"])
def test_batches_and_reads_that_end_early_keep_the_invariants(limit: str) -> None:
    def change(params: Params) -> None:
        # Busy clients make batches of several entries that are still small enough to be held.
        params.ticks, params.clients, params.quiet_percent = 400, 12, 0
        params.busy_think_ns, params.choices = 40 * MS, {}
        params.late_slice_percent = 100 if limit == "late" else 0
        params.bounds = {
            "kvstore.store.statemachine.mvcc.SLICE_BYTES": 1,
            "kvstore.store.member.applier.APPLY_SLICE_OPERATIONS": 1,
        }
        if limit == "full":
            params.bounds["kvstore.store.member.applier.APPLY_BATCH_CHANGES"] = 1

    outcome = run_seed(1, "short", change=change)
    assert outcome.ok, str(outcome)
    assert outcome.faults[f"batch ended {limit}"]
    assert outcome.faults["read truncated"]


@pytest.mark.integration
def test_members_low_on_disk_space_step_down_and_recover() -> None:
    def change(params: Params) -> None:
        params.rates = {}
        enable_low_disk_space(params, Prng(params.seed))
        params.rates[SHORT_DISKS] = 2.0

    outcome = run_seed(3, "short", change=change)
    assert outcome.ok, str(outcome)
    assert outcome.live
    assert outcome.faults["fenced"] > 2
    assert outcome.faults["unfenced"] == outcome.faults["fenced"]
    assert outcome.faults["writes refused for want of space"] > 0


@pytest.mark.integration
def test_users_are_denied_after_losing_permissions() -> None:
    def change(params: Params) -> None:
        params.ticks, params.nodes, params.rates = 1_200, 3, {}
        params.administrator_think_ns = params.user_think_ns = 30 * MS

    outcome = run_seed(5, "users", change=change)
    assert outcome.ok, str(outcome)
    for what in ("permission taken", "permission denied", "logged in"):
        assert outcome.faults[f"users: {what}"] > 0, what


@pytest.mark.integration
def test_zookeeper_sessions_keep_their_guarantees_through_crashes() -> None:
    def change(params: Params) -> None:
        params.ticks, params.nodes, params.zookeeper_clients = 1_000, 3, 3
        params.heartbeat_ms, params.rates = 100, {"kill": 2.0, "isolate leader": 1.0}

    outcome = run_seed(3, "zookeeper", change=change)
    assert outcome.ok, str(outcome)
    assert outcome.faults["kill"]
    for what in ("version mismatch", "watch event", "session moved", "linearizable"):
        assert outcome.faults[f"zookeeper: {what}"], what


@pytest.mark.integration
def test_multi_acls_and_persistent_watches_keep_their_guarantees_through_crashes() -> None:
    def change(params: Params) -> None:
        params.ticks, params.nodes, params.zookeeper_clients = 1_000, 3, 4
        params.heartbeat_ms, params.rates = 100, {"kill": 2.0, "isolate leader": 1.0}

    outcome = run_seed(6, "znodes", change=change)
    assert outcome.ok, str(outcome)
    assert outcome.faults["kill"]
    for what in SUBTREE_COVERAGE:
        assert outcome.faults[f"zookeeper: {what}"], what


@pytest.mark.integration
def test_damaged_members_repair_themselves() -> None:
    def change(params: Params) -> None:
        params.ticks, params.nodes, params.rates = 1_000, 3, {"damage": 8.0, "kill": 1.0}

    outcome = run_seed(3, "damage", change=change)
    assert outcome.ok, str(outcome)
    assert outcome.live
    assert outcome.faults["repair from peers"]


@pytest.mark.sim
def test_gray_failures_lose_no_data() -> None:
    def change(params: Params) -> None:
        params.ticks, params.nodes, params.narrow_end = 2_500, 3, 0
        params.rates = dict.fromkeys(EDGE_KINDS, 2.0)

    outcome = run_seed(GRAY_FAILURE_SEED, "edges", change=change)
    assert outcome.ok, str(outcome)
    assert outcome.live
    assert all(outcome.faults[kind] for kind in EDGE_KINDS), outcome.faults


@pytest.mark.integration
@pytest.mark.sim
@pytest.mark.timeout(120)
@pytest.mark.parametrize(
    "disaster",
    [
        kind if kind == "restore" else pytest.param(kind, marks=pytest.mark.slow)
        for kind in DISASTER_KINDS
    ],
)
def test_cluster_recovers_from_a_disaster(disaster: str) -> None:
    def change(params: Params) -> None:
        params.ticks, params.nodes, params.disaster, params.rates = 1_500, 3, disaster, {}
        params.heartbeat_ms = 100

    outcome = run_seed(1, "disasters", change=change)
    assert outcome.ok, str(outcome)
    assert outcome.live
    assert outcome.faults[disaster] == 1
    assert outcome.succeeded > 100


@pytest.mark.slow
@pytest.mark.sim
def test_a_lagging_member_is_forced() -> None:
    outcome = run_seed(29974618533, "disasters")
    assert outcome.ok and outcome.faults["force"], str(outcome)


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.parametrize(
    ("seed", "profile"),
    [
        pytest.param(29975571056, "znodes", id="an overdue session and a fast leader clock"),
        pytest.param(29975601056, "znodes", id="a restart with a corrupt old segment"),
        pytest.param(29975601258, "disasters", id="a client of a host that missed the restore"),
        pytest.param(29975651416, "zookeeper", id="a majority corrupted in the first seconds"),
        pytest.param(29979692167, "throttled", id="several instances due on a slow disk"),
        pytest.param(29979719162, "users", id="a clock correction with authentication"),
        pytest.param(29983805011, "disasters", id="a snapshot as long as a backup with a SHA-256"),
        pytest.param(29983957492, "users", id="a lost renewal after its request has ended"),
        pytest.param(29983995353, "long", id="an ignored vote request before another candidate"),
        pytest.param(29984039409, "throttled", id="a slow leader that reads its log to apply it"),
        pytest.param(29984208617, "long", id="a flipped bit in the header of the newest snapshot"),
        pytest.param(29984269006, "short", id="a leader dies as it starts to send a snapshot"),
        pytest.param(29984304140, "users", id="a dead process's cleanup runs after the seed"),
        pytest.param(29984304470, "users", id="a member is removed while a feature is enabled"),
        pytest.param(1116, "long", id="self-preservation restarts before its first writes"),
        pytest.param(1002, "zookeeper", id="a lost sector after the position of the witness"),
        pytest.param(29974591050, "growth", id="a call waits for a quorum while its member stops"),
        pytest.param(29974605061, "short", id="a lagging member renews a canceled registration"),
        pytest.param(50009, "long", id="deferred messages after a failed WAL write"),
        pytest.param(39, "throttled", id="a deposed leader with a slow disk holds a renewal"),
        pytest.param(60019, "stalls", id="received snapshots displace those that the WAL needs"),
        pytest.param(60003, "zookeeper", id="a store commit fails while events are delivered"),
        pytest.param(60008, "zookeeper", id="a store commit fails before a response"),
        pytest.param(1, "znodes", id="a multi creates a node again with another ACL"),
        pytest.param(20781001440, "long", id="a follower needs a second snapshot at once"),
        pytest.param(38, "edges", id="rejected vote requests reset the election timer"),
        pytest.param(9412001, "edges", id="a member without its disk rejoins with no leader"),
        pytest.param(74, "short", id="a kill between renaming a segment and syncing"),
        pytest.param(11, "long", id="a resent snapshot has the name of the installed one"),
        pytest.param(28, "long", id="a watch starts while the store is closed"),
        pytest.param(27, "long", id="a defragmentation during shutdown"),
        pytest.param(20781000024, "long", id="a corrupt store cannot be moved away"),
        pytest.param(58, "short", id="a read during a deferred batch of puts, 58"),
        pytest.param(62, "short", id="a read during a deferred batch of puts, 62"),
        pytest.param(65, "short", id="a read during a deferred batch of puts, 65"),
        pytest.param(251, "short", id="a read during a deferred batch of puts, 251"),
        pytest.param(112, "long", id="an exception in a follower's snapshot task"),
        pytest.param(29970455380, "users", id="a disk fails during a start with authentication"),
        pytest.param(29970541097, "long", id="a stale reading of the free disk space"),
        pytest.param(3, "zookeeper", id="a reconnect must renew the session"),
        pytest.param(7, "long", id="a registry watch resumes on a partitioned member"),
        pytest.param(22, "long", id="self-preservation ends before its record commits"),
        pytest.param(47, "long", id="a new leader has not applied a recovery, 47"),
        pytest.param(67, "long", id="a new leader has not applied a recovery, 67"),
        pytest.param(90, "long", id="a new leader has not applied a recovery, 90"),
        pytest.param(20782000256, "long", id="an instance registers again during an election"),
        pytest.param(20781001176, "long", id="self-preservation ends during a batch of removals"),
        pytest.param(20781002236, "long", id="a heartbeat after an unapplied removal"),
        pytest.param(910017, "long", id="a renewal after a follower applied the revocation"),
        pytest.param(29970541060, "long", id="a leader resumes from suspend"),
        pytest.param(9442003, "edges", id="a mass expiry with a small request limit"),
        pytest.param(233, "short", id="two requests with unknown outcomes, 233"),
        pytest.param(50, "long", id="two requests with unknown outcomes, 50"),
        pytest.param(20781002062, "short", id="a lease is used after an unconfirmed revocation"),
        pytest.param(20781000416, "long", id="a delayed vote request and a newer log, 20781000416"),
        pytest.param(20782000320, "long", id="a delayed vote request and a newer log, 20782000320"),
        pytest.param(756, "long", id="the grace period of a confirmed removal, 756"),
        pytest.param(1148, "long", id="the grace period of a confirmed removal, 1148"),
        pytest.param(1492, "long", id="the grace period of a confirmed removal, 1492"),
        pytest.param(1588, "long", id="the grace period of a confirmed removal, 1588"),
        pytest.param(364, "long", id="a member is being removed as the faults end"),
        pytest.param(2, "users", id="a coroutine is discarded at the end of the seed"),
        pytest.param(33, "edges", id="an instance registers again as it is removed"),
    ],
)
def test_seeds_that_failed_a_campaign(seed: int, profile: str) -> None:
    outcome = run_seed(seed, profile)
    assert outcome.ok, str(outcome)
    assert not Campaign(profile, [outcome]).void, str(outcome)


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.parametrize("is_corrupted", [True, False])
def test_only_injected_corruption_excuses_a_waiting_repair(
    monkeypatch: pytest.MonkeyPatch, is_corrupted: bool
) -> None:
    """In this seed, one of two voters repairs its log, so no leader can be elected."""
    if not is_corrupted:
        monkeypatch.setattr("tests.sim.faults.Faults.has_corrupted", lambda *_: False)
    outcome = run_seed(29984019220, "long")
    assert outcome.ok is is_corrupted, str(outcome)
    assert outcome.faults["liveness not demanded"] if is_corrupted else "I12" in str(outcome)


def test_an_exception_during_a_start_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.sim.process.build_api", lambda *_: 1 / 0)
    outcome = run_seed(6, "short", until_tick=400)
    assert not outcome.ok and "ZeroDivisionError" in str(outcome)


def test_worlds_are_garbage_collected() -> None:
    """Code that stores a catalog error must detach it, or its traceback keeps the world alive."""
    for seed in (6, 7):
        run_seed(seed, "short", until_tick=200)
    gc.collect()
    assert sum(type(each) is World for each in gc.get_objects()) <= 1


@pytest.mark.integration
@pytest.mark.sim
@pytest.mark.timeout(600)
def test_short_seeds() -> None:
    _assert_full_coverage(campaign("short", QUICK))


@pytest.mark.integration
@pytest.mark.sim
@pytest.mark.parametrize("seed", [pytest.param(22, marks=pytest.mark.slow), 24])
def test_the_beginning_of_a_long_seed(seed: int) -> None:
    """Covers what short seeds lack: network faults, rare code paths and the registry."""

    def change(params: Params) -> None:
        params.ticks = 4_000

    outcome = run_seed(seed, "long", change=change)
    assert outcome.ok, str(outcome)
    assert outcome.succeeded > 50
    assert len(outcome.faults) > 20


@pytest.mark.sim
@pytest.mark.timeout(120)
def test_no_canary_survives() -> None:
    done = campaign("canary", (1, 2))
    record("sim-canary", seeds=len(done.outcomes), caught=len(done.failed))
    assert [each.violation.number for each in done.failed] == ["canary", "canary"]


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.timeout(36_000)
def test_many_short_seeds() -> None:
    _assert_full_coverage(campaign("short", range(1_000, 1_000 + SHORT)))


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.timeout(36_000)
def test_many_seeds_with_users() -> None:
    _assert_full_coverage(campaign("users", range(1_000, 1_000 + USERS)))


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.timeout(36_000)
def test_many_long_seeds() -> None:
    _assert_full_coverage(campaign("long", range(1_000, 1_000 + LONG)))


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.timeout(36_000)
def test_many_edges_seeds() -> None:
    _assert_full_coverage(campaign("edges", range(1_000, 1_000 + EDGES)))


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.timeout(36_000)
def test_many_disasters() -> None:
    _assert_full_coverage(campaign("disasters", range(1_000, 1_000 + DISASTERS)))


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.timeout(36_000)
@pytest.mark.parametrize("profile", ["zookeeper", "znodes"])
def test_many_zookeeper_seeds(profile: str) -> None:
    _assert_full_coverage(campaign(profile, range(1_000, 1_000 + ZOOKEEPER)))


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.timeout(36_000)
def test_many_seeds_with_damage() -> None:
    _assert_full_coverage(campaign("damage", range(1_000, 1_000 + DAMAGE)))
