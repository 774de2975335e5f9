"""The nightly stages: their tests, and the counters that summarize a full run."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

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
    summary_counters: Mapping[str, str] = field(default_factory=dict)
    """For each item of the summary, a pattern that matches the counters to sum."""
    processes: int = 1
    """The number of pytest processes: two for CPU-bound, single-process tests."""

    def summary(
        self, recorded: Mapping[str, Mapping[str, float]], tests: int = 0, skipped: int = 0
    ) -> str:
        """Summarizes a run, for example as "12 tests: 92,000 recoveries"."""
        rows = [row for numbers in recorded.values() for row in numbers.items()]
        sums = {
            what: sum(number for label, number in rows if re.fullmatch(labels, label))
            for what, labels in self.summary_counters.items()
        }
        words = ", ".join(f"{number:,.0f} {what}" for what, number in sums.items())
        skips = f", {skipped} more skipped" if skipped else ""
        return ": ".join(filter(None, (f"{tests} tests{skips}" if tests else "", words)))


SEEDS = Stage(
    "seeds",
    (),
    {
        "clusters": "seeds",
        "operations": "operations",
        "kills and power losses": "disk: (kill|power loss: .*)",
    },
)
"""The stage that runs new simulator seeds instead of pytest."""

STAGES = (
    SEEDS,
    Stage(
        "mutants", ("tests/sim/test_mutants.py",), {"seeds until each known bug was found": r"M\d+"}
    ),
    Stage("determinism", ("tests/sim/test_determinism.py",), {"pairs of runs": "pairs"}),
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
    Stage("checkers", ("tests/linear", "-m", "nightly"), {"histories": "histories"}, 2),
    Stage("properties", ("tests/props", "-m", "not slow"), processes=2),
    Stage(
        "nemesis",
        ("tests/process/faults/test_nemesis.py", "-m", "slow"),
        {"rounds": "rounds", "acknowledged writes": "acknowledged"},
    ),
    Stage(
        "logs",
        ("tests/sim/storage/test_wal_damage.py",),
        {"flips": "flips", "truncations": "truncations", "rounds of other faults": "rounds"},
        2,
    ),
    Stage("crashes", ("tests/sim/storage/test_sweep.py",), {"recoveries": "recoveries"}, 2),
    Stage("faultpoints", (_FAULT_POINTS,)),
    Stage(
        "stores",
        ("tests/process/faults/test_store_corruption.py", "-m", "slow"),
        {"flips": "flips"},
    ),
    Stage("damage", (_DAMAGE, "-m", "nightly"), {"damages": "damages"}),
    Stage("bounds", ("tests/process/test_bad_input.py", _OVERLOAD)),
    Stage(
        "servers",
        (
            *("tests/contract", "tests/process", "tests/compat", "tests/unit", "-m", "nightly"),
            *(f"--ignore={each}" for each in (_FAULT_POINTS, _OVERLOAD, _POLICIES, _DAMAGE)),
        ),
    ),
    Stage(
        "policies",
        (_POLICIES, "-m", "nightly", "-rP", "--show-capture=stdout"),
        {
            "configurations": "configurations",
            "requests": "requests",
            "of them allowed": "allowed",
        },
    ),
    Stage("growth", (_GROWTH, "-m", "slow")),
    Stage(
        "soak",
        ("tests/soak/test_soak.py", "-rP", "--show-capture=stdout"),
        {"requests": "requests", "restarts": "restarts"},
    ),
    Stage(
        "space",
        ("tests/soak/test_space.py", "-rP", "--show-capture=stdout"),
        {"MiB written": "mebibytes"},
    ),
    Stage("fuzz", ("tests/fuzz", "-m", "nightly"), {"inputs": "inputs"}, 2),
)
