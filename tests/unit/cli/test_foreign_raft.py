"""Commands name the cause and the remedy if another package has taken the name `raft`."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.builds import ROOT
from tests.support.ports import free_ports
from tests.support.time_limits import within_s

pytestmark = [pytest.mark.integration, pytest.mark.fresh]

FOREIGN_FILES = {
    "overwritten": {"__init__.py": "from .config import Config", "config.py": "class Config: ..."},
    "unimportable": {"__init__.py": "raise RuntimeError('unsupported Python')"},
    # Uninstalling the other package deletes the files that it overwrote.
    "uninstalled": {"__init__.py": None, "config.py": None},
}


def run(directory: Path, state: str, command: str) -> subprocess.CompletedProcess[str]:
    """Runs a command in a stand-in for an environment into which both packages were installed."""
    shutil.copytree(ROOT / "raft", directory / "raft", ignore=shutil.ignore_patterns("__pycache__"))
    (directory / "kvstore").symlink_to(ROOT / "kvstore")
    for name, text in FOREIGN_FILES[state].items():
        (directory / "raft" / name).unlink()
        if text is not None:
            (directory / "raft" / name).write_text(text)
    (directory / "backup.db").touch()
    # With -S, an editable installation cannot supply the intact package.
    libraries = [path for path in sys.path if path.endswith("-packages")]
    return subprocess.run(
        [sys.executable, "-S", "-m", "kvstore.cli.main", *command.split()],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(libraries)},
        capture_output=True,
        text=True,
        timeout=within_s(30),
    )


def assert_explained(done: subprocess.CompletedProcess[str]) -> None:
    assert done.returncode == 1
    assert done.stderr.startswith("Error: cannot load kvstore's `raft` package"), done.stderr
    assert "pip uninstall raft" in done.stderr
    assert "--force-reinstall" in done.stderr


@pytest.mark.parametrize("state", FOREIGN_FILES)
def test_server_exits_before_it_writes_data(tmp_path: Path, state: str) -> None:
    client, peer = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    urls = f"--listen-client-urls={client} --advertise-client-urls={client}"
    assert_explained(
        run(tmp_path, state, f"serve --data-dir=data {urls} --listen-peer-urls={peer}")
    )
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize("state", ["overwritten", "uninstalled"])
@pytest.mark.parametrize(
    "command",
    ["check --data-dir=.", "snapshot status backup.db", "snapshot restore backup.db"],
)
def test_offline_commands_explain_it(tmp_path: Path, state: str, command: str) -> None:
    assert_explained(run(tmp_path, state, command))


def test_commands_that_do_not_need_raft_still_work(tmp_path: Path) -> None:
    done = run(tmp_path, "unimportable", "version")
    assert (done.returncode, done.stderr) == (0, "")
