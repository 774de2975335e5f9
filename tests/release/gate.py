"""Runs every check of a release, and writes the table in docs/internals/releasing.md.

Without arguments, runs the stages that have no valid pass. A stage that has failed runs again only
after a change to the product code or to its own tests. `--minutes 0` only rewrites the table.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from tests.release.stages import COMMON_INPUTS, PREREQUISITES, STAGES, Stage
from tests.support.builds import ROOT
from tests.support.runner.pieces import Progress

PAGE = "docs/internals/releasing.md"
RECORD = "tests/release/results.jsonl"
HEAD = (
    "| Stage | Result | Commit | Date | Minutes | Lines changed since |\n"
    "|---|---|---|---|--:|--:|\n"
)
SHORT_MINUTES = 20
"""A stage that takes less must pass on the current product code."""
_DEFINITIONS = "tests/release/stages.py"
_INSTALLER = "scripts/install-test-tools"
_PASSES = ("passed", "passed on earlier code")
_NOT_DOCS = (".", ":!docs", ":!*.md", f":!{RECORD}")
_NEVER_INPUTS = (f":!{PAGE}", f":!{RECORD}", ":!tests/sim/*.md", ":!*/README.md")
"""The files that record results, and the guides to directories."""
_READ_BY_TESTS = ("tests", "docs", ":!*.py", ":!docs/reference/performance.md")
"""Test data and the manual, except for the page that the benchmarks write."""
_PRODUCT = (*_NOT_DOCS, ":!tests", ":!benchmarks", ":!.github")
_SETTINGS = ("KVSTORE_", "PYTEST_", "PYTHONS", "RESOLUTION")
"""Prefixes of the environment variables that could shorten a stage."""
_TABLE = re.compile(re.escape(HEAD) + r"((?:\|.*\n)*)")
_MODULE = re.compile(r"\b((?:tests|benchmarks)(?:\.\w+)*)(?: import (\([^)]*\)|.*))?")
_FILE = re.compile(r'"([\w./-]+\.\w+)"')


class Result(NamedTuple):
    """What a run of a stage reported."""

    outcome: str = "pending"
    commit: str = ""
    day: str = ""
    minutes: int | None = None


def _line(stage: str, result: Result) -> str:
    """Returns a line of the record. Its checksum reveals an edit, but cannot prevent a forgery."""
    fields = [stage, *result]
    return json.dumps([*fields, hashlib.sha256(json.dumps(fields).encode()).hexdigest()[:12]])


def read_record(root: Path) -> dict[str, Result]:
    results = {}
    for line in (root / RECORD).read_text().splitlines():
        stage, *fields, _ = json.loads(line)
        results[stage] = Result(*fields)
        if line != _line(stage, results[stage]):
            sys.exit(f"cannot trust the edited result of {stage}; restore {RECORD} from Git")
    return results


def write_record(root: Path, results: dict[str, Result]) -> None:
    (root / RECORD).write_text("".join(f"{_line(*each)}\n" for each in results.items()))


class Gate:
    """The stages and the recorded results of one checkout."""

    def __init__(self, root: Path, stages: Sequence[Stage]) -> None:
        self._root, self._stages = root, {each.name: each for each in stages}
        self._results = read_record(root)
        self._uses: dict[str, set[str]] = {}
        self._data = self._git("ls-files", "--", *_READ_BY_TESTS).stdout.splitlines()

    def outcome(self, name: str) -> str:
        """Returns what the stage's recorded result means for the checkout."""
        outcome, commit, _, minutes = self._results.get(name, Result())
        if outcome != "passed":
            return outcome
        if self._differs(commit, self._inputs(name)):
            return "outdated"
        if not self._differs(commit, _PRODUCT):
            return "passed"
        is_ancestor = not self._git("merge-base", "--is-ancestor", commit, "HEAD").returncode
        if (minutes or 0) < SHORT_MINUTES or not is_ancestor or self._differs("HEAD", _PRODUCT):
            return "outdated"
        claims = self._trailers(commit, _PRODUCT).values()
        is_exempt = all(named and name not in named and self._are_stages(named) for named in claims)
        return "passed on earlier code" if is_exempt else "outdated"

    @property
    def errors(self) -> list[str]:
        """The invalid `Affects` trailers that are newer than a recorded pass."""
        passes = (self._results.get(name, Result()) for name in self._stages)
        return sorted(
            {
                f"invalid trailer in commit {commit}: 'Affects: {', '.join(named)}' must list "
                "stages; reword the commit, or run every stage that passed before it"
                for since in {each.commit for each in passes if each.outcome == "passed"}
                for commit, named in self._trailers(since, ()).items()
                if named is not None and not self._are_stages(named)
            }
        )

    @property
    def table(self) -> str:
        results = {name: self._results.get(name, Result()) for name in self._stages}
        changed = {it: self._lines_changed(it) for it in {each.commit for each in results.values()}}
        return HEAD + "".join(
            f"| {name} | {self.outcome(name)} | {commit} | {day} | "
            f"{'' if minutes is None else minutes} | {changed[commit]} |\n"
            for name, (_, commit, day, minutes) in results.items()
        )

    def run(self, names: Sequence[str] = (), until: float = float("inf")) -> bool:
        """Returns whether each named stage, or else each one that can run here, has passed."""
        self._clean_commit()
        self._write_table()
        for name, stage in self._stages.items():
            if time.time() < until and self._is_due(name, names):
                commit = self._clean_commit()
                outcome, minutes = self._timed_run(stage, commit, until)
                self._clean_commit()
                if self._differs(commit, _NOT_DOCS):
                    sys.exit(f"the code changed during stage {name}; use a separate clone")
                self._results[name] = Result(outcome, commit, time.strftime("%Y-%m-%d"), minutes)
                write_record(self._root, self._results)
                self._write_table()
        outcomes = map(self.outcome, names or self._stages)
        passed = all(it in _PASSES or (not names and it.startswith("not run")) for it in outcomes)
        return passed and not self.errors

    def _write_table(self) -> None:
        page = self._root / PAGE
        page.write_text(_TABLE.sub(lambda _: self.table, page.read_text()))

    def _is_due(self, name: str, names: Sequence[str]) -> bool:
        if names and name not in names:
            return False
        outcome = self.outcome(name)
        if outcome == "FAILED":
            return self._has_changed(name, self._results[name].commit)
        return bool(names) or outcome not in _PASSES

    def _timed_run(self, stage: Stage, commit: str, until: float) -> tuple[str, int]:
        """Resumes only on the same code and tests. The minutes include the earlier parts."""
        print(f"== {stage.name}", flush=True)
        state = self._root / "build/release-check" / stage.name
        started, spent = state / "commit", state / "seconds"
        if (
            not (stage.progress and started.exists())
            or Progress.read(state / stage.progress).whole
            or self._has_changed(stage.name, started.read_text())
        ):
            shutil.rmtree(state, ignore_errors=True)
            state.mkdir(parents=True)
            spent.write_text("0")
            started.write_text(commit)
        began = time.monotonic() - float(spent.read_text())
        try:
            return self._run(stage, state, until), int((time.monotonic() - began) / 60)
        finally:
            spent.write_text(str(time.monotonic() - began))

    def _run(self, stage: Stage, state: Path, until: float) -> str:
        if stage.progress and Progress.read(state / stage.progress).named("failed"):
            return "FAILED"  # in a run that was interrupted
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

    def _has_changed(self, name: str, commit: str) -> bool:
        return self._differs(commit, _PRODUCT) or self._differs(commit, self._inputs(name))

    def _inputs(self, name: str) -> list[str]:
        """Returns the pathspecs of a stage's inputs, and of the test files that those use.

        The programs that `_DEFINITIONS` names count without their imports. One of them imports the
        whole simulator, which only the stages with simulator tests use.
        """
        declared = (*COMMON_INPUTS, *self._stages[name].inputs)
        files = self._git("ls-files", "--", *declared).stdout.splitlines()
        pending, used = {*files} - {_DEFINITIONS}, set()
        while pending:
            new = self._used_by(pending.pop()) - used
            used |= new
            pending |= new
        used |= self._used_by(_DEFINITIONS)
        return [*declared, *used.difference(files), *_NEVER_INPUTS]

    def _used_by(self, file: str) -> set[str]:
        """Returns the test modules that a test module imports or names, as in `python -m`, and the
        files whose names it quotes."""
        if file not in self._uses:
            path = self._root / file
            is_test = file.startswith(("tests/", "benchmarks/")) and file.endswith(".py")
            text = path.read_text() if is_test and path.exists() else ""
            modules = {
                f"{module}.{name}".strip(".").replace(".", "/")
                for module, names in _MODULE.findall(text)
                for name in ("", *re.findall(r"\w+", names))
            }
            paths = {each + suffix for each in modules for suffix in (".py", "/__init__.py")}
            if text:
                parents = Path(file).parents[:-1]
                paths |= {f"{each}/{it}.py" for each in parents for it in ("conftest", "__init__")}
            if names := tuple(f"/{each}" for each in _FILE.findall(text)):
                paths |= {each for each in self._data if f"/{each}".endswith(names)}
            self._uses[file] = {each for each in paths if (self._root / each).is_file()}
        return self._uses[file]

    def _trailers(self, since: str, paths: Sequence[str]) -> dict[str, list[str] | None]:
        """Returns the names in each later commit's `Affects` trailers, or None if it has none."""
        fields = "--format=%h %(trailers:key=Affects,unfold,separator=%x20)"
        log = self._git("log", "--full-history", fields, f"{since}..", "--", *paths).stdout
        return {
            commit: [each for each in words if each.lower() != "affects:"] if words else None
            for commit, *words in map(str.split, log.replace(",", " ").splitlines())
        }

    def _are_stages(self, names: Sequence[str]) -> bool:
        return bool(names) and self._stages.keys() >= {*names}

    def _lines_changed(self, commit: str) -> str:
        """Returns the number of product code lines that were added or removed since a commit."""
        if not commit:
            return ""
        done = self._git("diff", "--shortstat", commit, "--", *_PRODUCT)
        counts = re.findall(r"(\d+) \S+\([+-]\)", done.stdout)
        return "unknown" if done.returncode else f"{sum(map(int, counts)):,}"

    def _clean_commit(self) -> str:
        if changes := self._git("status", "--short", "--", *_NOT_DOCS).stdout:
            sys.exit(f"cannot record a result for uncommitted code; commit these files:\n{changes}")
        return self._git("rev-parse", "--short=8", "HEAD").stdout.strip()

    def _differs(self, commit: str, paths: Sequence[str]) -> bool:
        return self._git("diff", "--quiet", commit, "--", *paths).returncode != 0

    def _git(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(["git", *arguments], cwd=self._root, capture_output=True, text=True)


def main() -> int:
    gate, names = Gate(ROOT, STAGES), [each.name for each in STAGES]
    parser = argparse.ArgumentParser(prog="python -m tests.release.gate", description=__doc__)
    parser.add_argument(
        "--minutes", type=float, default=float("inf"), help="start nothing after this time"
    )
    parser.add_argument("stages", nargs="*", metavar="STAGE", help=", ".join(names))
    options = parser.parse_args()
    if unknown := sorted({*options.stages} - {*names}):
        parser.error(f"unknown stage {', '.join(unknown)}; choose from {', '.join(names)}")
    # A stage that lacks a tool would be recorded as failed, and never be retried on this code.
    if options.minutes and subprocess.run([ROOT / _INSTALLER]).returncode:
        sys.exit(f"cannot install the test tools, so no stage ran; fix the error of {_INSTALLER}")
    passed = gate.run(options.stages, time.time() + 60 * options.minutes)
    print(f"\n{gate.table}")
    for error in gate.errors:
        print(error, file=sys.stderr)
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
