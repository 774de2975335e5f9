"""Tests of the service registry invariants on valid and invalid histories."""

from __future__ import annotations

import json
from contextlib import nullcontext
from typing import Any

import pytest

from kvstore.pb.rpc_pb2 import LeaseGrantRequest, PutRequest
from kvstore.store.statemachine.command import BatchAction, BatchItem, CommandKind, batch_payload
from tests.linear.history import Outcome
from tests.sim.checks.observer import Invariant
from tests.sim.checks.stubs import StubProcess, StubWorld, apply, command, expect_violation
from tests.sim.invariants.i30_atomic_transactions import AtomicTransactions
from tests.sim.invariants.i40_revocation_is_exact import RevocationIsExact
from tests.sim.invariants.i42_timely_instance_expiry import TimelyInstanceExpiry
from tests.sim.invariants.i43_registry_watches import AccurateRegistryWatches
from tests.sim.invariants.i44_routable_lookups import RoutableLookups
from tests.sim.invariants.i51_self_preservation import SelfPreservationHolds
from tests.sim.invariants.i52_no_ghost_instances import NoGhostInstances
from tests.sim.invariants.i53_history_matches_watches import HistoryMatchesWatches
from tests.sim.params import Params
from tests.sim.prng import Prng
from tests.sim.tracking.instances import instances_of
from tests.sim.workloads.registry_history import (
    HistoryResult,
    Reading,
    RegistryCall,
    RegistryEvent,
    RegistryWatch,
    RegistryWatchResponse,
    Shown,
)

S = 1_000_000_000
SERVICE = "default/pay"
ONE, TWO = f"{SERVICE}/i1", f"{SERVICE}/i2"


class Harness:
    """A stub process that reports its committed batches to one invariant."""

    def __init__(self, kind: type[Invariant]) -> None:
        self.world: Any = StubWorld()
        self.world.params = Params(1)
        self.invariant: Any = kind(self.world)
        self.process: Any = StubProcess(self.world)
        self.history = instances_of(self.world)

    @property
    def revision(self) -> int:
        revision: int = self.process.machine.revision
        return revision

    def batch(self, *items: BatchItem) -> int:
        payload = batch_payload(0, 0, items)
        apply(self.process, command(CommandKind.BATCH, payload), watchers=[self.invariant])
        return self.revision

    def register(self, name: str = ONE, lease: int = 7, **fields: Any) -> int:
        value = _value(lease, **fields)
        key = _key(name)
        return self.batch(
            BatchItem(key, 0, BatchAction.PUT_NEW_LEASE, value, lease, 5, "registered")
        )

    def change(self, reason: str, name: str = ONE, lease: int = 7, **fields: Any) -> int:
        value = _value(lease, reason=reason, **fields)
        return self.batch(BatchItem(_key(name), -1, BatchAction.PUT_KEEP, value, reason=reason))

    def remove(self, reason: str, name: str = ONE) -> int:
        return self.batch(BatchItem(_key(name), -1, BatchAction.DELETE, reason=reason))

    def set_self_preservation(self, state: str) -> int:
        key = f"/kvstore/guards/{SERVICE}".encode()
        if not state:
            return self.batch(BatchItem(key, -1, BatchAction.DELETE))
        note = json.dumps({"state": state}).encode()
        return self.batch(BatchItem(key, -1, BatchAction.PUT_KEEP, note))

    def acknowledge(self, kind: str, sent_ns: int, response_ns: int, ttl_s: int = 2) -> None:
        call = RegistryCall(kind, ONE, sent_ns, response_ns, Outcome.OK, ttl_s=ttl_s)
        self.invariant.registry_invoked(call)
        self.invariant.registry_completed(call)

    def at(self, seconds: float) -> None:
        self.world.now_ns = int(seconds * S)


def _key(name: str) -> bytes:
    return f"/kvstore/services/{name}".encode()


def _value(
    lease: int,
    *,
    reported: str = "UP",
    silent: bool = False,
    stale: bool = False,
    reason: str = "registered",
    address: str = "10.0.0.1",
) -> bytes:
    record = {
        "address": address,
        "reported": reported,
        "silent": silent,
        "stale": stale,
        "ttl_s": 2,
        "grace_s": 3,
        "lease": f"{lease:x}",
        "reason": {"code": reason.partition(":")[0]},
    }
    return json.dumps(record).encode()


# ---- I42


def test_i42_instance_is_not_marked_down_early() -> None:
    harness = Harness(TimelyInstanceExpiry)
    harness.register()
    harness.acknowledge("beat", 10 * S, 11 * S)
    harness.at(11.9)
    harness.change("missed_heartbeat", silent=True)
    harness.change("recovered")
    # A leader's clock is at most 10% fast, so 2 s on it last at least 1.81 s.
    harness.at(11.7)
    with expect_violation("I42"):
        harness.change("missed_heartbeat", silent=True)


