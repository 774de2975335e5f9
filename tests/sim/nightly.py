"""Runs the long test stages within a time limit, and resumes interrupted stages on the next run.

`python -m tests.sim.nightly --minutes 90` spends half of the time on new simulator seeds. The other
stages share the rest, starting with the unfinished ones and those that finished longest ago. If
stages are named, only those run. Without `--minutes`, every stage runs to completion.

Each stage stores its progress and counters in its own directory under `--counts`. Any failure
fails the whole run.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.props import example_counts
from tests.sim.campaigns import counts
from tests.sim.campaigns.campaign import Campaign
from tests.sim.campaigns.pool import Job, run_jobs
from tests.sim.campaigns.stages import PROGRESS, SEEDS, STAGES, Stage
from tests.support.runner import nightly_seeds
from tests.support.runner.pieces import Progress, note
from tests.support.time_limits import QUIET

__all__ = ("main",)

_SEEDS_SHARE = 0.5
_SEEDS_A_MINUTE = 1_000
"""More seeds per minute than any host can run, so that runs never share a seed."""
_MIX = {
    "long": 2,
    "short": 6,
    "users": 1,
    "edges": 2,
    "disasters": 1,
    "stalls": 1,
    "throttled": 1,
    "expiry": 1,
    "growth": 1,
    "learners": 1,
    "membership": 1,
    "zookeeper": 1,
    "znodes": 1,
    "damage": 2,
}
"""The number of seeds of each profile per round."""
_FULL_RUN_SEEDS = {
    "long": 60,
    "short": 300,
    "users": 40,
    "edges": 60,
    "disasters": 30,
    "stalls": 30,
    "throttled": 30,
    "expiry": 30,
    "growth": 30,
    "learners": 30,
    "membership": 30,
    "zookeeper": 60,
    "znodes": 60,
    "damage": 100,
}
"""The seeds per profile that make a full run. Only then is a fault kind that never fired a
failure."""
_TOO_FEW = "too few"
_TIMES = "20"
"""The effort multiplier for property tests, relative to a normal test run."""
_PYTEST = (sys.executable, "-m", "pytest", "-q", "--timeout", "0")
_PYTEST += ("-p", "tests.support.runner.pieces")


# ---- fresh seeds --------------------------------------------------------------------------------


def _jobs(*, endless: bool) -> Iterator[Job]:
    """Yields seeds of all profiles in rotation. Unless `endless`, each profile stops at its
    quota."""
    seed = int(time.time() // 60) * _SEEDS_A_MINUTE
    print(f"seeds from {seed}", flush=True)
    left = dict(_FULL_RUN_SEEDS)
    while endless or any(count > 0 for count in left.values()):
        for profile, share in _MIX.items():
            for _ in range(share if endless else min(share, left[profile])):
                yield Job(seed, profile)
                seed += 1
                left[profile] -= 1


def _seeds(directory: Path, until: float) -> bool:
    """Runs new seeds until the deadline, or up to the quotas if there is none. Returns True if all
    pass."""
    shutil.rmtree(directory, ignore_errors=True)
    os.environ[counts.VARIABLE] = str(directory)
    campaigns = {profile: Campaign(profile) for profile in _MIX}
    reports = run_jobs(_jobs(endless=until != float("inf")))
    for job, outcome in reports:
        campaigns[job.profile].outcomes.append(outcome)
        if not outcome.ok:
            print(f"{outcome}\n  {outcome.replay}", flush=True)
        if time.time() > until:
            break
    reports.close()
    results = {profile: _evaluate(campaign) for profile, campaign in campaigns.items()}
    note(directory / PROGRESS, planned=[*results])
    for profile, result in results.items():
        if result != _TOO_FEW:
            note(directory / PROGRESS, test=profile, outcome=result, at=time.time())
    return "failed" not in results.values()


def _evaluate(campaign: Campaign) -> str:
    """Records a profile's counters, prints its failures, and returns its result."""
    campaign.count()
    print(campaign, flush=True)
    for each in campaign.void:
        print(f"too few successful operations: {each}", flush=True)
    are_enough = len(campaign.outcomes) >= _FULL_RUN_SEEDS[campaign.profile]
    unfired = campaign.unfired_faults() if are_enough else []
    if unfired:
        print(f"faults that never fired: {', '.join(unfired)}", flush=True)
    if campaign.failed or campaign.void or unfired:
        return "failed"
    return "passed" if are_enough else _TOO_FEW


