"""Tests for cleaning up the runtime directories of killed agents."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.extensions.mesh.agent.envoy.runtime_directory import RuntimeDirectory
from tests.support.time_limits import until

_KILLED = """
import os, signal
from kvstore.extensions.mesh.agent.envoy.runtime_directory import RuntimeDirectory
folder = RuntimeDirectory("order", stop_with_agent={stop_with_agent})
(folder.path / "key.pem").write_text("a key")
print(folder.path, flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""
_WITH_ENVOY = """
import signal, subprocess
from kvstore.extensions.mesh.agent.envoy.runtime_directory import RuntimeDirectory
folder = RuntimeDirectory("order", stop_with_agent=False)
(folder.path / "key.pem").write_text("a key")
subprocess.Popen(["cat"], pass_fds=folder.remove_after_exit(), process_group=0)
print(folder.path, flush=True)
signal.pause()
"""
"""`cat` simulates an Envoy that outlives its agent. It exits when its input is closed."""


def _left(*, stop_with_agent: bool) -> Path:
    """Returns a directory abandoned by a killed agent."""
    program = _KILLED.format(stop_with_agent=stop_with_agent)
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert ended.returncode == -9, ended.stderr
    return Path(ended.stdout.strip())


def test_next_sidecar_removes_an_abandoned_directory(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("RUNTIME_DIRECTORY", str(tmp_path))
    (tmp_path / "kvstore-backup").mkdir()  # unrelated directory
    running = RuntimeDirectory("cart", stop_with_agent=True)
    outlived = _left(stop_with_agent=False)
    left = _left(stop_with_agent=True)
    assert (left / "key.pem").exists()

    own = RuntimeDirectory("order", stop_with_agent=True)

    staying = {tmp_path / "kvstore-backup", running.path, outlived, own.path}
    assert set(tmp_path.iterdir()) == staying
    running.close()
    own.close()
    assert set(tmp_path.iterdir()) == {tmp_path / "kvstore-backup", outlived}


def test_directory_is_removed_once_agent_and_envoy_have_exited(
    monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> None:
    runtime = tmp_path_factory.mktemp("run") / "$a; b"
    runtime.mkdir()
    monkeypatch.setenv("RUNTIME_DIRECTORY", str(runtime))
    pipe = subprocess.PIPE
    command = [sys.executable, "-c", _WITH_ENVOY]
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, process_group=0) as agent:
        assert agent.stdin and agent.stdout
        key = Path(agent.stdout.readline().strip()) / "key.pem"
        os.killpg(agent.pid, signal.SIGKILL)
        agent.wait()
        assert key.exists(), "Envoy still needs it"
        agent.stdin.close()
        until(lambda: not any(runtime.iterdir()), "the directory is removed")
