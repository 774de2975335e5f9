"""The release check reports a stage as passed only if all of it passed on the current code."""

import os
import subprocess
import sys

import pytest

from tests.release.gate import HEAD, PAGE, RECORD, Gate, main, read_record, write_record
from tests.release.stages import PREREQUISITES, SIMULATED, STAGES, Stage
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
    (tmp_path / RECORD).parent.mkdir(parents=True)
    (tmp_path / RECORD).touch()
    commit(tmp_path, PAGE, f"before\n\n{HEAD}\nafter\n")
    return tmp_path


def outcomes(root, stages):
    gate = Gate(root, stages)
    return [gate.outcome(each.name) for each in stages]


def pass_in(minutes, root, stages):
    assert Gate(root, stages).run()
    results = read_record(root)
    write_record(root, {name: it._replace(minutes=minutes) for name, it in results.items()})


@pytest.mark.integration
def test_stages_run_again_only_after_a_change_that_concerns_them(root):
    stages = [
        Stage("a", "printf a >>build/ran", inputs=("tests/a",)),
        Stage("b", "printf b >>build/ran; false; true", inputs=("tests/b.py",)),
    ]
    for changed, ran in (
        *(("1.md", "ab"), ("2.md", ""), ("tests/x.py", "")),
        *(("tests/a/x.py", "a"), ("tests/b.py", "b"), ("raft/x.py", "ab")),
    ):
        commit(root, changed)
        (root / "build").mkdir(exist_ok=True)
        (root / "build/ran").write_text("")
        assert not Gate(root, stages).run()
        assert (root / "build/ran").read_text() == ran
        assert outcomes(root, stages) == ["passed", "FAILED"]
    commit(root, "requirements-run.lock")
    assert outcomes(root, stages) == ["outdated", "FAILED"]
    assert not Gate(root, stages[:1]).run(until=0)


@pytest.mark.parametrize(
    ("minutes", "changed", "trailer", "outcome"),
    [
        (20, "kvstore/cli/x.py", "Affects: b", "passed on earlier code"),
        (19, "kvstore/cli/x.py", "Affects: b", "outdated"),
        (None, "kvstore/cli/x.py", "Affects: b", "outdated"),
        (20, "kvstore/cli/x.py", "Affects: b, a", "outdated"),
        (20, "kvstore/cli/x.py", "", "outdated"),
        (20, "kvstore/store/x.py", "Affects: b", "outdated"),
    ],
)
def test_a_trailer_exempts_only_long_stages(root, minutes, changed, trailer, outcome):
    stages = [Stage("a", "true", inputs=SIMULATED), Stage("b", "true")]
    pass_in(minutes, root, stages[:1])
    commit(root, changed, "1\n2\n3\n", f"Fix\n\n{trailer}")
    assert Gate(root, stages).run(["a"], until=0) == (outcome != "outdated")
    row = (root / PAGE).read_text().splitlines()[4]
    assert row.startswith(f"| a | {outcome} |") and row.endswith("| 3 |")
    (root / changed).write_text("uncommitted")
    assert outcomes(root, stages) == ["outdated", "pending"]


def test_the_simulated_code_is_an_input_of_the_simulator_stages():
    assert {*SIMULATED} == {"raft", "kvstore/store", "kvstore/registry"}
    assert {each.name for each in STAGES if {*SIMULATED} <= {*each.inputs}} == {
        *("long-sim", "long-sim-zookeeper", "seeds", "mutants", "determinism", "scenarios"),
        *("logs", "crashes"),
    }


def test_every_stage_has_inputs_that_exist():
    assert all(each.inputs for each in STAGES)
    paths = {path for each in STAGES for path in each.inputs}
    subprocess.run(["git", "ls-files", "--error-unmatch", *paths], cwd=ROOT, check=True)


@pytest.mark.parametrize(
    ("changed", "outcome"), [("b", "outdated"), ("c", "outdated"), ("d", "passed")]
)
def test_own_tests_include_what_they_import(root, changed, outcome):
    commit(root, "tests/a.py", "from tests.support import (\n    b,\n)")
    commit(root, "tests/support/b.py", "from tests.support.c import d")
    commit(root, "tests/support/c.py")
    stages = [Stage("a", "true", inputs=("tests/a.py",))]
    pass_in(60, root, stages)
    commit(root, f"tests/support/{changed}.py", "changed")
    assert outcomes(root, stages) == [outcome]


@pytest.mark.parametrize(
    ("changed", "outcome"),
    [
        ("docs/how-to/a.md", "outdated"),
        ("docs/how-to/b.md", "passed"),
        ("docs/reference/c.md", "outdated"),
        ("docs/reference/d.md", "outdated"),
        ("tests/other/input.yaml", "outdated"),
        ("tests/other/no_input.yaml", "passed"),
        ("tests/a/EXPECTED.md", "outdated"),
        ("tests/a/README.md", "passed"),
        ("tests/__init__.py", "outdated"),
    ],
)
def test_own_tests_include_what_they_read(root, changed, outcome):
    commit(root, "tests/a/x.py", 'ROOT / "docs/how-to/a.md", HERE / "other" / "input.yaml"')
    commit(root, "tests/a/y.py", 'REFERENCE / "c.md", [DOCS / it for it in ["reference/d.md"]]')
    stages = [Stage("a", "true", inputs=("tests/a",))]
    pass_in(60, root, stages)
    commit(root, changed)
    assert outcomes(root, stages) == [outcome]


