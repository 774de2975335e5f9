"""Checks that every input is accepted or raises a declared error, in bounded time and memory.

- For a long campaign, run `KVSTORE_FUZZ_INPUTS=5000000 pytest -m nightly tests/fuzz -k raft`.
- `KVSTORE_NIGHT=7` selects different inputs.
- `KVSTORE_COUNTS=<directory>` writes the outcome counts to files.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess

import pytest

from tests.fuzz.engine import CampaignStats, campaign, memory
from tests.fuzz.isolation import isolated
from tests.fuzz.mutate import INPUT_BYTES_MAX, Mutator
from tests.fuzz.registry import Target
from tests.fuzz.targets import TARGETS
from tests.sim.campaigns import counts
from tests.sim.prng import Prng
from tests.support.runner.nightly_seeds import fresh

SEED = fresh(1)[0]
LONG_INPUTS = int(os.environ.get("KVSTORE_FUZZ_INPUTS", "5000"))
SMOKE_INPUTS = 50
MEMORY_INPUTS = 60

every_target = pytest.mark.parametrize("target", TARGETS, ids=lambda target: target.name)


def check_campaign(stats: CampaignStats) -> None:
    """Records a campaign's counts and checks that it had both accepted and rejected inputs."""
    target = stats.target
    name = "fuzz-" + re.sub(r"[^\w.]+", "-", target.name)
    numbers = {re.sub(r"\W+", "_", key): n for key, n in sorted(stats.outcomes.items())}
    counts.record(name, inputs=stats.inputs, **numbers)
    print(stats.line())
    assert not target.accepts or stats.accepted, f"no input was accepted: {stats.line()}"
    assert not target.rejects or stats.accepted < stats.inputs, (
        f"no input was rejected: {stats.line()}"
    )


@pytest.mark.integration
@every_target
def test_short_campaign(target: Target) -> None:
    check_campaign(campaign(target, SMOKE_INPUTS, seed=SEED))


@pytest.mark.nightly
@every_target
def test_long_campaign(target: Target) -> None:
    check_campaign(campaign(target, LONG_INPUTS * target.cost, seed=SEED))


@pytest.mark.sim
@pytest.mark.nightly
@every_target
def test_memory_per_input_is_bounded(target: Target) -> None:
    memory(target, MEMORY_INPUTS, seed=SEED)


def test_inputs_are_determined_by_the_seed() -> None:
    def inputs(seed: int) -> list[bytes]:
        return list(Mutator(Prng(seed), [b"seed", b"another"], [b"word"]).inputs(300))

    assert inputs(1) == inputs(1)
    assert inputs(1) != inputs(2)
    assert len(set(inputs(1))) > 150
    assert max(map(len, inputs(1))) <= INPUT_BYTES_MAX


def test_fuzzing_blocks_network_and_subprocesses() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(0.05)
        address = server.getsockname()
        with isolated():
            with socket.socket() as caller, pytest.raises(ConnectionRefusedError):
                caller.connect(address)
            with pytest.raises(socket.gaierror):
                socket.getaddrinfo("localhost", 80)
            with pytest.raises(FileNotFoundError):
                subprocess.run(["true"], check=False)
        with pytest.raises(TimeoutError):
            server.accept()
        with socket.create_connection(address):
            server.accept()[0].close()
