"""Tests that a preloaded command behaves like a new process, and that `fresh` disables
preloading."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.event_loops import in_real_time
from tests.support.preloading import preloaded
from tests.support.time_limits import until

COMMAND = [sys.executable, "-m", "kvstore.cli.main"]


@pytest.fixture(scope="module")
def running() -> Iterator[subprocess.Popen[bytes]]:
    """Yields a process that runs until it is killed, because nothing listens on port 1."""
    process = subprocess.Popen([*COMMAND, "--endpoints=127.0.0.1:1", "watch", "key"])
    yield process
    process.kill()
    process.wait()


def command_line(process: subprocess.Popen[bytes]) -> bytes:
    words = Path(f"/proc/{process.pid}/cmdline")
    until(words.read_bytes, "the command line of the new process")
    return words.read_bytes()


@pytest.mark.fresh
def test_fresh_marker_applies_to_fixtures(
    running: subprocess.Popen[bytes],
) -> None:
    assert b"kvstore.cli.main" in command_line(running)


def test_preloader_survives_an_incomplete_request() -> None:
    subprocess.run([*COMMAND, "version"], check=True, capture_output=True)
    assert preloaded._preloader is not None
    for run_cli in (b"", b"{"):
        with socket.socket(socket.AF_UNIX) as one:
            one.connect(preloaded._preloader.path)
            if run_cli:
                one.send(run_cli)
    subprocess.run([*COMMAND, "version"], check=True, capture_output=True)


def test_preloaded_child_is_terminated_by_signals() -> None:
    process = subprocess.Popen([*COMMAND, "--endpoints=127.0.0.1:1", "watch", "key"])
    assert b"tests.support.preloading.preloader" in command_line(process)
    process.terminate()
    assert process.wait(20) == -signal.SIGTERM


@in_real_time("starts a process")
async def test_asyncio_receives_the_exit_code_and_cpu_time_is_counted() -> None:
    before_s = preloaded.children_cpu_s()
    process = await asyncio.create_subprocess_exec(*COMMAND, "snapshot", "status", "gone")
    assert await process.wait() == 6
    assert preloaded.children_cpu_s() > before_s


def run_cli(*words: str, directory: Path, **variables: str) -> tuple[int, str]:
    done = subprocess.run(
        [*COMMAND, *words],
        cwd=directory,
        env={**os.environ, **variables},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert not done.stdout
    return done.returncode, done.stderr


def test_preloaded_command_uses_the_callers_directory_environment_and_streams(
    tmp_path: Path,
) -> None:
    (tmp_path / "here").write_bytes(b"no backup")
    _, about_here = run_cli("snapshot", "status", "here", directory=tmp_path)
    assert "file not found" not in about_here
    assert run_cli("snapshot", "status", "gone", directory=tmp_path) == (
        6,
        "Error: file not found: gone\n",
    )
    unreachable = {"KVSTORE_ENDPOINTS": "127.0.0.1:2", "KVSTORE_COMMAND_TIMEOUT": "1s"}
    code, why = run_cli("get", "key", directory=tmp_path, **unreachable)
    assert code == 2
    assert "cannot connect to 127.0.0.1:2" in why
