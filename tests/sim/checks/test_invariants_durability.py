"""Tests of I57 and I58 on valid and invalid histories."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from kvstore.pb.rpc_pb2 import LeaseGrantRequest, PutRequest
from kvstore.store.statemachine.command import CommandKind, expiry_payload
from tests.linear.history import KV, Put, Response
from tests.sim.checks.stubs import (
    StubProcess,
    StubWorld,
    apply,
    command,
    done,
    expect_violation,
    invoke,
)
from tests.sim.invariants.i21_one_revision_per_write import OneRevisionPerWrite
from tests.sim.invariants.i57_timely_renewals_protect import TimelyRenewalsProtect
from tests.sim.invariants.i58_backups_are_complete import BackupsAreComplete
from tests.sim.workloads.backups import Backup
from tests.sim.world import SECOND

LEASE, TERM = 7, 2


@pytest.mark.parametrize(
    ("term", "arrival_s", "pending", "expiry_s", "allowed"),
    [
        (TERM, 2, True, 9, False),
        (TERM, 2, False, 4, False),
        (TERM, 2, False, 5, True),
        (TERM, 3, True, 4, True),  # The renewal was late.
        (TERM - 1, 2, True, 4, True),  # It reached a former leader.
    ],
)
def test_a_timely_renewal_protects_a_lease_of_three_seconds(
    term: int, arrival_s: int, pending: bool, expiry_s: int, allowed: bool
) -> None:
    world: Any = StubWorld()
    p, invariant = StubProcess(world), TimelyRenewalsProtect(world)
    grant = command(CommandKind.LEASE_GRANT, LeaseGrantRequest(ID=LEASE, TTL=3))
    apply(p, grant, watchers=[invariant])
    world.now_ns = arrival_s * SECOND
    respond = invariant.arrived(term, [LEASE], lambda *_: None)
    if not pending:
        respond(3, None)
    world.now_ns = expiry_s * SECOND
    expiry = command(CommandKind.LEASE_EXPIRE, expiry_payload(TERM, [LEASE], 0))
    if allowed:
        apply(p, expiry, watchers=[invariant])
    else:
        with expect_violation("I57"):
            apply(p, expiry, watchers=[invariant])
    assert LEASE not in p.machine.leases


def test_a_backup_has_all_acknowledged_writes_or_a_warning() -> None:
    world: Any = StubWorld()
    p: Any = StubProcess(world)
    invariant = BackupsAreComplete(world)
    put = command(CommandKind.PUT, PutRequest(key=b"k", value=b"v"))
    apply(p, put, watchers=[OneRevisionPerWrite(world)])
    world.now_ns = 10
    done(invariant, invoke(invariant, 1, 0, Put(b"k", b"v")), 10, Response(2))
    complete = Backup(11, "", 2, 2, {b"k": KV(b"k", b"v", 2, 2, 1)}, frozenset())
    stale = replace(complete, index=1, revision=1, pairs={})
    for backup in (complete, replace(stale, requested_ns=9), replace(stale, warning="no quorum")):
        invariant.backup_saved(p, backup)
    for backup in (
        stale,
        replace(stale, index=0, warning="no quorum"),
        replace(complete, pairs={}),
        replace(complete, leases=frozenset({LEASE})),
    ):
        with expect_violation("I58"):
            invariant.backup_saved(p, backup)
