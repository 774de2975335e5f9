"""Runs every check of a release, and records the results in docs/internals/releasing.md.

Without arguments, runs the stages that have not passed on the current code. A stage that has failed
runs again only after a change to the code or the tests.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from tests.release.stages import PREREQUISITES, STAGES, Stage
from tests.support.builds import ROOT
from tests.support.runner.pieces import Progress

PAGE = "docs/internals/releasing.md"
HEAD = "| Stage | Result | Commit | Date |\n|---|---|---|---|\n"
_NOT_DOCS = (".", ":!docs", ":!*.md")
_CODE = (*_NOT_DOCS, ":!tests", ":!benchmarks", ":!.github")
_SETTINGS = ("KVSTORE_", "PYTEST_", "PYTHONS", "RESOLUTION")
"""Prefixes of the environment variables that could shorten a stage."""
_TABLE = re.compile(re.escape(HEAD) + r"((?:\|.*\n)*)")


class Result(NamedTuple):
    outcome: str = "pending"
    commit: str = ""
    day: str = ""


class Gate:
    """The stages and the recorded results of one checkout."""

    def __init__(self, root: Path, stages: Sequence[Stage]) -> None:
        self._root, self._stages = root, stages
        rows = _TABLE.search((root / PAGE).read_text())[1].splitlines()
        cells = ([cell.strip() for cell in row.strip("|").split("|")] for row in rows)
        recorded = {name: Result(*rest) for name, *rest in cells}
        self.results = {each.name: recorded.get(each.name, Result()) for each in stages}
        for name, result in self.results.items():
            if result.outcome == "passed" and not self._holds(name, result.commit):
                self.results[name] = result._replace(outcome="passed on earlier code")

    @property
    def table(self) -> str:
        return HEAD + "".join(
            f"| {name} | {' | '.join(it)} |\n" for name, it in self.results.items()
        )

    def run(self, names: Sequence[str] = (), until: float = float("inf")) -> bool:
        """Returns whether each named stage, or else each one that can run here, has passed."""
        self._clean_commit()
        for stage in self._stages:
            if time.time() < until and self._is_due(stage, names):
                commit = self._clean_commit()
                outcome = self._run(stage, until)
                self._clean_commit()
                if self._differs(commit, _NOT_DOCS):
                    sys.exit(f"the code changed during stage {stage.name}; use a separate clone")
                self.results[stage.name] = Result(outcome, commit, time.strftime("%Y-%m-%d"))
            page = self._root / PAGE
            page.write_text(_TABLE.sub(lambda _: self.table, page.read_text()))
        outcomes = [self.results[name].outcome for name in names or self.results]
        return all(it == "passed" or (not names and it.startswith("not run")) for it in outcomes)

    def _is_due(self, stage: Stage, names: Sequence[str]) -> bool:
        outcome, commit, _ = self.results[stage.name]
        if outcome == "FAILED" and not self._differs(commit, _NOT_DOCS):
            return False
        return stage.name in names if names else outcome != "passed"

    def _run(self, stage: Stage, until: float) -> str:
        print(f"== {stage.name}", flush=True)
        code = self._changes(stage.name, "HEAD")[0]
        state = self._root / "build/release-check" / code / stage.name
        if not stage.progress or Progress.read(state / stage.progress).whole:
            shutil.rmtree(state, ignore_errors=True)
        state.mkdir(parents=True, exist_ok=True)
        started = state / "commit"
        has_failed = stage.progress and Progress.read(state / stage.progress).named("failed")
        if has_failed and not self._differs(started.read_text(), _NOT_DOCS):
            return "FAILED"  # in a run that was interrupted
        started.write_text(self._clean_commit())
        tools = f"{Path(sys.executable).parent}:{self._root}/build/tools/bin"
        variables = {
            **{name: text for name, text in os.environ.items() if not name.startswith(_SETTINGS)},
            "PATH": f"{tools}:{os.environ['PATH']}",
            "KVSTORE_REQUIRE_ALL": "1",
            "PYTHONDONTWRITEBYTECODE": "",  # or every subprocess compiles every module
            "STATE": str(state),
            "UNTIL": str(until),
            "MINUTES": str((until - time.time()) / 60),
        }

        def succeeds(command: str, *, quiet: bool = False) -> bool:
            return not subprocess.run(
                ["bash", "-euo", "pipefail", "-c", command],
                cwd=self._root,
                env=variables,
                capture_output=quiet,
            ).returncode

        for each in stage.needs:
            if not succeeds(PREREQUISITES[each], quiet=True):
                return f"not run: needs {each}"
        if not succeeds(stage.command):
            return "FAILED"
        if not stage.progress:
            return "passed"
        progress = Progress.read(state / stage.progress)
        if progress.named("failed") or progress.named("skipped"):
            return "FAILED"
        return "passed" if progress.whole else str(progress)

    def _holds(self, stage: str, commit: str) -> bool:
        """Whether a result of that commit is valid for the checkout."""
        if stage in ("ci", "workflows"):
            return not self._differs(commit, _NOT_DOCS)
        if not self._differs(commit, _CODE):
            return True
        is_ancestor = not self._git("merge-base", "--is-ancestor", commit, "HEAD").returncode
        is_clean = not self._differs("HEAD", _CODE)
        return is_ancestor and is_clean and not self._changes(stage, f"{commit}..")

    def _changes(self, stage: str, revisions: str) -> list[str]:
        """Returns the commits that can affect a stage, newest first.

        A change to the code affects every stage, unless an `Affects` trailer lists known ones.
        """
        fields = "--format=%h %(trailers:key=Affects,valueonly,unfold,separator=%x20)"
        log = self._git("log", "--full-history", fields, revisions, "--", *_CODE).stdout.replace(
            ",", " "
        )
        return [
            commit
            for commit, *named in map(str.split, log.splitlines())
            if not named or stage in named or {*named} - {*self.results}
        ]

    def _clean_commit(self) -> str:
        if changes := self._git("status", "--short", "--", *_NOT_DOCS).stdout:
            sys.exit(f"cannot record a result for uncommitted code; commit these files:\n{changes}")
        return self._git("rev-parse", "--short=8", "HEAD").stdout.strip()

    def _differs(self, commit: str, paths: Sequence[str]) -> bool:
        return self._git("diff", "--quiet", commit, "--", *paths).returncode != 0

    def _git(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(["git", *arguments], cwd=self._root, capture_output=True, text=True)


def main() -> int:
    gate = Gate(ROOT, STAGES)
    parser = argparse.ArgumentParser(prog="python -m tests.release.gate", description=__doc__)
    parser.add_argument(
        "--minutes", type=float, default=float("inf"), help="start nothing after this time"
    )
    parser.add_argument("stages", nargs="*", metavar="STAGE", help=", ".join(gate.results))
    options = parser.parse_args()
    if unknown := sorted({*options.stages} - {*gate.results}):
        parser.error(f"unknown stage {', '.join(unknown)}; choose from {', '.join(gate.results)}")
    passed = gate.run(options.stages, time.time() + 60 * options.minutes)
    print(f"\n{gate.table}")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