def test_i42_instance_is_not_marked_stale_or_removed_early() -> None:
    harness = Harness(TimelyInstanceExpiry)
    harness.register()
    harness.acknowledge("beat", 10 * S, 11 * S)
    harness.at(11.5)
    with expect_violation("I42"):
        harness.change("stale", stale=True)
    harness.at(14)
    with expect_violation("I42"):
        harness.remove("expired")


def test_i42_expiry_proposed_before_a_heartbeat_is_valid() -> None:
    harness = Harness(TimelyInstanceExpiry)
    harness.register()
    harness.at(10)
    harness.history.proposed[_key(ONE), -1, "missed_heartbeat"] = 10 * S
    harness.acknowledge("beat", 10 * S + 1, 10 * S + 2)
    harness.at(10.1)
    harness.change("missed_heartbeat", silent=True)


def test_i42_deregistration_is_not_an_expiry() -> None:
    harness = Harness(TimelyInstanceExpiry)
    harness.register()
    harness.acknowledge("beat", 10 * S, 10 * S)
    harness.at(10.1)
    harness.remove("deregistered")


def test_i42_instance_expires_promptly() -> None:
    harness = Harness(TimelyInstanceExpiry)
    harness.register()
    harness.at(10)
    harness.acknowledge("beat", 9 * S, 10 * S)
    harness.invariant.phase_ended("liveness")
    harness.at(14)
    harness.change("missed_heartbeat", silent=True)
    harness.at(21)
    with expect_violation("I42"):
        harness.remove("expired")


@pytest.mark.parametrize(("sent_s", "is_in_flight"), [(9, True), (10, False)])
def test_i42_only_a_heartbeat_during_faults_outlasts_its_client(
    sent_s: int, is_in_flight: bool
) -> None:
    """Seed 1225 (damage): a follower delivered a heartbeat 3 s after its client's timeout."""
    harness = Harness(TimelyInstanceExpiry)
    harness.register()
    harness.at(10)
    harness.invariant.phase_ended("liveness")
    harness.invariant.registry_completed(
        RegistryCall("beat", ONE, sent_s * S, 11 * S, Outcome.UNKNOWN)
    )
    harness.at(18)
    with nullcontext() if is_in_flight else expect_violation("I42"):
        harness.change("missed_heartbeat", silent=True)
    harness.at(30)
    with expect_violation("I42"):
        harness.remove("expired")


@pytest.mark.parametrize("guarded", [False, True])
def test_i42_self_preservation_may_delay_expiry(guarded: bool) -> None:
    harness = Harness(TimelyInstanceExpiry)
    harness.register()
    harness.invariant.phase_ended("liveness")
    if guarded:
        harness.set_self_preservation("holding")
    harness.at(20)
    if guarded:
        harness.remove("expired")
        return
    with expect_violation("I42"):
        harness.remove("expired")


def test_i42_all_instances_expire_after_heartbeats_stop() -> None:
    harness = Harness(TimelyInstanceExpiry)
    harness.register()
    with expect_violation("I42"):
        harness.invariant.phase_ended("silence")
    harness.remove("expired")
    harness.invariant.phase_ended("silence")


# ---- I43


def _watch(**fields: Any) -> RegistryWatch:
    defaults = {"client": 500, "scope": SERVICE, "healthy": False, "after": 0, "state": {}}
    return RegistryWatch(**{**defaults, "member": "n1", **fields})


def _deliver(harness: Harness, watch: RegistryWatch, revision: int, **fields: Any) -> None:
    shown = {"is_snapshot": False, "is_progress": False, "snapshot": {}, "events": ()}
    response = RegistryWatchResponse(harness.world.now_ns, revision, **{**shown, **fields})
    watch.responses.append(response)
    harness.invariant.registry_watched(watch, response)


def _event(revision: int, name: str = ONE, status: str = "UP", **fields: Any) -> RegistryEvent:
    defaults = {"event": "updated", "code": "updated", "text": "", "left": False}
    shown = Shown(fields.pop("shown_at", revision), status)
    return RegistryEvent(revision, name, shown=shown, **{**defaults, **fields})


def test_i43_watcher_view_matches_the_registry() -> None:
    harness = Harness(AccurateRegistryWatches)
    first = harness.register()
    watch = _watch()
    _deliver(harness, watch, first, is_snapshot=True, snapshot={ONE: Shown(first, "UP")})
    second = harness.change("updated", reported="DRAINING")
    _deliver(harness, watch, second, events=(_event(second, status="DRAINING"),))
    third = harness.remove("deregistered")
    gone = _event(third, status="DRAINING", shown_at=second, left=True, event="deregistered")
    _deliver(harness, watch, third, events=(gone,))
    _deliver(harness, watch, third, is_progress=True)
    with expect_violation("I43"):
        _deliver(harness, watch, second, is_progress=True)


