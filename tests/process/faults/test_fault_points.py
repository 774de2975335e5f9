"""Crashes members at fault points and checks that exactly the acknowledged state survives.

Most rounds use members without API front ends in forked processes (`fault_child`), which takes
about 0.1 s. A round copies a data directory with a given history and runs until the armed point
kills it. It then verifies that the offline check passes before and after the restart, every
acknowledged write is present, no unrequested value exists, the revision has not decreased, and the
WAL and snapshots alone reproduce the same hashes.
"""

from __future__ import annotations

import errno
import itertools
import json
import os
import random
import shutil
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvstore.base import faults
from tests.process.faults.fault_rounds import Forker, History, RecoveryChecker, forker
from tests.support.faults.power_loss import (
    log_end,
    newest_segment,
    scramble_store,
    simulate_reboot,
    tear_log,
)
from tests.support.ports import free_ports

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(300)]

BETWEEN_MEMBERS = (
    "install.",
    "peer.",
    "transfer.",
    "wal.before_reset",
    "wal.reset",
    "wal.after_reset",
)


@pytest.fixture(scope="module")
def jobs() -> Iterator[Forker]:
    with forker() as made:
        yield made


@dataclass
class StartingState:
    """A starting data directory, its history, and how often a run on it reaches each fault
    point."""

    directory: Path
    history: History
    passages: dict[str, int]

    def copy(self, target: Path) -> History:
        shutil.copytree(self.directory, target)
        return self.history.copy()


Damage = Callable[[Path], None]
Pasts = Callable[[Damage], StartingState]


def nothing(_: Path) -> None:
    """No data directory yet, so the member bootstraps."""


def lived(_: Path) -> None:
    """A clean shutdown."""


def lost_power(data_dir: Path) -> None:
    """A power loss: the store cannot be trusted and is rebuilt."""
    simulate_reboot(data_dir)
    scramble_store(data_dir)


def torn(data_dir: Path) -> None:
    """A torn write: only part of the last write reached the disk."""
    tear_log(data_dir)


def cut_short(data_dir: Path) -> None:
    """Most preallocated zeros at the end of the last segment are missing."""
    os.truncate(newest_segment(data_dir), log_end(data_dir) + 512)


PASTS: dict[Damage, tuple[str | None, str]] = {
    nothing: (None, "bootstrap.done"),
    lived: ("", "recovery.store_opened"),
    lost_power: ("apply.answered=exit:20", "recovery.rebuilt"),
    torn: ("wal.before_sync=exit:22", "wal.tail_erased"),
    cut_short: ("apply.after=exit:5", "wal.refilled"),
}
"""For each starting condition: the fault that stops the previous run (None if there is no previous
run), and a fault point that the next start must reach."""


def make_past(jobs: Forker, where: Path, damage: Damage) -> StartingState:
    """Builds a starting directory. Retries, because a lone hard state record cannot be torn."""
    ending, sign = PASTS[damage]
    directory, trial = where / damage.__name__, where / "trial"
    for seed in range(1000, 1020):
        directory.mkdir()
        history = History()
        if ending is not None:
            before = jobs.run("live", directory, faults=ending, seed=seed)
            assert before.code == (faults.EXIT_CODE if ending else 0), before.output[-2:]
            history.add(before.output)
            damage(directory / "a")
        shutil.copytree(directory, trial)
        passed = jobs.run("live", trial, seed=2000)
        assert passed.code == 0, passed.output[-2:]
        shutil.rmtree(trial)
        passages: dict[str, int] = passed.word("passed")
        if sign in passages:
            return StartingState(directory, history, passages)
        shutil.rmtree(directory)
    raise AssertionError(f"{damage.__name__} never reached {sign}")


@pytest.fixture(scope="module")
def pasts(jobs: Forker, tmp_path_factory: pytest.TempPathFactory) -> Pasts:
    where = tmp_path_factory.mktemp("pasts")
    made: dict[Damage, StartingState] = {}

    def past(damage: Damage) -> StartingState:
        if damage not in made:
            made[damage] = make_past(jobs, where, damage)
        return made[damage]

    return past


