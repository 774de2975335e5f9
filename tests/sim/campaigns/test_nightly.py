"""Tests that the nightly runner resumes interrupted stages."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.sim import nightly, report
from tests.sim.campaigns.stages import PROGRESS, STAGES
from tests.support.builds import ROOT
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


def run(directory: Path, *more: str) -> Progress:
    """Runs one part of a four-test campaign and returns its progress."""
    (directory / "test_three.py").write_text(THREE)
    file = directory / "counts" / PROGRESS
    subprocess.run(
        [
            *(sys.executable, "-m", "pytest", "-q"),
            *("-p", "tests.support.runner.pieces", "-c/dev/null"),
            *(f"--rootdir={directory}", f"--progress={file}"),
            *("-k", "not of_another_stage", directory / "test_three.py", *more),
        ],
        cwd=ROOT,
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
    pieces.note(file, test="old", at=time.time() - 8 * 86_400, outcome="passed")
    pieces.note(file, test="new", at=time.time(), outcome="passed")
    with file.open("a") as lines:
        lines.write('{"test": "cut", "at": 99')
    progress = Progress.read(file)
    assert progress.left == ["cut", "old"]


def test_unfinished_stages_run_first_and_then_the_least_recently_finished(tmp_path: Path) -> None:
    ages_s = {"space": 200, "fuzz": 300}
    for stage in STAGES:
        file = tmp_path / stage.name / PROGRESS
        pieces.note(file, planned=["t0", "t1"] if stage.name == "soak" else ["t0"])
        pieces.note(file, test="t0", outcome="passed", at=time.time() - ages_s.get(stage.name, 0))
    order = [stage.name for stage in nightly._select_stages([], tmp_path)]
    assert order[:4] == ["seeds", "soak", "fuzz", "space"]
    named = nightly._select_stages(["logs", "fuzz"], tmp_path)
    assert [stage.name for stage in named] == ["logs", "fuzz"]


def test_no_two_nights_share_a_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    seeds: list[int] = []
    for number in range(3):
        monkeypatch.setattr(nightly_seeds, "NIGHT", number)
        seeds += nightly_seeds.fresh(4, 100)
    assert seeds == [*range(100, 112)]


def test_report_shows_the_progress_of_each_stage(tmp_path: Path) -> None:
    for stage, outcomes in {"fuzz": ["passed"], "logs": ["passed", "failed"]}.items():
        file = tmp_path / stage / PROGRESS
        pieces.note(file, planned=["t0", "t1"])
        for number, outcome in enumerate(outcomes):
            pieces.note(file, test=f"t{number}", outcome=outcome, at=time.time())
    states = dict(report.stages(tmp_path))
    assert states["fuzz"] == "stopped after 1 of 2"
    assert states["logs"] == "FAILED: t1"
    assert states["crashes"] == "not started"
