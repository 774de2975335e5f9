"""Mutation tests: the simulator must detect every injected bug.

Each mutant has a known seed that detects it, and a sample runs in the normal suite. Changes to the
product or simulator alter the course of seeds, so if a known seed passes, one of the first few
seeds must detect the bug instead. The slow test searches from the first seed and records how many
it needs.
"""

from __future__ import annotations

import os
from collections.abc import Iterable

import pytest

from tests.sim.campaigns import counts
from tests.sim.campaigns.pool import Job, run_jobs
from tests.sim.mutants import MUTANTS, injected
from tests.sim.run import SeedOutcome

KNOWN: dict[str, int] = {
    "M1": 7,
    "M2": 3,
    "M3": 1,
    "M4": 1,
    "M5": 1,
    "M6": 6,
    "M7": 1,
    "M8": 1,
    "M9": 4,
    "M10": 18,
    "M11": 16,
    "M12": 2,
    "M13": 9,
    "M14": 3,
    "M15": 11,
    "M16": 7,
    "M17": 1,
    "M18": 8,
    "M19": 1,
    "M20": 1,
    "M21": 2,
    "M22": 7,
    "M23": 7,
    "M24": 14,
    "M25": 14,
    "M26": 11,
    "M27": 5,
    "M28": 15,
    "M29": 8,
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
    "M41": 2,
    "M42": 2,
    "M43": 6,
    "M44": 4,
    "M45": 1,
    "M46": 2,
    "M47": 23,
    "M48": 12,
    "M49": 8,
    "M50": 1,
    "M51": 1,
    "M52": 2,
    "M53": 1,
    "M54": 1,
    "M55": 1,
    "M56": 3,
    "M57": 3,
    "M58": 14,
}
"""For each mutant, a seed of its profile that detects it, usually within a second."""

QUICK = {
    "M2",
    "M7",
    "M8",
    "M11",
    "M14",
    "M19",
    "M20",
    "M27",
    "M29",
    "M35",
    "M39",
    "M41",
    "M49",
    "M50",
    "M56",
}
"""The sample of mutants that runs on every change. The others run nightly."""

NEARBY = 30
"""The number of seeds to try when a known seed passes."""

FIRST = int(os.environ.get("KVSTORE_HUNT_FIRST", "1"))
SEEDS_MAX = int(os.environ.get("KVSTORE_HUNT_SEEDS", "50"))


def is_detected(outcome: SeedOutcome) -> bool:
    """Returns whether the seed failed, other than by the errors of a mutant that refers to a
    renamed attribute or a changed signature."""
    errors = ("AttributeError", "NameError", "TypeError")
    return not outcome.ok and not any(error in str(outcome.violation) for error in errors)


def hunt(number: str, seeds_max: int) -> int | None:
    """Returns how many seeds from FIRST on it takes to detect the mutant, or None if none does."""
    profile = MUTANTS[number].profile
    last = FIRST + seeds_max
    finished: set[int] = set()
    # Seeds finish in any order, so wait until all earlier ones have passed.
    for job, outcome in (run := run_jobs(Job(s, profile, number) for s in range(FIRST, last))):
        finished.add(job.seed)
        if is_detected(outcome) and job.seed < last:
            last = job.seed
            print(f"{number} {MUTANTS[number].title}: {outcome}", flush=True)
        if finished.issuperset(range(FIRST, last)):
            break
    run.close()
    return last - FIRST + 1 if last < FIRST + seeds_max else None


def test_every_mutant_has_a_known_seed() -> None:
    assert set(MUTANTS) == set(KNOWN) == {f"M{number}" for number in range(1, 59)}


def test_every_mutant_can_be_injected() -> None:
    """An error during injection would otherwise be counted as a detection."""
    for number in MUTANTS:
        with injected(number):
            pass


def catch(numbers: Iterable[str]) -> None:
    """Runs the known seeds, and searches for replacements for those that pass."""
    jobs = [Job(KNOWN[number], MUTANTS[number].profile, number) for number in numbers]
    moved = [job.mutant for job, outcome in run_jobs(jobs) if not is_detected(outcome)]
    again = {number: hunt(number, NEARBY) for number in moved}
    missed = [number for number, tries in again.items() if tries is None]
    print(f"mutants whose known seed now passes, with the seeds needed to detect them: {again}")
    counts.record("known-bugs", seeds=len(jobs), moved=len(moved), missed=len(missed))
    assert not missed, f"no longer detected within {NEARBY} seeds: {missed}"


@pytest.mark.integration
@pytest.mark.sim
@pytest.mark.timeout(600)
def test_known_bugs_are_still_caught() -> None:
    catch(sorted(QUICK))


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.timeout(0)
@pytest.mark.parametrize("number", MUTANTS)
def test_every_mutant_is_detected_without_a_known_seed(number: str) -> None:
    tries = hunt(number, SEEDS_MAX)
    assert tries is not None, f"not detected within {SEEDS_MAX} seeds"
    counts.record("mutants", **{number: tries})


@pytest.mark.nightly
@pytest.mark.sim
@pytest.mark.timeout(600)
def test_remaining_bugs_are_still_caught() -> None:
    catch(sorted(KNOWN.keys() - QUICK))
