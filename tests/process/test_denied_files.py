"""A denied file operation is named in the error, and has its documented exit code."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.builds import environment
from tests.support.cli_output import run
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import within_s
from tests.support.tools import require

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a stopped member's `data`, its `backup.db` and an empty `other`."""
    directory = tmp_path_factory.mktemp("original")
    with make_cluster(tmp_path_factory.mktemp("member")) as cluster:
        (server,) = cluster.servers
        flags = f"--endpoints={server.endpoint}", "--command-timeout=60s"
        assert run(*flags, "snapshot", "save", f"{directory}/backup.db").code == 0
        assert server.stop() == 0
    server.data_dir.rename(directory / "data")
    (directory / "other").mkdir()
    return directory


@pytest.fixture
def directory(original: Path, tmp_path: Path) -> Path:
    return shutil.copytree(original, tmp_path / "copy")


@contextmanager
def restricted(directory: Path, pattern: str, mode: int) -> Iterator[Path]:
    """Changes the mode of the first file that matches. Yields its relative path."""
    path = min(directory.glob(pattern))
    path.chmod(mode)
    try:
        yield path.relative_to(directory)
    finally:
        path.chmod(0o700)


def run_unprivileged(directory: Path, line: str) -> tuple[int, str]:
    """Runs a command to which file modes apply, even as root. Returns its code and its errors."""
    command = [sys.executable, "-m", "kvstore.cli.main", *line.split()]
    if os.geteuid() == 0:
        capabilities = "-dac_override,-dac_read_search"
        command[:0] = require("setpriv"), f"--bounding-set={capabilities}", "--inh-caps=-all"
    done = subprocess.run(
        command,
        cwd=directory,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=within_s(10),
    )
    return done.returncode, done.stderr


def serve(flags: str = "") -> str:
    client, peer = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    return (
        f"serve --name=n1 --data-dir=data --listen-client-urls={client} --listen-peer-urls={peer} "
        f"--advertise-client-urls={client} --initial-advertise-peer-urls={peer} "
        f"--initial-cluster=n1={peer} {flags.format(peer=peer)}"
    )


@pytest.mark.parametrize(
    ("pattern", "mode", "operation"),
    [
        ("data", 0o000, "reading the directory"),
        ("data/member", 0o000, "reading the directory"),
        ("data/member/lock", 0o400, "opening the lock file"),
        # With these, the member would run until it needs a new file.
        ("data/member/snap", 0o500, "writing to the directory"),
        ("data/member/wal", 0o500, "writing to the directory"),
        ("data/member/snap/*.kvs", 0o000, "reading the file"),
        # With this, it would discard an intact store.
        ("data/member/db/store.mdb", 0o400, "writing to the file"),
    ],
)
def test_a_member_names_the_file_that_it_may_not_use(
    directory: Path, pattern: str, mode: int, operation: str
) -> None:
    with restricted(directory, pattern, mode) as path:
        code, errors = run_unprivileged(directory, serve())
    assert code == 3, errors
    assert f"{operation} failed: Permission denied (file {path})" in errors
    assert f"chown -R {os.geteuid()}" in errors


@pytest.mark.parametrize(
    ("flags", "expected_code", "message"),
    [
        ("--wal-dir=other/wal", 3, "Permission denied (file other/wal)"),
        ("--listen-metrics-urls=unix://other/s", 1, "set a path in --listen-metrics-urls"),
        (
            "--listen-peer-urls=unix://other/s",
            1,
            '"cannot listen for peers on other/s: Permission denied; check --listen-peer-urls"',
        ),
        (
            (
                "--listen-peer-urls=unix://other/s --data-dir=new "
                "--initial-cluster=n1={peer},n2=unix://n2"
            ),
            1,
            '"cannot listen for peers on other/s: Permission denied; check --listen-peer-urls"',
        ),
    ],
    ids=["log", "metrics", "peers", "peers of a new member"],
)
def test_a_member_names_the_other_path_that_it_may_not_use(
    directory: Path, flags: str, expected_code: int, message: str
) -> None:
    with restricted(directory, "other", 0o000):
        code, errors = run_unprivileged(directory, serve(flags))
    assert (code, message in errors) == (expected_code, True), errors


@pytest.mark.parametrize(
    ("pattern", "line", "expected_code", "message"),
    [
        # Code 1 would mean that the data is corrupt.
        ("data/member/lock", "check --data-dir=data", 2, "cannot check data: opening the lock"),
        ("data/member/snap/*.kvs", "check --data-dir=data", 2, "cannot check data: reading the"),
        ("data/member/wal/witness*", "check --data-dir=data", 2, "cannot check data: reading the"),
        ("data/member/db/store.mdb", "snapshot salvage --data-dir=data a", 6, "reading the file"),
        ("other", "snapshot status other/backup.db", 6, "cannot read the backup"),
        ("backup.db", "snapshot restore backup.db", 6, "cannot read the backup"),
        ("other", "snapshot restore backup.db --data-dir=other/a", 6, "cannot restore to other/a"),
        ("other", "snapshot salvage --data-dir=data other/a/b", 6, "cannot salvage data to other"),
    ],
)
def test_a_command_names_the_operation_that_was_denied(
    directory: Path, pattern: str, line: str, expected_code: int, message: str
) -> None:
    with restricted(directory, pattern, 0o000):
        code, errors = run_unprivileged(directory, line)
    assert code == expected_code, errors
    assert errors.startswith(f"Error: {message}")
    assert "Permission denied" in errors