def rounds(past: StartingState, per_point: int, rng: random.Random) -> Iterator[tuple[str, int]]:
    """Yields (fault point, hit number) pairs: the first hit and random later ones."""
    for name, count in past.passages.items():
        others = range(2, max(2, count))  # batching varies, so skip the last hit
        chosen = rng.sample(others, min(per_point - 1, len(others)))
        yield from ((name, passage) for passage in (1, *chosen))


def kill_and_compare(jobs: Forker, past: StartingState, where: Path, armed: str, seed: int) -> bool:
    """Runs one round. Returns False if the point was not reached often enough."""
    directory = where / "round"
    history = past.copy(directory)
    died = jobs.run("live", directory, faults=armed, seed=seed)
    assert died.killed or died.code == 0, (armed, died.output[-2:])
    history.add(died.output)
    RecoveryChecker(jobs).settle(directory, history, seed)
    shutil.rmtree(directory)
    return died.killed


def campaign(
    jobs: Forker,
    pasts: Pasts,
    where: Path,
    per_point: dict[Damage, int],
    again: Collection[Damage] = (),
    points: Collection[str] = faults.POINTS,
) -> Counter[str]:
    """Crashes at every point reached from each starting condition. Returns the kills by point.

    Conditions not listed in `again` only cover points that no earlier condition reached.
    """
    began = time.monotonic()
    kills: Counter[str] = Counter()
    seeds = itertools.count(1)
    rng = random.Random(7)
    for damage, each in per_point.items():
        past = pasts(damage)
        before = set(kills)
        for name, passage in rounds(past, each, rng):
            if name not in points or (name in before and damage not in again):
                continue
            armed = f"{name}=exit:{passage}"
            try:
                kills[name] += kill_and_compare(jobs, past, where, armed, next(seeds))
            except AssertionError as error:
                raise AssertionError(f"{armed} after {damage.__name__}: {error}") from error
    print(f"\n{kills.total()} kills at {len(+kills)} points, {time.monotonic() - began:.1f} s")
    return +kills


def single_member_points() -> set[str]:
    return {name for name in faults.POINTS if not name.startswith(BETWEEN_MEMBERS)}


ONE_OF_EACH_KIND = {
    "wal.after_write",
    "snapshot.after_rename",
    "rebuild.piece",
    "store.after_commit",
    "swap.after_rename",
    "apply.after",
    "sweep.before_commit",
    "bootstrap.snapshot_made",
    "recovery.store_opened",
}


def kinds(points: Collection[str]) -> set[str]:
    return {name.partition(".")[0] for name in points}


def test_a_kill_at_one_point_of_each_kind(jobs: Forker, pasts: Pasts, tmp_path: Path) -> None:
    assert kinds(ONE_OF_EACH_KIND) == kinds(single_member_points())
    per_point = dict.fromkeys((lived, nothing, lost_power), 1)
    kills = campaign(jobs, pasts, tmp_path, per_point, points=ONE_OF_EACH_KIND)
    assert set(kills) == ONE_OF_EACH_KIND


@pytest.mark.nightly
def test_kill_at_each_point_of_a_single_member(jobs: Forker, pasts: Pasts, tmp_path: Path) -> None:
    per_point = dict.fromkeys((lived, nothing, lost_power, torn, cut_short), 1)
    kills = campaign(jobs, pasts, tmp_path, per_point, again=(nothing,))
    assert set(kills) == single_member_points()


@pytest.mark.slow
def test_kills_at_all_points_from_all_starting_conditions(
    jobs: Forker, pasts: Pasts, tmp_path: Path
) -> None:
    per_point = {nothing: 1, lived: 3, lost_power: 1, torn: 1, cut_short: 1}
    kills = campaign(jobs, pasts, tmp_path, per_point, again=PASTS)
    assert set(kills) == single_member_points()
    assert kills.total() >= 200


