"""Tests that the nightly runner resumes interrupted stages and records full runs."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.sim import nightly, report
from tests.sim.campaigns import full_runs
from tests.sim.campaigns.full_runs import FullRun, last_runs
from tests.sim.campaigns.stages import PROGRESS, STAGES, Stage
from tests.support.runner import nightly_seeds, pieces
from tests.support.runner.pieces import Progress

THREE = """\
from pathlib import Path
import pytest
HERE = Path(__file__).parent

@pytest.mark.parametrize("name", ["a", "b", "c"])
def test(name):
    with (HERE / "ran").open("a") as file:
        file.write(name)
    assert not (HERE / f"fail-{name}").exists()

@pytest.mark.skip
def test_without_a_tool():
    pass

def test_of_another_stage():
    raise AssertionError
"""
RUN = FullRun("fuzz", "2026-12-01", "1234abcd", "7", "12 tests: 5,000 inputs")


def run(directory: Path, *more: str) -> Progress:
    """Runs one part of a four-test campaign and returns its progress."""
    (directory / "test_three.py").write_text(THREE)
    file = directory / "counts" / PROGRESS
    subprocess.run(
        [
            *(sys.executable, "-m", "pytest", "-q"),
            *("-p", "tests.support.runner.pieces", "-c/dev/null"),
            *(f"--rootdir={directory}", f"--progress={file}", "--commit=abc"),
            *("-k", "not of_another_stage", directory / "test_three.py", *more),
        ],
        cwd=full_runs.PAGE.parents[2],
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        check=False,
        capture_output=True,
    )
    return Progress.read(file)


@pytest.mark.integration
def test_passed_tests_are_not_run_again(tmp_path: Path) -> None:
    (tmp_path / "fail-b").touch()
    first = run(tmp_path)
    assert [name[-3:] for name in first.left] == ["[b]"] == [n[-3:] for n in first.named("failed")]
    assert not first.whole
    (tmp_path / "fail-b").unlink()
    second = run(tmp_path)
    assert (tmp_path / "ran").read_text() == "abcb"
    assert second.whole
    assert len(second.ended) == 4
    assert second.commits == ["abc"]


def test_no_test_starts_after_the_deadline(tmp_path: Path) -> None:
    progress = run(tmp_path, f"--until={time.time() - 1}")
    assert not (tmp_path / "ran").exists()
    assert len(progress.left) == len(progress.planned) == 4


@pytest.mark.slow
def test_parallel_runs_execute_each_test_once(tmp_path: Path) -> None:
    run(tmp_path, f"--shared={tmp_path / 'shared'}", "--deselect=test_three.py::test[b]")
    (tmp_path / "counts" / PROGRESS).unlink()
    assert len(run(tmp_path, f"--shared={tmp_path / 'shared'}").ended) == 1
    assert (tmp_path / "ran").read_text() == "acb"


@pytest.mark.slow
def test_tests_claimed_by_a_parallel_run_do_not_block_module_teardown(tmp_path: Path) -> None:
    shared, other = f"--shared={tmp_path / 'shared'}", tmp_path / "test_two.py"
    other.write_text("def test():\n    pass\n")
    run(tmp_path, shared, "--deselect=test_three.py::test[a]")
    (tmp_path / "counts" / PROGRESS).unlink()
    progress = run(tmp_path, shared, str(other))
    assert {*progress.ended} == {"test_three.py::test[a]", "test_two.py::test"}
    assert not progress.named("failed")


def test_truncated_lines_and_expired_results_are_ignored(tmp_path: Path) -> None:
    file = tmp_path / PROGRESS
    pieces.note(file, planned=["old", "new", "cut"])
    ended = {"outcome": "passed", "seconds": 60, "commit": "abc"}
    pieces.note(file, test="old", at=time.time() - 8 * 86_400, **ended)
    pieces.note(file, test="new", at=time.time(), **ended)
    with file.open("a") as lines:
        lines.write('{"test": "cut", "at": 99')
    progress = Progress.read(file)
    assert progress.left == ["cut", "old"]
    assert progress.minutes == 1


def test_full_run_replaces_the_previous_row(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(full_runs.PAGE.read_text())
    before = last_runs(page)
    full_runs.record(RUN, page)
    assert last_runs(page) == {**before, "fuzz": RUN}
    full_runs.record(RUN._replace(minutes="8"), page)
    assert last_runs(page)["fuzz"].minutes == "8"
    rows = re.compile(r"^\| \w+ \| 2.*\n", re.MULTILINE)
    assert rows.sub("", page.read_text()) == rows.sub("", full_runs.PAGE.read_text())


def test_every_row_names_a_stage() -> None:
    assert {*last_runs()} <= {stage.name for stage in STAGES}


def test_stage_with_the_oldest_full_run_is_scheduled_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = tmp_path / "page.md"
    page.write_text(full_runs.PAGE.read_text())
    for stage in STAGES:
        full_runs.record(RUN._replace(stage=stage.name, day="2026-12-02"), page)
    full_runs.record(RUN, page)
    monkeypatch.setattr(full_runs, "last_runs", lambda: last_runs(page))
    assert [stage.name for stage in nightly._select_stages([])][:2] == ["seeds", "fuzz"]
    assert [stage.name for stage in nightly._select_stages(["logs", "fuzz"])] == ["logs", "fuzz"]


def test_no_two_nights_share_a_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    seeds: list[int] = []
    for number in range(3):
        monkeypatch.setattr(nightly_seeds, "NIGHT", number)
        seeds += nightly_seeds.fresh(4, 100)
    assert seeds == [*range(100, 112)]


def test_stage_summary_sums_matching_counters() -> None:
    stage = Stage("x", ("tests",), {"bugs": r"M\d+", "recoveries": "recoveries"})
    recorded = {"mutants": {"M1": 3, "M20": 41}, "sweep": {"recoveries": 1200, "M": 5}}
    assert stage.summary(recorded) == "44 bugs, 1,200 recoveries"
    assert stage.summary(recorded, 12, 2) == "12 tests, 2 more skipped: 44 bugs, 1,200 recoveries"
    assert Stage("x", ("tests",)).summary(recorded, 12) == "12 tests"


def test_report_shows_the_progress_of_each_stage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(full_runs, "last_runs", lambda: {"fuzz": RUN})
    ended = {"outcome": "passed", "seconds": 60, "commit": "abc", "at": time.time()}
    for stage, outcomes in {"fuzz": ["passed"], "logs": ["passed", "failed"]}.items():
        pieces.note(tmp_path / stage / PROGRESS, planned=["t0", "t1"])
        for number, outcome in enumerate(outcomes):
            pieces.note(
                tmp_path / stage / PROGRESS, test=f"t{number}", **{**ended, "outcome": outcome}
            )
    states = dict(report.stages(tmp_path))
    assert states["fuzz"].startswith("stopped after 1 of 2; last full run 2026-12-01 on 1234")
    assert states["logs"] == "FAILED: t1; never completed"
    assert states["crashes"] == "not started; never completed"
