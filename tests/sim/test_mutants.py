"""Tests of the tests: with a known bug put in, the simulator must object.

A seed is known to catch each bug and is run again with every change. A change to the product or
to the simulator gives seeds another course, so one that finds nothing any more is no alarm yet:
then the bug must be caught by one of the first few seeds. The long hunt starts from nothing and
counts how many it takes.
"""

from __future__ import annotations

import os
from collections.abc import Iterable

import pytest

from tests.sim import counts
from tests.sim.mutants import MUTANTS, planted
from tests.sim.pool import Job, run_jobs

KNOWN: dict[str, int] = {
    "M1": 4,
    "M2": 4,
    "M3": 22,
    "M4": 43,
    "M5": 14,
    "M6": 7,
    "M7": 1,
    "M8": 1,
    "M9": 4,
    "M10": 18,
    "M11": 1,
    "M12": 11,
    "M13": 9,
    "M14": 3,
    "M15": 11,
    "M16": 13,
    "M17": 216,
    "M18": 8,
    "M19": 1,
    "M20": 1,
    "M21": 14,
    "M22": 7,
    "M23": 7,
    "M24": 30,
    "M25": 14,
    "M26": 11,
    "M27": 5,
    "M28": 4,
    "M29": 3,
    "M30": 373,
    "M31": 50,
    "M32": 21,
    "M33": 244,
    "M34": 378,
    "M35": 6,
    "M36": 159,
    "M37": 309,
    "M38": 7,
    "M39": 1,
    "M40": 1,
    "M41": 1,
    "M42": 3,
    "M43": 3,
}
"""A seed that catches a mutant, of the mutant's profile, and soon: most take a second at most."""

LATE = {"M1", "M3", "M12", "M16", "M17", "M21", "M25", "M28", "M40", "M42", "M43"}
"""No seed is known that catches these within a second: they are for the night."""

NEARBY = 30
"""So many seeds are tried for a mutant whose known seed took another course: twice the slowest."""

FIRST = int(os.environ.get("KVSTORE_HUNT_FIRST", "1"))
SEEDS_MAX = int(os.environ.get("KVSTORE_HUNT_SEEDS", "50"))


def hunt(number: str, seeds_max: int) -> int | None:
    """The first seed that catches the mutant, counted from FIRST; None if none of them does."""
    profile = MUTANTS[number].profile
    last = FIRST + seeds_max
    finished: set[int] = set()
    # Seeds end in any order: a catch counts once all those before it have found nothing.
    for job, outcome in (run := run_jobs(Job(s, profile, number) for s in range(FIRST, last))):
        finished.add(job.seed)
        if not outcome.ok and job.seed < last:
            last = job.seed
            print(f"{number} {MUTANTS[number].title}: {outcome}", flush=True)
        if finished.issuperset(range(FIRST, last)):
            break
    run.close()
    return last - FIRST + 1 if last < FIRST + seeds_max else None


def test_each_has_a_seed() -> None:
    assert set(MUTANTS) == set(KNOWN) == {f"M{number}" for number in range(1, 44)}


def test_each_can_be_put_in() -> None:
    """What fails then would pass for a catch: a seed that ends with an error has caught its bug."""
    for number in MUTANTS:
        with planted(number):
            pass


def test_the_canary_is_reported() -> None:
    """A seed class that is planned to fail: a green one would mean that nobody looks."""
    outcomes = [outcome for _, outcome in run_jobs([Job(seed, "canary") for seed in (1, 2)])]
    assert ["canary" in str(outcome.violation) for outcome in outcomes] == [True, True]


def catch(numbers: Iterable[str]) -> None:
    """Runs the known seeds, and hunts for others where they find nothing any more."""
    jobs = [Job(KNOWN[number], MUTANTS[number].profile, number) for number in numbers]
    moved = [job.mutant for job, outcome in run_jobs(jobs) if outcome.ok]
    again = {number: hunt(number, NEARBY) for number in moved}
    missed = [number for number, tries in again.items() if tries is None]
    print(f"known seeds that take another course now, and the first that catches: {again}")
    counts.record("known-bugs", seeds=len(jobs), moved=len(moved), missed=len(missed))
    assert not missed, f"not noticed any more in {NEARBY} seeds: {missed}"


@pytest.mark.sim
@pytest.mark.timeout(600)
def test_known_bugs_are_still_caught() -> None:
    catch(number for number in KNOWN if number not in LATE)


@pytest.mark.nightly
@pytest.mark.sim
@pytest.mark.timeout(600)
def test_known_bugs_that_show_late_are_still_caught() -> None:
    catch(LATE)


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.timeout(0)
@pytest.mark.parametrize("number", MUTANTS)
def test_each_is_caught_from_nothing(number: str) -> None:
    tries = hunt(number, SEEDS_MAX)
    assert tries is not None, f"went unnoticed in {SEEDS_MAX} seeds"
    counts.record("mutants", **{number: tries})
