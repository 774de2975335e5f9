"""The nightly stages and their tests."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ("PROGRESS", "SEEDS", "STAGES", "Stage")

PROGRESS = "progress.jsonl"
"""The file in a stage's counter directory that records completed tests."""

_FAULT_POINTS = "tests/process/faults/test_fault_points.py"
_OVERLOAD = "tests/process/test_overload.py"
_POLICIES = "tests/compat/mesh/test_generated_policies.py"
_DAMAGE = "tests/process/faults/test_damage.py"
_GROWTH = "tests/process/benchmarks/test_growth.py"


@dataclass(frozen=True, slots=True)
class Stage:
    """One campaign of the test suite."""

    name: str
    """The name used in `make nightly STAGES=…`."""
    tests: tuple[str, ...]
    """The pytest arguments."""
    processes: int = 1
    """The number of pytest processes: two for CPU-bound, single-process tests."""


SEEDS = Stage("seeds", ())
"""The stage that runs new simulator seeds instead of pytest."""

STAGES = (
    SEEDS,
    Stage("mutants", ("tests/sim/test_mutants.py",)),
    Stage("determinism", ("tests/sim/test_determinism.py",)),
    Stage(
        "scenarios",
        (
            "tests/sim/scenarios/test_changing_members.py",
            "tests/sim/scenarios/test_lease_checkpoints.py",
            "tests/sim/scenarios/test_lease_stalls.py",
            "tests/sim/scenarios/test_many_learners.py",
            "tests/sim/test_sim.py",
            "-m",
            "nightly",
        ),
        processes=2,
    ),
    Stage("checkers", ("tests/linear", "-m", "nightly"), processes=2),
    Stage("properties", ("tests/props", "-m", "not slow"), processes=2),
    Stage("nemesis", ("tests/process/faults/test_nemesis.py", "-m", "slow")),
    Stage("logs", ("tests/sim/storage/test_wal_damage.py",), processes=2),
    Stage("crashes", ("tests/sim/storage/test_sweep.py",), processes=2),
    Stage("faultpoints", (_FAULT_POINTS,)),
    Stage("stores", ("tests/process/faults/test_store_corruption.py", "-m", "slow")),
    Stage("damage", (_DAMAGE, "-m", "nightly")),
    Stage("bounds", ("tests/process/test_bad_input.py", _OVERLOAD)),
    Stage(
        "servers",
        (
            *("tests/contract", "tests/process", "tests/compat", "tests/unit", "-m", "nightly"),
            *(f"--ignore={each}" for each in (_FAULT_POINTS, _OVERLOAD, _POLICIES, _DAMAGE)),
        ),
    ),
    Stage("policies", (_POLICIES, "-m", "nightly", "-rP", "--show-capture=stdout")),
    Stage("growth", (_GROWTH, "-m", "slow")),
    Stage("soak", ("tests/soak/test_soak.py", "-rP", "--show-capture=stdout")),
    Stage("space", ("tests/soak/test_space.py", "-rP", "--show-capture=stdout")),
    Stage("fuzz", ("tests/fuzz", "-m", "nightly"), processes=2),
)