def test_i43_missing_final_event_is_a_violation() -> None:
    harness = Harness(AccurateRegistryWatches)
    first = harness.register()
    watch = _watch(healthy=True)
    _deliver(harness, watch, first, is_snapshot=True, snapshot={ONE: Shown(first, "UP")})
    second = harness.change("updated", reported="DRAINING")
    _deliver(harness, watch, second, events=(_event(second, status="DRAINING", left=True),))
    third = harness.remove("deregistered")
    with expect_violation("I43"):
        _deliver(harness, watch, third, is_progress=True)


def test_i43_missing_event_is_a_violation() -> None:
    harness = Harness(AccurateRegistryWatches)
    first = harness.register()
    watch = _watch()
    _deliver(harness, watch, first, is_snapshot=True, snapshot={ONE: Shown(first, "UP")})
    second = harness.register(TWO, 8)
    with expect_violation("I43"):
        _deliver(harness, watch, second, is_progress=True)


def test_i43_resumed_watch_does_not_regress() -> None:
    harness = Harness(AccurateRegistryWatches)
    first = harness.register()
    second = harness.register(TWO, 8)
    state = {ONE: Shown(first, "UP"), TWO: Shown(second, "UP")}
    _deliver(harness, _watch(after=second, state=dict(state)), second, is_progress=True)
    with expect_violation("I43"):
        only = {ONE: Shown(first, "UP")}
        _deliver(
            harness, _watch(after=second, state=dict(state)), first, is_snapshot=True, snapshot=only
        )


def test_i43_spurious_notification_is_a_violation() -> None:
    harness = Harness(AccurateRegistryWatches)
    first = harness.register()
    known = {ONE: Shown(first, "UP")}
    second = harness.register(f"{SERVICE}x/i1", 8)
    with expect_violation("I43"):
        _deliver(harness, _watch(after=first, state=dict(known)), second)
    with expect_violation("I43"):
        same = _event(second, shown_at=first)
        _deliver(harness, _watch(after=first, state=dict(known)), second, events=(same,))
    with expect_violation("I43"):
        never = _event(second, TWO, left=True)
        _deliver(harness, _watch(after=first, state=dict(known)), second, events=(never,))


def _reading(harness: Harness, revision: int, **fields: Any) -> None:
    defaults = {"how": "get", "healthy": True, "service_revision": revision, "linearizable": False}
    reading = Reading(
        service=SERVICE, revision=revision, **{"invoked_ns": 0, "shown": {}, **defaults, **fields}
    )
    harness.invariant.registry_read(harness.process, reading)


def test_i43_member_revisions_are_monotonic() -> None:
    harness = Harness(AccurateRegistryWatches)
    harness.at(1)
    _reading(harness, 9)
    _reading(harness, 8)  # Sent before the previous response arrived.
    _reading(harness, 9, invoked_ns=2 * S)
    with expect_violation("I43"):
        _reading(harness, 8, invoked_ns=2 * S)
    with expect_violation("I43"):
        _reading(harness, 9, service_revision=8, invoked_ns=2 * S)
    harness.process.incarnation += 1
    _reading(harness, 8, invoked_ns=2 * S)


def test_i43_linearizable_read_is_not_stale() -> None:
    harness = Harness(AccurateRegistryWatches)
    harness.at(1)
    call = RegistryCall("register", ONE, 0, S, Outcome.OK, revision=9)
    harness.invariant.registry_completed(call)
    harness.at(3)
    _reading(harness, 8, invoked_ns=2 * S)
    with expect_violation("I43"):
        _reading(harness, 8, linearizable=True, invoked_ns=2 * S)


# ---- I44


def test_i44_lookups_return_routable_instances() -> None:
    harness = Harness(RoutableLookups)
    first = harness.register()
    second = harness.change("missed_heartbeat", silent=True)
    _reading(harness, first, shown={ONE: Shown(first, "UP")})
    _reading(harness, second)
    _reading(harness, second, healthy=False, shown={ONE: Shown(second, "DOWN")})
    for wrong in ({ONE: Shown(first, "UP")}, {ONE: Shown(second, "DOWN")}):
        with expect_violation("I44"):
            _reading(harness, second, shown=wrong)
    with expect_violation("I44"):
        _reading(harness, first)


def test_i44_dns_returns_routable_instances() -> None:
    harness = Harness(RoutableLookups)
    first = harness.register()
    address = {"10.0.0.1": Shown(0, "")}
    _reading(harness, first, how="dns", shown=address)
    _reading(harness, first, how="dns")
    second = harness.change("drained", reported="DRAINING")
    with expect_violation("I44"):
        _reading(harness, second, how="dns", shown=address)


