"""Tests that the parallel test runner reports failures and crashes of its worker processes."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.builds import ROOT

CONFTEST = """
from tests.support import side_by_side

pytest_addoption = side_by_side.add_option
pytest_runtestloop = side_by_side.run
"""
GOOD = "def test_good(): ...\n"
BAD = "def test_bad(tmp_path): assert not tmp_path.exists()\n"
LOST = "import os\ndef test_lost(): os._exit(0)\ndef test_behind(): ...\n"


def run(directory: Path, *options: str, **files: str) -> tuple[int, str]:
    """Runs pytest on the files and returns its exit code and last output line."""
    for name, text in {"conftest": CONFTEST, **files}.items():
        (directory / f"{name}.py").write_text(text)
    words = ("-m", "pytest", "--side-by-side=2", "-p", "no:cacheprovider", "--rootdir", ".", ".")
    done = subprocess.run(
        [sys.executable, *words, *options],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    return done.returncode, done.stdout.strip().split("\n")[-1]


def test_passes_and_failures_are_counted(tmp_path: Path) -> None:
    code, summary = run(tmp_path, test_a=GOOD, test_b=GOOD)
    assert (code, "2 passed" in summary) == (0, True), summary
    code, summary = run(tmp_path, test_b=BAD)
    assert (code, "1 failed, 1 passed" in summary) == (1, True), summary


def test_worker_exit_fails_its_remaining_tests(tmp_path: Path) -> None:
    code, summary = run(tmp_path, test_a=GOOD, test_b=LOST)
    assert (code, "2 failed, 1 passed" in summary) == (1, True), summary


def test_a_shared_temporary_directory_is_rejected(tmp_path: Path) -> None:
    code, _ = run(tmp_path, "--basetemp=shared", test_a=GOOD)
    assert code == pytest.ExitCode.USAGE_ERROR
