"""Tests that the state depends only on the log, not on settings, platform or timing."""

from __future__ import annotations

import random
import subprocess
import sys
from collections.abc import Sequence

import pytest

from kvstore.store.statemachine import StateMachine, StateMachineConfig
from kvstore.store.storage.store import Store
from raft.types import Entry
from tests.support.memory_store import MemoryStore
from tests.support.servers import environment
from tests.support.sizes import seeds
from tests.unit.store.statemachine.kit import tiny_slices
from tests.unit.store.statemachine.same_log import FIRST_FORM, MIXED, SEED, Log, hashed

OTHER = StateMachineConfig(min_lease_ttl_s=30, max_learners=9, quota_bytes=1)

FIRST_VERSION = "4687814a"
"""The state hash that commit 610a8519 computes for the log in its original form."""


def applied(entries: Sequence[Entry], config: StateMachineConfig | None = None) -> StateMachine:
    """Returns a state machine that applied all entries in one batch."""
    machine = StateMachine(MemoryStore(StateMachine.TABLES), config)
    batch = machine.begin(list(entries))
    while not batch.step():
        pass
    return machine


def applied_with_interruptions(store: Store, entries: Sequence[Entry], seed: int) -> StateMachine:
    """Returns a state machine with other settings that applied the entries with interruptions.

    It uses random batch sizes, waiting clients, sweeps and restarts.
    """
    rng = random.Random(seed)
    machine = StateMachine(store, OTHER)
    while machine.applied_index < len(entries):
        at = machine.applied_index
        chunk = list(entries[at : at + rng.choice((1, 1, 2, 7, 40))])
        waiting = rng.choice((None, (), range(at, at + 3)))
        hold = rng.random() < 0.3
        batch = machine.begin(chunk, waiting, hold=hold)
        while not batch.step(rng.choice((1, 5, 512))):
            pass
        if rng.random() < 0.2:
            machine.sweep(rng.choice((1, 500)))
        if rng.random() < 0.1:
            machine.settle()
            machine = StateMachine(store, OTHER)
    return machine


@pytest.mark.parametrize("seed", seeds(1, 4))
def test_settings_and_timing_do_not_affect_state(store: Store, seed: int) -> None:
    entries = Log(seed, *MIXED).entries
    expected = applied(entries)
    assert len(expected.leases) + expected.revision > 40
    assert expected.compact_revision > 0
    with tiny_slices():
        other = applied_with_interruptions(store, entries, seed)
    assert other.leases == expected.leases
    assert hashed(other) == hashed(expected)


def test_old_entries_keep_their_original_meaning() -> None:
    entries = Log(SEED, FIRST_FORM).entries
    assert f"{hashed(applied(entries)):08x}" == FIRST_VERSION
    # Each member applies its own minimum TTL to these entries.
    ttls = {lease.ttl_s for lease in applied(entries, OTHER).leases.values()}
    assert min(ttls) == OTHER.min_lease_ttl_s


@pytest.mark.integration
@pytest.mark.parametrize(
    "variables",
    [
        {"PYTHONHASHSEED": "1", "TZ": "Asia/Kolkata", "LC_ALL": "C", "PYTHONUTF8": "0"},
        {"MSGPACK_PUREPYTHON": "1", "PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": "python"},
    ],
    ids=lambda found: next(iter(found)),
)
def test_environment_and_libraries_do_not_affect_state(variables: dict[str, str]) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "tests.unit.store.statemachine.same_log"],
        capture_output=True, text=True, env=environment() | variables,
    )  # fmt: skip
    here = [hashed(applied(Log(SEED, *form).entries)) for form in ((FIRST_FORM,), MIXED)]
    assert done.stdout.split() == [f"{found:08x}" for found in here], done.stderr


@pytest.mark.parametrize("shortest_s", MIXED)
def test_minimum_ttl_comes_from_proposer(shortest_s: int) -> None:
    leases = applied(Log(SEED, shortest_s).entries, OTHER).leases
    assert min(lease.ttl_s for lease in leases.values()) == shortest_s
