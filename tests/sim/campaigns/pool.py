"""Runs independent seeds in a pool of worker processes.

Workers are forked, so they inherit the parent's imports. Earlier work in a process does not affect
a seed's trace, which also lets one worker run many seeds.
"""

from __future__ import annotations

import gc
import logging
import multiprocessing
import os
import threading
from collections.abc import Generator, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import chain, islice
from typing import Final

from tests.sim.checks.observer import ViolationError
from tests.sim.mutants import injected
from tests.sim.run import SeedOutcome, run_seed

__all__ = ("Job", "run_jobs")

_PROCESSES: Final = int(os.environ.get("KVSTORE_SIM_PROCESSES", "2"))
_NICE: Final = 2
"""The niceness of workers, which gives priority to tests that depend on real time."""
_AHEAD: Final = 4
"""The number of queued jobs. It is small so that a campaign can stop early."""
_JOBS_MAX: Final = 200
"""The number of jobs after which a pool is replaced, because workers grow with each seed."""


@dataclass(frozen=True, slots=True)
class Job:
    """One seed to run, with an injected bug if `mutant` is set."""

    seed: int
    profile: str
    mutant: str = ""

    def run(self) -> SeedOutcome:
        """Runs the seed in this process. Exceptions count as violations, because a bug can break
        the simulator's state before an invariant detects it."""
        injection = injected(self.mutant) if self.mutant else nullcontext()
        try:
            return run_seed(self.seed, self.profile, mutant=lambda: injection)
        except Exception as error:
            return SeedOutcome(self.seed, self.profile, ViolationError("raised", repr(error)))


def _init_worker() -> None:
    """Initializes a worker: drops the parent's log handlers and keeps its garbage from being
    finalized."""
    os.nice(_NICE)
    logging.getLogger().handlers[:] = [logging.NullHandler()]
    gc.freeze()


def _run(job: Job) -> tuple[Job, SeedOutcome]:
    return job, job.run()


def run_jobs(jobs: Iterable[Job]) -> Generator[tuple[Job, SeedOutcome]]:
    """Runs the jobs and yields results in any order. Closing the generator stops the rest."""
    waiting = iter(jobs)
    for first in waiting:
        yield from _run_some(chain((first,), islice(waiting, _JOBS_MAX - 1)))


def _run_some(waiting: Iterator[Job]) -> Generator[tuple[Job, SeedOutcome]]:
    # Forking is unsafe with other threads, because the child inherits their locks.
    is_alone = threading.active_count() == 1
    context = multiprocessing.get_context("fork" if is_alone else "spawn")
    with ProcessPoolExecutor(_PROCESSES, context, _init_worker) as pool:
        running: set[Future[tuple[Job, SeedOutcome]]] = set()
        try:
            while True:
                capacity = _PROCESSES + _AHEAD - len(running)
                running |= {pool.submit(_run, job) for job in islice(waiting, capacity)}
                if not running:
                    return
                done, running = wait(running, return_when=FIRST_COMPLETED)
                for future in done:
                    yield future.result()
        finally:
            if running:
                pool.kill_workers()
