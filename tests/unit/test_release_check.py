"""The release check reports a stage as passed only if all of it passed on the current commit."""

import os
import subprocess
import sys
from math import inf

import pytest

from tests.release import check
from tests.release.stages import PREREQUISITES, Stage
from tests.sim.campaigns.stages import STAGES as NIGHTLY
from tests.support.builds import ROOT
from tests.support.runner.pieces import note


def commit(root, name):
    (root / name).touch()
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com"]
    git += ["-c", "maintenance.auto=false"]
    for words in (["add", "-A"], ["commit", "-m", name]):
        subprocess.run([*git, *words], cwd=root, check=True, capture_output=True)


@pytest.fixture
def root(tmp_path):
    root = tmp_path / "checkout"
    subprocess.run(["git", "init", "--template=", root], check=True, capture_output=True)
    commit(root, "first")
    return root


def run(root, *stages, until=inf):
    return list(check.run(root, stages, root.parent / "logs", until).values())


def test_a_stage_runs_once_for_each_commit(root, tmp_path):
    stages = Stage("a", "printf a >>../ran"), Stage("b", "printf b >>../ran; false; true")
    assert run(root, *stages, until=0) == ["not run: out of time"] * 2
    for _ in range(2):
        assert run(root, *stages) == ["passed", "FAILED"]
    assert (tmp_path / "ran").read_text() == "ab"
    commit(root, "second")
    assert run(root, *stages) == ["passed", "FAILED"]
    assert (tmp_path / "ran").read_text() == "abab"


def test_the_log_has_the_output_of_a_stage(root, tmp_path):
    run(root, Stage("a", "echo output; echo error >&2"))
    (log,) = tmp_path.glob("logs/*/a/log")
    assert log.read_text().splitlines()[1:] == ["output", "error"]


@pytest.mark.parametrize(
    ("second", "outcome"),
    [("", "stopped after 1 of 2"), ("skipped", "FAILED"), ("passed", "passed")],
)
def test_every_test_of_a_stage_must_pass(root, tmp_path, second, outcome):
    note(tmp_path / "progress", planned=["1", "2"])
    for number, each in enumerate(filter(None, ("passed", second)), 1):
        note(tmp_path / "progress", test=str(number), outcome=each, at=1e12)
    assert run(root, Stage("a", 'cp ../progress "$STATE"', "progress")) == [outcome]


@pytest.mark.parametrize(("first", "outcome"), [("passed", "passed"), ("failed", "FAILED")])
def test_a_stage_resumes_unless_a_test_has_failed(root, tmp_path, first, outcome):
    note(tmp_path / "planned", planned=["1", "2"])
    note(tmp_path / "rest", test="2", outcome="passed", at=1e12)
    assert run(root, Stage("a", 'cp ../planned "$STATE/progress"', "progress")) == [
        "stopped after 0 of 2"
    ]
    (progress,) = tmp_path.glob("logs/*/a/state/progress")
    note(progress, test="1", outcome=first, at=1e12)
    assert run(root, Stage("a", 'cat ../rest >>"$STATE/progress"', "progress")) == [outcome]
    assert ('"test": "2"' in progress.read_text()) == (first == "passed")


def test_a_missing_prerequisite_fails_the_check_until_the_host_has_it(root, tmp_path, monkeypatch):
    monkeypatch.setitem(PREREQUISITES, "a kubelet", "test -e ../kubelet")
    monkeypatch.setattr(check, "ROOT", root)
    monkeypatch.setattr(
        check, "STAGES", [Stage("a", "true"), Stage("b", "true", needs=("a kubelet",))]
    )
    logs = f"--logs={tmp_path / 'logs'}"
    assert check.main([logs]) == 1
    assert check.main([logs, "a"]) == 0
    (tmp_path / "kubelet").touch()
    assert check.main([logs]) == 0


def test_every_nightly_test_belongs_to_a_stage():
    selected = tuple(each for stage in NIGHTLY for each in stage.tests)
    marked = [it for it in ROOT.glob("tests/**/test_*.py") if "mark.nightly" in it.read_text()]
    assert [it for it in marked if not str(it.relative_to(ROOT)).startswith(selected)] == []


def test_the_environment_cannot_shorten_a_stage(root, monkeypatch):
    monkeypatch.setenv("KVSTORE_SOAK_MINUTES", "1")
    assert run(root, Stage("a", "test ! -v KVSTORE_SOAK_MINUTES")) == ["passed"]


def test_uncommitted_code_gets_no_result(root, tmp_path):
    with pytest.raises(SystemExit, match=r"new\.py"):
        run(root, Stage("a", "touch new.py"))
    assert not list(tmp_path.glob("logs/*/a/result"))


@pytest.mark.integration
def test_no_kind_of_skip_is_allowed(tmp_path):
    (tmp_path / "test_a.py").write_text("import pytest; pytest.importorskip('missing')")
    (tmp_path / "test_b.py").write_text(
        "import pytest\ndef test_1(): pytest.skip()\n@pytest.mark.skip\ndef test_2(): pass"
    )
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--continue-on-collection-errors"],
        cwd=tmp_path,
        env={**os.environ, "KVSTORE_REQUIRE_ALL": "1", "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
    )
    assert "1 failed, 2 errors" in done.stdout
