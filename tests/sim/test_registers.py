"""Tests that the register checker accepts exactly the histories of a single cluster."""

from __future__ import annotations

import pytest

from tests.sim.clients import Clients, Recorder
from tests.sim.cluster import Cluster
from tests.sim.frontdoor import FrontDoor
from tests.sim.params import Params
from tests.sim.registers import Registers

KEY = b"register"


@pytest.fixture
def registers() -> Registers:
    cluster = Cluster(Params(1))
    door = FrontDoor(cluster.world, cluster.params.client_delay_ns, 0)
    registers = Registers(Clients(cluster, door, Recorder(cluster.world)))
    registers.tried[KEY] = (0, 9)
    return registers


def objection(registers: Registers) -> str:
    violation = registers.world.violation
    return "" if violation is None else violation.sentence


def test_reads_must_be_monotonic(registers: Registers) -> None:
    registers.saw(KEY, (0, 3), (0, 0), "n1")
    registers.saw(KEY, (0, 5), (0, 3), "n2")
    registers.saw(KEY, (0, 4), (0, 3), "n1")  # Started before the previous read completed.
    assert not objection(registers)
    assert registers.least[KEY] == (0, 5)
    registers.saw(KEY, (0, 4), (0, 5), "n1")
    assert "n1 has register at (0, 4), below the earlier (0, 5)" in objection(registers)


def test_unwritten_value_is_a_violation(registers: Registers) -> None:
    registers.saw(KEY, (0, 10), (0, 3), "n1")
    assert "never written" in objection(registers)


def test_new_epoch_starts_with_a_single_old_value(registers: Registers) -> None:
    registers.saw(KEY, (0, 7), (0, 0), "n1")
    registers.begin_anew()
    registers.saw(KEY, (0, 2), None, "n1")
    registers.saw(KEY, (0, 2), None, "n2")
    assert not objection(registers)
    registers.saw(KEY, (0, 7), None, "n3")
    assert "there are two clusters" in objection(registers)


def test_writes_in_a_new_epoch_are_not_lost(registers: Registers) -> None:
    registers.begin_anew()
    registers.tried[KEY] = (1, 10)
    registers.saw(KEY, (1, 10), None, "n1")
    registers.saw(KEY, (0, 9), None, "n2")  # Started before the previous read completed.
    assert not objection(registers)
    registers.saw(KEY, (0, 9), registers.least[KEY], "n2")
    assert "below the earlier (1, 10)" in objection(registers)
