"""Runs the stages of a release on the current commit, and resumes where the last run stopped.

Each stage keeps its log, progress and result in LOGS/COMMIT/STAGE. A stage that has passed or
failed does not run again on that commit, unless its directory is deleted.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from tests.release.stages import PREREQUISITES, STAGES, Stage
from tests.support.builds import ROOT
from tests.support.runner.pieces import Progress

PASSED = "passed"
FAILED = "FAILED"
_SETTINGS = ("KVSTORE_", "PYTEST_", "PYTHONS", "RESOLUTION")
"""Prefixes of the environment variables that could shorten a stage."""


def run(root: Path, stages: Sequence[Stage], logs: Path, until: float) -> dict[str, str]:
    """Runs the stages that have no result yet, and returns the outcome of each stage."""
    commit = _clean_commit(root)
    print(f"The logs are in {logs / commit}", flush=True)
    outcomes = {}
    for stage in stages:
        directory = logs / commit / stage.name
        result = directory / "result"
        print(f"{stage.name}: ", end="", flush=True)
        if result.exists():
            outcome = result.read_text()
        elif time.time() >= until:
            outcome = "not run: out of time"
        else:
            outcome = _run_stage(root, stage, directory, until)
            if _clean_commit(root) != commit:
                sys.exit(f"the commit changed during stage {stage.name}; use a separate clone")
            if outcome in (PASSED, FAILED):
                result.write_text(outcome)
        print(f"{outcome}; see {directory / 'log'}" if outcome == FAILED else outcome, flush=True)
        outcomes[stage.name] = outcome
    return outcomes


def _run_stage(root: Path, stage: Stage, directory: Path, until: float) -> str:
    state = directory / "state"
    if not stage.progress:
        shutil.rmtree(state, ignore_errors=True)
    elif Progress.read(state / stage.progress).named("failed"):
        return FAILED  # in a run that was interrupted
    state.mkdir(parents=True, exist_ok=True)
    tools = f"{Path(sys.executable).parent}:{root}/build/tools/bin"
    variables = {
        **{name: text for name, text in os.environ.items() if not name.startswith(_SETTINGS)},
        "PATH": f"{tools}:{os.environ['PATH']}",
        "KVSTORE_REQUIRE_ALL": "1",
        "PYTHONDONTWRITEBYTECODE": "",  # or every subprocess compiles every module
        "STATE": str(state),
        "UNTIL": str(until),
        "MINUTES": str((until - time.time()) / 60),
    }

    def succeeds(command: str) -> bool:
        with (directory / "log").open("a") as log:
            print(f"== {time.strftime('%Y-%m-%d %H:%M:%S')} {command}", file=log, flush=True)
            done = subprocess.run(
                ["bash", "-euo", "pipefail", "-c", command],
                cwd=root,
                env=variables,
                stdout=log,
                stderr=subprocess.STDOUT,
            )
        return done.returncode == 0

    for each in stage.needs:
        if not succeeds(PREREQUISITES[each]):
            return f"not run: needs {each}"
    if not succeeds(stage.command):
        return FAILED
    if not stage.progress:
        return PASSED
    progress = Progress.read(state / stage.progress)
    if progress.named("failed") or progress.named("skipped"):
        return FAILED
    return PASSED if progress.whole else str(progress)


def _clean_commit(root: Path) -> str:
    """Returns the checkout's commit. Exits if any file differs from it."""
    if changes := subprocess.check_output(["git", "status", "--short"], cwd=root, text=True):
        sys.exit(f"cannot check uncommitted changes; commit these files:\n{changes}")
    head = ["git", "rev-parse", "--short=12", "HEAD"]
    return subprocess.check_output(head, cwd=root, text=True).strip()


def main(arguments: list[str] | None = None) -> int:
    """Runs the command. Returns 0 only if every selected stage has passed."""
    names = [each.name for each in STAGES]
    parser = argparse.ArgumentParser(prog="python -m tests.release.check", description=__doc__)
    parser.add_argument("--logs", type=Path, required=True, help="a directory outside the checkout")
    parser.add_argument(
        "--minutes", type=float, default=float("inf"), help="start nothing after this time"
    )
    parser.add_argument("stages", nargs="*", choices=names, metavar="STAGE", help=", ".join(names))
    options = parser.parse_args(arguments)
    selected = [each for each in STAGES if each.name in (options.stages or names)]
    try:
        outcomes = run(ROOT, selected, options.logs.resolve(), time.time() + 60 * options.minutes)
    except KeyboardInterrupt:
        print("interrupted; run the same command to resume")
        return 130
    return 0 if all(outcome == PASSED for outcome in outcomes.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
