"""Tests that the register checker accepts exactly the histories of a single cluster."""

from __future__ import annotations

import pytest

from tests.sim.checks.registers import Registers
from tests.sim.cluster import Cluster
from tests.sim.networking.client_network import ClientNetwork
from tests.sim.params import Params
from tests.sim.workloads.clients import Clients, Recorder

KEY = b"register"


@pytest.fixture
def registers() -> Registers:
    cluster = Cluster(Params(1))
    client_network = ClientNetwork(cluster.world, cluster.params.client_delay_ns, 0)
    registers = Registers(Clients(cluster, client_network, Recorder(cluster.world)))
    registers.tried[KEY] = (0, 9)
    return registers


def violation_message(registers: Registers) -> str:
    violation = registers.world.violation
    return "" if violation is None else violation.message


def test_reads_must_be_monotonic(registers: Registers) -> None:
    registers.check_read(KEY, (0, 3), (0, 0), "n1")
    registers.check_read(KEY, (0, 5), (0, 3), "n2")
    registers.check_read(KEY, (0, 4), (0, 3), "n1")  # Started before the previous read completed.
    assert not violation_message(registers)
    assert registers.least[KEY] == (0, 5)
    registers.check_read(KEY, (0, 4), (0, 5), "n1")
    assert "n1 has register at (0, 4), below the earlier (0, 5)" in violation_message(registers)


def test_unwritten_value_is_a_violation(registers: Registers) -> None:
    registers.check_read(KEY, (0, 10), (0, 3), "n1")
    assert "never written" in violation_message(registers)


def test_new_epoch_starts_with_a_single_old_value(registers: Registers) -> None:
    registers.check_read(KEY, (0, 7), (0, 0), "n1")
    registers.start_epoch()
    registers.check_read(KEY, (0, 2), None, "n1")
    registers.check_read(KEY, (0, 2), None, "n2")
    assert not violation_message(registers)
    registers.check_read(KEY, (0, 7), None, "n3")
    assert "there are two clusters" in violation_message(registers)


def test_writes_in_a_new_epoch_are_not_lost(registers: Registers) -> None:
    registers.start_epoch()
    registers.tried[KEY] = (1, 10)
    registers.check_read(KEY, (1, 10), None, "n1")
    registers.check_read(KEY, (0, 9), None, "n2")  # Started before the previous read completed.
    assert not violation_message(registers)
    registers.check_read(KEY, (0, 9), registers.least[KEY], "n2")
    assert "below the earlier (1, 10)" in violation_message(registers)
