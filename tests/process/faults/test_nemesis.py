"""Fault injection on real processes: kills, pauses, partitions, bad links, corruption, replacement.

One round always runs. The long campaign reads its counts from the environment:

    KVSTORE_ROUNDS_KILL=300 KVSTORE_ROUNDS_PAUSE=100 pytest -m slow \\
        tests/process/faults/test_nemesis.py

Each round runs traffic before, during and after a fault, then verifies the history with both
linearizability checkers and checks every watch and the members' hashes. Finally the offline check
reads every data directory. KVSTORE_SEED selects the victims and the timing, but the clock is real,
so runs are not exactly reproducible.
"""

from __future__ import annotations

import os
from itertools import cycle, islice
from pathlib import Path

import pytest

from tests.support.faults import campaign
from tests.support.faults.cluster import mounted
from tests.support.faults.corruption import CORRUPTIONS, REPLACEMENTS
from tests.support.faults.nemesis import BAD_LINKS, DISKS, KILLS, PARTITIONS, PAUSES, Fault

pytestmark = [pytest.mark.integration, pytest.mark.process]

SEED = int(os.environ.get("KVSTORE_SEED", "1"))


def in_turn(faults: dict[str, Fault], count: int) -> list[tuple[str, Fault]]:
    return list(islice(cycle(faults.items()), count))


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "names",
    [["kill majority"], pytest.param(["kill leader", "kill majority"], marks=pytest.mark.nightly)],
)
def test_kills(tmp_path: Path, names: list[str]) -> None:
    total = campaign.run("kill", [(name, KILLS[name]) for name in names], tmp_path, seed=SEED)
    assert total["rounds"] == len(names)
    assert total["kill"] > len(names)


@pytest.mark.nightly
@pytest.mark.timeout(300)
def test_partitions_a_pause_and_a_bad_link(tmp_path: Path) -> None:
    rounds = in_turn(PARTITIONS, 2)
    rounds += [("pause leader", PAUSES["pause leader"])]
    rounds += [("flipped bits", BAD_LINKS["flipped bits"])]
    total = campaign.run("partition", rounds, tmp_path, seed=SEED)
    assert total["rounds"] == len(rounds)
    for fired in ("one-way partition", "swallowed", "pause", "flipped"):
        assert total[fired], f"{fired}: was not injected"


CAMPAIGNS = {
    "kill": (KILLS, 20),
    "pause": (PAUSES, 5),
    "partition": (PARTITIONS, 5),
    "damage": (CORRUPTIONS, len(CORRUPTIONS)),
    "links": (BAD_LINKS, len(BAD_LINKS)),
    "replace": (REPLACEMENTS, len(REPLACEMENTS)),
}
"""The faults and the default number of rounds of each campaign."""


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_full_disks(tmp_path: Path) -> None:
    count = int(os.environ.get("KVSTORE_ROUNDS_DISK", "2"))
    small = tmp_path / "disk0" / "n1.data"
    small.mkdir(parents=True)
    with mounted(small, mib=400):
        total = campaign.run("disk", in_turn(DISKS, count), tmp_path, seed=SEED)
    assert total["disk full"] == total["rounds"] == count


@pytest.mark.slow
@pytest.mark.timeout(0)
@pytest.mark.parametrize("name", CAMPAIGNS)
def test_campaign(tmp_path: Path, name: str) -> None:
    faults, default = CAMPAIGNS[name]
    count = int(os.environ.get(f"KVSTORE_ROUNDS_{name.upper()}", default))
    total = campaign.run(
        f"{name}.long",
        in_turn(faults, count),
        tmp_path,
        seed=SEED,
        size=lambda cluster: 3 if cluster % 2 else 5,
    )
    assert total["rounds"] == count
