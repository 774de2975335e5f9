"""The release check reports a stage as passed only if all of it passed on the current code."""

import os
import subprocess
import sys

import pytest

from tests.release.gate import HEAD, PAGE, Gate
from tests.release.stages import PREREQUISITES, Stage
from tests.sim.campaigns.stages import STAGES as NIGHTLY
from tests.support.builds import ROOT
from tests.support.runner.pieces import note


def commit(root, name, text="x", message="change"):
    (root / name).parent.mkdir(parents=True, exist_ok=True)
    (root / name).write_text(text)
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com"]
    git += ["-c", "maintenance.auto=false"]
    for words in (["add", "-A"], ["commit", "-m", message]):
        subprocess.run([*git, *words], cwd=root, check=True, capture_output=True)


@pytest.fixture
def root(tmp_path):
    subprocess.run(["git", "init", "--template="], cwd=tmp_path, check=True, capture_output=True)
    (tmp_path / ".gitignore").write_text("build")
    commit(tmp_path, PAGE, f"before\n\n{HEAD}\nafter\n")
    return tmp_path


def outcomes(root, stages):
    return [each.outcome for each in Gate(root, stages).results.values()]


@pytest.mark.integration
def test_stages_run_again_only_after_a_change_that_concerns_them(root):
    stages = [Stage("a", "printf a >>build/ran"), Stage("b", "printf b >>build/ran; false; true")]
    for changed, ran in ("1.md", "ab"), ("2.md", ""), ("tests/x.py", "b"), ("raft/x.py", "ab"):
        commit(root, changed)
        (root / "build").mkdir(exist_ok=True)
        (root / "build/ran").write_text("")
        assert not Gate(root, stages).run()
        assert (root / "build/ran").read_text() == ran
        assert outcomes(root, stages) == ["passed", "FAILED"]
    commit(root, "requirements-run.lock")
    assert outcomes(root, stages) == ["passed on earlier code", "FAILED"]
    assert not Gate(root, stages[:1]).run(until=0)


@pytest.mark.parametrize(("named", "valid"), [("a", ["b"]), ("a, b", []), ("misspelled", [])])
def test_a_fix_can_name_the_stages_that_it_affects(root, named, valid):
    stages = [Stage(name, "true") for name in ("ci", "a", "b")]
    assert Gate(root, stages).run()
    commit(root, "raft/x.py", message=f"Fix\n\nAffects: {named}")
    results = Gate(root, stages).results
    assert [name for name in results if results[name].outcome == "passed"] == valid
    (root / "raft/x.py").write_text("uncommitted")
    assert "passed" not in outcomes(root, stages)


@pytest.mark.parametrize(
    ("second", "outcome"),
    [("", "stopped after 1 of 2"), ("skipped", "FAILED"), ("passed", "passed")],
)
def test_every_test_of_a_stage_must_pass(root, second, outcome):
    file = root / "build/progress"
    note(file, planned=["1", "2"])
    for number, each in enumerate(filter(None, ("passed", second)), 1):
        note(file, test=str(number), outcome=each, at=1e12)
    stages = [Stage("a", 'cp build/progress "$STATE"', "progress")]
    assert Gate(root, stages).run() == (outcome == "passed")
    assert outcomes(root, stages) == [outcome]


def test_a_stage_without_its_prerequisite_is_not_run(root, monkeypatch):
    monkeypatch.setitem(PREREQUISITES, "a kubelet", "false")
    stages = [Stage("a", "true", needs=("a kubelet",))]
    assert not Gate(root, stages).run(["a"])
    assert outcomes(root, stages) == ["not run: needs a kubelet"]


def test_a_failure_is_not_retried_even_if_the_run_was_interrupted(root):
    note(root / "build/progress", planned=["1"])
    note(root / "build/progress", test="1", outcome="failed", at=1e12)
    stages = [Stage("a", 'cp build/progress "$STATE"; printf a >>build/ran', "progress")]
    for _ in range(2):
        assert not Gate(root, stages).run(["a"])
    (root / PAGE).write_text(HEAD)
    assert not Gate(root, stages).run()
    assert (root / "build/ran").read_text() == "a"


def test_ci_runs_again_after_a_change_to_the_tests(root):
    stages = [Stage("ci", "test ! -e tests")]
    assert Gate(root, stages).run()
    commit(root, "tests/x.py")
    assert not Gate(root, stages).run()


def test_every_nightly_test_belongs_to_a_stage():
    selected = tuple(each for stage in NIGHTLY for each in stage.tests)
    marked = [it for it in ROOT.glob("tests/**/test_*.py") if "mark.nightly" in it.read_text()]
    assert [it for it in marked if not str(it.relative_to(ROOT)).startswith(selected)] == []


def test_the_environment_cannot_shorten_a_stage(root, monkeypatch):
    monkeypatch.setenv("KVSTORE_SOAK_MINUTES", "1")
    assert Gate(root, [Stage("a", "test ! -v KVSTORE_SOAK_MINUTES")]).run()


def test_uncommitted_code_gets_no_result(root):
    stages = [Stage("a", "touch new.py")]
    with pytest.raises(SystemExit, match=r"new\.py"):
        Gate(root, stages).run()
    assert outcomes(root, stages) == ["pending"]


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