# ---- pytest stages


def _tests(stage: Stage, directory: Path, until: float) -> bool:
    """Resumes a stage until the deadline. Returns True if nothing failed."""
    file = directory / PROGRESS
    if Progress.read(file).whole:
        shutil.rmtree(directory)
    run_directory = directory / f"{time.time_ns()}"
    tonight = os.environ.get(nightly_seeds.VARIABLE, f"{time.time() // 86_400:.0f}")
    print(f"{stage.name}: reproduce failures with {nightly_seeds.VARIABLE}={tonight}", flush=True)
    more = {
        nightly_seeds.VARIABLE: tonight,
        example_counts.VARIABLE: _TIMES,
        counts.VARIABLE: str(run_directory),
    }
    if stage.processes == 1:
        more[QUIET] = "1"
    options = ("--progress", file, "--until", until, "--shared", run_directory)
    command = [*_PYTEST, *map(str, options), *stage.tests]
    running = [
        subprocess.Popen(command, env={**os.environ, **more}) for _ in range(stage.processes)
    ]
    codes = {process.wait() for process in running}
    # A process that starts late may find no tests left to run.
    if pytest.ExitCode.NO_TESTS_COLLECTED in codes and Progress.read(file).planned:
        codes.remove(pytest.ExitCode.NO_TESTS_COLLECTED)
    return codes <= {pytest.ExitCode.OK}


def _finished_at(stage: Stage, counts_directory: Path) -> float:
    """Returns the Unix time at which the stage finished, or 0 if it has tests left."""
    progress = Progress.read(counts_directory / stage.name / PROGRESS)
    return max(each["at"] for each in progress.ended.values()) if progress.whole else 0


def _select_stages(names: list[str], counts_directory: Path) -> list[Stage]:
    """Returns the named stages, or all stages ordered by when they finished, oldest first."""
    if names:
        return [stage for name in names for stage in STAGES if stage.name == name]
    others = [stage for stage in STAGES if stage is not SEEDS]
    others.sort(key=lambda stage: _finished_at(stage, counts_directory))
    return [SEEDS, *others]


def main(arguments: list[str] | None = None) -> int:
    """Runs the command. Returns 1 if anything failed."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim.nightly", description=__doc__)
    parser.add_argument("--minutes", type=float, default=float("inf"))
    parser.add_argument("--counts", type=Path, default=Path("counts"))
    names = [stage.name for stage in STAGES]
    parser.add_argument(
        "stages",
        nargs="*",
        metavar="STAGE",
        help=f"stages to run: {', '.join(names)} (default: all)",
    )
    options = parser.parse_args(arguments)
    if unknown := sorted({*options.stages} - {*names}):
        parser.error(f"unknown stage {', '.join(unknown)}; choose from {', '.join(names)}")
    began = time.time()
    until = began + 60 * options.minutes
    all_passed = True
    for stage in _select_stages(options.stages, options.counts):
        directory = (options.counts / stage.name).resolve()
        if stage is SEEDS:
            share = 1 if options.stages == [SEEDS.name] else _SEEDS_SHARE
            passed = _seeds(directory, began + share * (until - began))
        elif time.time() < until:
            passed = _tests(stage, directory, until)
        else:
            continue
        print(f"{stage.name}: {Progress.read(directory / PROGRESS)}", flush=True)
        if not passed:
            print(f"{stage.name} FAILED", flush=True)
        all_passed &= passed
    return 0 if all_passed else 1


if __name__ == "__main__":
    raise SystemExit(main())
