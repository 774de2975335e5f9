"""A flipped bit in the LMDB file of a running member is detected or harmless.

The flips cover every kind of region: each table; branch, leaf and overflow pages; and the header,
pointers, free space, keys and values of each page. After each flip, a separate process reads
everything that clients can read and members compare. Each read must be right or fail. The member
then restarts and must recover its previous state from the snapshot and the log.

Some flips make LMDB abort, crash or loop forever; the process then exits or is killed, and serves
nothing. No flip needs an operator.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.process.faults.damaged_member import NOTICED, build
from tests.process.faults.lmdb_pages import Region, regions
from tests.sim.campaigns import counts
from tests.sim.prng import Prng

pytestmark = [pytest.mark.integration, pytest.mark.process]

ROOT = Path(__file__).resolve().parents[3]
FLIPS = 90  # one per kind of region


class Campaign:
    """A valid data directory and a subprocess that reads corrupted copies of it."""

    def __init__(self, directory: Path) -> None:
        self._sound = directory / "sound"
        self._copy = directory / "copy"
        build(self._sound)
        self._store = Path("member/db/store.mdb")
        self.content = (self._sound / self._store).read_bytes()
        self._program = subprocess.Popen(
            [sys.executable, "-m", "tests.process.faults.damaged_member"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            cwd=ROOT,
        )
        self.truth = self._run("read", self._fresh())["reading"]
        assert NOTICED not in self.truth.values()
        self.seen: Counter[str] = Counter()

    def close(self) -> None:
        assert self._program.stdin is not None and self._program.stdout is not None
        self._program.stdin.close()
        self._program.wait()
        self._program.stdout.close()

    def flip(self, region: Region, at: int, bit: int) -> None:
        """Flips one bit, classifies the effect, and verifies that the next start recovers."""
        copy = self._fresh()
        outcome = self._classify(
            self._run("read", copy, 8 * at + bit), f"{region.kind} {at - region.start}.{bit}"
        )
        self.seen[outcome] += 1
        if outcome == "harmless":
            return
        repaired = self._run("restart", copy)
        assert repaired["outcome"] == "read", (region, at, bit, outcome, repaired)
        assert repaired["reading"] == self.truth
        self.seen["repaired"] += 1

    def _classify(self, result: dict[str, Any], where: str) -> str:
        if result["outcome"] != "read":
            assert result["outcome"] in ("refused", "crashed", "hung"), (where, result)
            return {"refused": "refused at the start"}.get(result["outcome"], result["outcome"])
        reading = result["reading"]
        differs = {name for name in self.truth if reading.get(name) != self.truth[name]}
        wrong = {name for name in differs if reading[name] != NOTICED}
        assert not wrong, (where, sorted(wrong)[:3])
        return "noticed at a read" if differs else "harmless"

    def _fresh(self) -> Path:
        shutil.rmtree(self._copy, ignore_errors=True)
        shutil.copytree(self._sound, self._copy)
        return self._copy

    def _run(self, what: str, directory: Path, bit: int | None = None) -> dict[str, Any]:
        assert self._program.stdin is not None and self._program.stdout is not None
        order = {"do": what, "directory": str(directory), "bit": bit}
        self._program.stdin.write(json.dumps(order) + "\n")
        self._program.stdin.flush()
        result: dict[str, Any] = json.loads(self._program.stdout.readline())
        return result


@pytest.fixture
def campaign(tmp_path: Path) -> Iterator[Campaign]:
    campaign = Campaign(tmp_path)
    yield campaign
    campaign.close()


def run_flips(campaign: Campaign, flips: int, seed: int) -> None:
    """Runs `flips` flips, cycling through the kinds of regions."""
    by_kind: dict[tuple[str, str, str], list[Region]] = defaultdict(list)
    for region in regions(campaign.content):
        by_kind[region.kind].append(region)
    kinds = sorted(by_kind)
    for page in ("branch", "leaf", "overflow", "meta", "unused"):
        assert any(kind[1] == page for kind in kinds), page
    prng = Prng(seed)
    for number in range(flips):
        region = prng.pick(by_kind[kinds[number % len(kinds)]])
        campaign.flip(region, region.start + prng.below(region.end - region.start), prng.below(8))
    print(flips, "flips in", len(kinds), "kinds of regions:", dict(campaign.seen))
    counts.record("lmdb-flips", flips=flips, kinds=len(kinds), **campaign.seen)


def test_some_flips(campaign: Campaign) -> None:
    run_flips(campaign, FLIPS // 10, seed=1)
    assert len(campaign.seen) > 2, campaign.seen


@pytest.mark.nightly
def test_flips_all_over_the_file(campaign: Campaign) -> None:
    run_flips(campaign, FLIPS, seed=1)
    for outcome in ("harmless", "noticed at a read", "refused at the start", "repaired"):
        assert campaign.seen[outcome] > 2, campaign.seen


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_very_many_flips(campaign: Campaign) -> None:
    flips = int(os.environ.get("KVSTORE_LMDB_FLIPS", "3000"))
    run_flips(campaign, flips, seed=2)