# ---- I51


def test_i51_held_instances_do_not_expire() -> None:
    harness = Harness(SelfPreservationHolds)
    harness.register()
    harness.register(TWO, 8)
    harness.change("missed_heartbeat", TWO, 8, silent=True)
    harness.set_self_preservation("holding")
    harness.change("stale", stale=True)
    harness.remove("expired", TWO)  # It was already DOWN.
    with expect_violation("I51"):
        harness.change("missed_heartbeat", silent=True)
    harness.change("recovered")
    with expect_violation("I51"):
        harness.remove("expired")


@pytest.mark.parametrize("state", ["confirmed", ""])
def test_i51_instances_may_expire_after_self_preservation(state: str) -> None:
    harness = Harness(SelfPreservationHolds)
    harness.register()
    harness.set_self_preservation("holding")
    harness.change("stale", stale=True)
    harness.set_self_preservation(state)
    harness.change("confirmed", silent=True)
    harness.remove("expired")


def test_i51_instances_with_client_leases_are_not_managed() -> None:
    harness = Harness(SelfPreservationHolds)
    put = PutRequest(key=_key(ONE), value=b"{}", lease=9)
    apply(
        harness.process,
        command(CommandKind.LEASE_GRANT, LeaseGrantRequest(ID=9, TTL=5)),
        command(CommandKind.PUT, put),
        watchers=[harness.invariant],
    )
    harness.change("drained", reported="DRAINING", lease=0)
    with expect_violation("I51"):
        harness.change("stale", stale=True, lease=0)


# ---- I52


def test_i52_only_registration_recreates_an_instance() -> None:
    harness = Harness(NoGhostInstances)
    call = RegistryCall("register", ONE, 0)
    harness.invariant.registry_invoked(call)
    harness.register()
    call.outcome = Outcome.OK
    harness.invariant.registry_completed(call)
    harness.change("updated")
    harness.remove("deregistered")
    with expect_violation("I52"):
        harness.change("recovered")


def test_i52_indeterminate_registration_may_take_effect() -> None:
    harness = Harness(NoGhostInstances)
    call = RegistryCall("register", ONE, 0)
    harness.invariant.registry_invoked(call)
    harness.invariant.registry_completed(call)
    harness.register()
    harness.remove("expired")
    with expect_violation("I52"):
        refused = RegistryCall("register", TWO, 0, outcome=Outcome.REFUSED)
        harness.invariant.registry_invoked(refused)
        harness.invariant.registry_completed(refused)
        harness.register(TWO, 8)


# ---- I53


def _past(harness: Harness, *events: RegistryEvent, **fields: Any) -> None:
    defaults = {"first": 1, "revision": harness.revision, "oldest": 1, "whole": True}
    harness.invariant.registry_history(
        HistoryResult(SERVICE, events=events, **{**defaults, **fields})
    )


def test_i53_history_matches_watched_events() -> None:
    harness = Harness(HistoryMatchesWatches)
    first = harness.register()
    second = harness.remove("deregistered: stops")
    begins = _event(first, event="registered", code="registered")
    ends = _event(second, event="deregistered", code="deregistered", text="stops", left=True)
    harness.invariant.registry_watched(
        _watch(), RegistryWatchResponse(0, second, False, False, {}, (begins, ends))
    )
    _past(harness, begins, ends)
    _past(harness, ends, first=second)
    _past(harness, ends, oldest=second)
    with expect_violation("I53"):
        _past(harness, begins)
    with expect_violation("I53"):
        _past(harness, begins, ends, _event(second + 5))
    with expect_violation("I53"):
        _past(harness, begins, ends._replace(text="another reason"))


# ---- batches in the reference model


@pytest.mark.parametrize("seed", range(5))
def test_batches_match_the_model(seed: int) -> None:
    """Applies random batches of every action to both the state machine and the model."""
    rng, harness = Prng(seed), Harness(AtomicTransactions)
    leases: Any = RevocationIsExact(harness.world)
    applied = 0
    for _ in range(100):
        items = [
            BatchItem(
                b"/kvstore/%d" % rng.below(5),
                rng.pick((-1, -1, 0, harness.revision)),
                rng.pick(tuple(BatchAction)),
                b"{}",
                rng.below(8),
                rng.pick((0, 5)),
                "why",
            )
            for _ in range(rng.between(1, 4))
        ]
        payload = batch_payload(0, rng.pick((0, 2, 3)), items)
        before = harness.revision
        apply(
            harness.process,
            command(CommandKind.BATCH, payload),
            term=2,
            watchers=[harness.invariant, leases],
        )
        applied += harness.revision > before
    assert 20 < applied < 90
    assert harness.process.machine.leases