@pytest.mark.parametrize(
    ("changed", "expected"), [("runner", ["outdated"] * 2), ("simulator", ["passed", "outdated"])]
)
def test_a_runners_imports_concern_only_the_stages_that_use_them(root, changed, expected):
    for name in ("runner", "b"):
        commit(root, f"tests/{name}.py", "import tests.simulator")
    commit(root, "tests/simulator.py")
    commit(root, "tests/release/stages.py", "python -m tests.runner")
    stages = [Stage(name, "true", inputs=(f"tests/{name}.py",)) for name in "ab"]
    pass_in(60, root, stages)
    commit(root, f"tests/{changed}.py", "changed")
    assert outcomes(root, stages) == expected


@pytest.mark.parametrize("named", ["misspelled", "b, misspelled", ""])
def test_a_trailer_that_names_no_stage_is_an_error(root, named):
    stages = [Stage("a", "true"), Stage("b", "true")]
    pass_in(60, root, stages)
    commit(root, "raft/x.py", message=f"Fix\n\nAffects: {named}")
    gate = Gate(root, stages)
    assert not gate.run(["b"])
    assert [f"'Affects: {named}'" in each for each in gate.errors] == [True]
    assert gate.outcome("a") == "outdated"
    assert gate.run()


def test_an_edit_does_not_turn_a_failure_into_a_pass(root):
    stages = [Stage("a", "false")]
    assert not Gate(root, stages).run()
    page = (root / PAGE).read_text()
    (root / PAGE).write_text(page.replace("FAILED", "passed"))
    assert not Gate(root, stages).run()
    assert (root / PAGE).read_text() == page
    (root / RECORD).write_text((root / RECORD).read_text().replace("FAILED", "passed"))
    with pytest.raises(SystemExit, match="edited result of a"):
        Gate(root, stages)


def test_the_table_shows_the_recorded_runs():
    """Ignores what later commits change: whether a pass is outdated, and by how many lines."""
    rows = (ROOT / PAGE).read_text().partition(HEAD)[2].partition("\n\n")[0].splitlines()
    shown = {}
    for row in rows:
        name, outcome, *run, _ = (cell.strip() for cell in row.strip("|").split("|"))
        if outcome != "pending":
            shown[name] = [
                "passed" if outcome.startswith(("passed", "outdated")) else outcome,
                *run,
            ]
    recorded = read_record(ROOT)
    assert shown == {
        each.name: ["" if it is None else str(it) for it in recorded[each.name]]
        for each in STAGES
        if each.name in recorded
    }


@pytest.mark.parametrize(("changed", "minutes"), [("1.md", 30), ("tests/a.py", 0), ("x.py", 0)])
def test_a_stage_resumes_only_on_the_same_code_and_tests(root, changed, minutes):
    stages = [Stage("a", "true", "progress", inputs=("tests/a.py",))]
    assert not Gate(root, stages).run()
    (root / "build/release-check/a/seconds").write_text("1800")
    commit(root, changed)
    assert not Gate(root, stages).run()
    assert read_record(root)["a"].minutes == minutes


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


def test_no_stage_runs_before_the_tools_are_installed(root, monkeypatch):
    stages = [Stage("a", "test -e .git/tool")]
    monkeypatch.setattr("tests.release.gate.ROOT", root)
    monkeypatch.setattr("tests.release.gate.STAGES", stages)
    installer = root / "scripts/install-test-tools"
    installer.parent.mkdir()
    installer.touch(0o755)
    commit(root, "scripts/install-test-tools", "#!/bin/sh\nexit 1")
    monkeypatch.setattr(sys, "argv", ["gate", "--minutes", "0"])
    assert main() == 1  # The table needs no tools.
    monkeypatch.setattr(sys, "argv", ["gate"])
    with pytest.raises(SystemExit, match="cannot install the test tools"):
        main()
    assert outcomes(root, stages) == ["pending"]
    commit(root, "scripts/install-test-tools", f"#!/bin/sh\ntouch {root}/.git/tool")
    assert main() == 0
    assert outcomes(root, stages) == ["passed"]


def test_a_failure_is_not_retried_even_if_the_run_was_interrupted(root):
    note(root / "build/progress", planned=["1"])
    note(root / "build/progress", test="1", outcome="failed", at=1e12)
    stages = [Stage("a", 'cp build/progress "$STATE"; printf a >>build/ran', "progress")]
    for _ in range(2):
        assert not Gate(root, stages).run(["a"])
    write_record(root, {})
    assert not Gate(root, stages).run()
    assert (root / "build/ran").read_text() == "a"


def test_ci_runs_again_after_a_change_to_the_tests(root):
    stages = [STAGES[0]._replace(command="test ! -e tests/x.py")]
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
