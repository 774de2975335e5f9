"""`kvstore local`: its output, Ctrl-C, restarts and port conflicts."""

from __future__ import annotations

import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.ports import free_range
from tests.support.rpc import Rpc
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(120)]

ROOT = Path(__file__).resolve().parents[2]


def start(data: Path, *flags: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "kvstore.cli.main", "local", f"--data={data}", *flags],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        stdin=subprocess.DEVNULL,
        text=True,
        cwd=ROOT,
        start_new_session=True,
    )


def children(pid: int) -> list[int]:
    text = Path(f"/proc/{pid}/task/{pid}/children").read_text()
    return [int(child) for child in text.split()]


class Running:
    """A local cluster that has reported ready."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self.lines: list[str] = []
        assert process.stdout is not None
        for line in process.stdout:
            self.lines.append(line.rstrip())
            if "Ctrl-C" in line:
                break
        text = "\n".join(self.lines)
        found = re.search(r"endpoints\s+(\S+)", text)
        assert found, text
        self.endpoints = found.group(1).split(",")

    def members(self) -> list[int]:
        """Returns the PIDs of the members."""
        return children(self.process.pid)

    def stop(self, number: int = signal.SIGINT) -> str:
        self.process.send_signal(number)
        output, _ = self.process.communicate(timeout=40)
        return output


@contextmanager
def local(data: Path, *flags: str) -> Iterator[Running]:
    process = start(data, *flags)
    try:
        yield Running(process)
    finally:
        if process.poll() is None:
            process.kill()
        process.communicate()


def alive(pid: int) -> bool:
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return False
    return state != "Z"


def test_three_nodes_stop_on_ctrl_c_and_restart(tmp_path: Path) -> None:
    with local(tmp_path, f"--base-port={free_range(24)}") as running:
        assert len(running.endpoints) == 3
        assert any("3 members are ready" in line for line in running.lines)
        pids = running.members()
        assert len(pids) == 3
        for number, endpoint in enumerate(running.endpoints):
            with Rpc(endpoint) as rpc:
                rpc.put(f"kept/{number}", str(number))
        output = running.stop()
        assert running.process.returncode == 0
        assert "all stopped" in output
        assert "Traceback" not in output
        assert not any(map(alive, pids))
        first = running.endpoints
    with local(tmp_path) as running:
        assert running.endpoints == first
        pids = running.members()
        for endpoint in running.endpoints:
            with Rpc(endpoint) as rpc:
                assert rpc.range("kept/", "kept0", count_only=True).count == 3
        # A member's exit is reported, and the others continue.
        os.kill(pids[0], signal.SIGKILL)
        assert running.process.stdout is not None
        exit_line = next(line for line in running.process.stdout if "has exited" in line)
        assert "SIGKILL" in exit_line
        assert "2 of 3 members are running" in exit_line
        # Killing the supervisor terminates all members.
        running.process.kill()
        until(lambda: not any(map(alive, pids)), "the members exit with their supervisor")


def test_port_conflicts_are_reported(tmp_path: Path) -> None:
    base = free_range(24)
    with socket.create_server(("127.0.0.1", base + 1)):
        process = start(tmp_path / "a", f"--base-port={base}")
        output, _ = process.communicate(timeout=20)
    assert process.returncode not in (0, None)
    assert f"port {base + 1} is in use" in output
    assert "Traceback" not in output
    with local(tmp_path / "b", f"--base-port={base}", "--nodes=1") as running:
        for directory, flags, pattern in (
            ("b", [], r"the cluster in .* has 1 members, not 3"),
            ("b", ["--nodes=1"], r"port \d+ is in use, but the cluster in .* needs it"),
            ("c", [f"--base-port={base}", "--nodes=1"], r"port \d+ is in use; stop"),
            ("d", ["--nodes=0"], r"--nodes is 0"),
            ("d", ["--base-port=70000"], r"base-port"),
        ):
            process = start(tmp_path / directory, *flags)
            output, _ = process.communicate(timeout=20)
            assert process.returncode not in (0, None), (directory, flags)
            assert re.search(pattern, output), output
            assert "Traceback" not in output
        with Rpc(running.endpoints[0]) as rpc:
            rpc.put("still", "alive")
        running.stop(signal.SIGTERM)
        assert running.process.returncode == 0


@pytest.mark.slow
def test_ctrl_c_before_it_is_ready(tmp_path: Path) -> None:
    base = free_range(24)
    for wait_s in (0.0, 0.3, 0.6):
        process = start(tmp_path, f"--base-port={base}")
        until(lambda it=process: it.poll() is not None or children(it.pid), "a member starts")
        time.sleep(wait_s)
        process.send_signal(signal.SIGINT)
        output, _ = process.communicate(timeout=40)
        assert "Traceback" not in output, (wait_s, output[-2000:])
    with local(tmp_path, "--nodes=3") as running:
        running.stop()
        assert running.process.returncode == 0


@pytest.mark.fresh  # as a user would start it
def test_with_tls_the_printed_commands_work(tmp_path: Path) -> None:
    with local(tmp_path, "--tls", "--nodes=1", f"--base-port={free_range(24)}") as running:
        (put,) = (line for line in running.lines if line.endswith(" put greeting hello"))
        (curl,) = (line for line in running.lines if line.startswith("  curl "))
        words = shlex.split(put)
        ours = [sys.executable, "-m", "kvstore.cli.main", *words[1:]]
        assert subprocess.run(ours, cwd=ROOT, check=True, capture_output=True).stdout == b"OK\n"
        result = subprocess.run([require("curl"), *shlex.split(curl)[1:]], capture_output=True)
        assert b'"health":"true"' in result.stdout


def test_services_get_identities(tmp_path: Path) -> None:
    with local(tmp_path / "data", "--nodes=1", f"--base-port={free_range(24)}") as running:
        command = [sys.executable, "-m", "kvstore.cli.main", "mesh", "identity", "order", "--once"]
        where = [str(tmp_path / "identity"), f"--endpoints={running.endpoints[0]}"]
        done = subprocess.run([*command, *where], cwd=ROOT, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        assert (tmp_path / "identity" / "cert.pem").exists()