@dataclass
class Joining:
    """Rounds with two members, starting from a directory that holds only their ports."""

    jobs: Forker
    where: Path

    def begin(self) -> Path:
        self.where.mkdir()
        one, two = free_ports(2)
        (self.where / "ports").write_text(json.dumps({"a": one, "b": two}))
        return self.where

    def passages(self) -> dict[str, int]:
        outcome = self.jobs.run("join", self.begin(), seed=1)
        assert outcome.code == 0, outcome.output[-2:]
        shutil.rmtree(self.where)
        counts: dict[str, int] = outcome.word("passed")
        return counts

    def round(self, armed: str, seed: int) -> bool:
        directory = self.begin()
        died = self.jobs.run("join", directory, faults=armed, seed=seed)
        assert died.killed or died.code == 0, (armed, died.output[-2:])
        history = History()
        history.add(died.output)
        RecoveryChecker(self.jobs).settle(directory, history, seed, "settle both")
        shutil.rmtree(directory)
        return died.killed


def kills_while_joining(
    jobs: Forker, where: Path, selected: Callable[[str], bool], *, once: bool = False
) -> set[str]:
    """Crashes both members while the second one receives a snapshot.

    Each point is tried at a late hit and, unless `once` is set, at its first hit. Hit counts depend
    on timing, so a hit that is not reached is retried with a lower number.
    """
    joining = Joining(jobs, where)
    kills, killed = 0, set()
    for seed, (name, count) in enumerate(joining.passages().items(), start=50):
        if not selected(name):
            continue
        later = max(1, count * 2 // 3)
        for passage in {later} if once else {1, later}:
            while True:
                armed = f"{name}=exit:{passage}"
                try:
                    died = joining.round(armed, seed)
                except AssertionError as error:
                    raise AssertionError(f"{armed}: {error}") from error
                if died or passage == 1:
                    break
                passage //= 2
            if died:
                killed.add(name)
                kills += 1
    print(f"\n{kills} kills at {len(killed)} points while a member joins")
    return killed


def test_a_kill_at_one_point_of_each_kind_between_members(jobs: Forker, tmp_path: Path) -> None:
    selected = {"install.log_reset", "peer.received", "transfer.chunk_received", "wal.reset_begun"}
    assert kinds(selected) == kinds(set(faults.POINTS) - single_member_points())
    killed = kills_while_joining(jobs, tmp_path / "join", selected.__contains__, once=True)
    assert killed == selected


@pytest.mark.nightly
def test_kills_between_members(jobs: Forker, tmp_path: Path) -> None:
    def only_there(name: str) -> bool:
        return name.startswith(BETWEEN_MEMBERS)

    killed = kills_while_joining(jobs, tmp_path / "join", only_there)
    assert killed == {name for name in faults.POINTS if only_there(name)}


@pytest.mark.slow
def test_kills_at_all_points_while_a_member_joins(jobs: Forker, tmp_path: Path) -> None:
    killed = kills_while_joining(jobs, tmp_path / "join", lambda name: True)
    assert len(killed) > 50


# ---- disk errors ----


def run_with_io_error(
    jobs: Forker, past: StartingState, where: Path, armed: str
) -> tuple[str, str, int]:
    """Runs with an injected I/O error and returns (outcome, error message, hits of the point).

    Also verifies that the next run, on a healthy disk, has every acknowledged write.
    """
    directory = where / "round"
    history = past.copy(directory)
    outcome = jobs.run("live", directory, faults=armed, seed=77)
    assert outcome.code == 0, (armed, outcome.output[-2:])
    words = [each for each in outcome.output if each[0] in (ENDED, REFUSED, UNSTARTED, UNSTOPPED)]
    # A maintenance request may have been rejected before the member stopped.
    words.sort(key=lambda each: each[0] != ENDED)
    end = next((at for at, each in enumerate(outcome.output) if each[0] == ENDED), None)
    if end is not None:
        late = [each for each in outcome.output[end:] if each[0] == "ack"]
        assert not late, "a write was acknowledged after the member stopped"
    history.add(outcome.output)
    RecoveryChecker(jobs).settle(directory, history, 78)
    shutil.rmtree(directory)
    name = armed.partition("=")[0]
    return words[0][0], str(words[0][-1]), outcome.word("passed")[name]


ENDED, REFUSED = "stopped itself", "refused"
UNSTARTED, UNSTOPPED = "did not start", "did not stop cleanly"
EXPECTED: dict[str, tuple[Damage, str]] = {
    **dict.fromkeys(("wal.before_write", "wal.after_write", "wal.before_sync"), (lived, ENDED)),
    **dict.fromkeys(
        ("wal.after_sync", "wal.before_segment", "wal.segment_written"), (lived, ENDED)
    ),
    **dict.fromkeys(("wal.segment_named", "wal.after_segment"), (lived, ENDED)),
    **dict.fromkeys(("wal.before_release", "wal.segment_removed"), (lived, ENDED)),
    **dict.fromkeys(("store.before_commit", "store.after_commit"), (lived, ENDED)),
    **dict.fromkeys(("swap.before_rename", "swap.after_rename"), (lived, ENDED)),
    **dict.fromkeys(("swap.after_dir_sync", "swap.reopened"), (lived, ENDED)),
    **dict.fromkeys(("snapshot.begun", "snapshot.before_sync"), (lived, REFUSED)),
    **dict.fromkeys(("snapshot.after_sync", "snapshot.after_rename"), (lived, REFUSED)),
    **dict.fromkeys(
        ("store.before_copy", "store.copy_piece", "store.after_copy"), (lived, REFUSED)
    ),
    **dict.fromkeys(("wal.closed", "store.before_final_sync"), (lived, UNSTOPPED)),
    **dict.fromkeys(("store.before_mark", "recovery.log_opened"), (lived, UNSTARTED)),
    **dict.fromkeys(("rebuild.before", "rebuild.piece", "rebuild.after"), (lost_power, UNSTARTED)),
    **dict.fromkeys(("store.set_aside", "recovery.rebuilt"), (lost_power, UNSTARTED)),
    "wal.tail_erased": (torn, UNSTARTED),
    "wal.refilled": (cut_short, UNSTARTED),
    **dict.fromkeys(("bootstrap.marked", "bootstrap.store_made"), (nothing, UNSTARTED)),
    **dict.fromkeys(("bootstrap.log_created", "snapshot.read_back"), (nothing, UNSTARTED)),
}
"""The required reaction to an I/O error at each fault point."""


EACH_CHANGE = {
    ("wal.before_sync", "eio"),
    ("store.after_commit", "enospc"),
    ("swap.after_rename", "eio"),
    ("snapshot.before_sync", "enospc"),
    ("store.before_mark", "eio"),
    ("wal.closed", "eio"),
    ("rebuild.piece", "enospc"),
    ("wal.tail_erased", "eio"),
    ("wal.refilled", "eio"),
    ("bootstrap.log_created", "enospc"),
}
"""Covers each starting condition and each outcome."""


EACH_NIGHT = [
    pytest.param(name, action, marks=() if (name, action) in EACH_CHANGE else pytest.mark.nightly)
    for name, action in itertools.product(EXPECTED, ("eio", "enospc"))
]


@pytest.mark.parametrize(("name", "action"), EACH_NIGHT)
def test_reaction_to_an_io_error(
    jobs: Forker, pasts: Pasts, tmp_path: Path, name: str, action: str
) -> None:
    """The operation fails only once, so a retry would falsely appear to succeed."""
    damage, expected = EXPECTED[name]
    word, message, passed = run_with_io_error(jobs, pasts(damage), tmp_path, f"{name}={action}:1")
    assert word == expected, message
    assert os.strerror(errno.EIO if action == "eio" else errno.ENOSPC) in message
    assert "restart the process" in message or "Free disk space" in message
    assert "Replace this member" not in message
    if word != REFUSED:
        assert passed == 1, "the operation was retried"
