"""The processes of `lock`, `agent run` and `service on-change` do not outlive their turn."""

from __future__ import annotations

import fcntl
import json
import os
import pty
import shutil
import signal
import subprocess
import sys
import termios
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from kvstore.cli.commands import lock_elect
from kvstore.cli.commands.service import on_change
from kvstore.cli.exits import INTERRUPTED
from kvstore.cli.main import cli
from kvstore.client import Client
from tests.support.agents import is_alive
from tests.support.builds import ROOT
from tests.support.servers import Cluster, make_cluster
from tests.support.time_limits import until, within_s

pytestmark = [
    pytest.mark.integration,
    pytest.mark.process,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has subreapers"),
]

COMMAND = (sys.executable, "-m", "kvstore.cli.main")
TREE = """
stubborn='trap "" TERM INT HUP; echo $$ >> "$0"; exec sleep 300'
sh -c "$stubborn" "$0" &
(setsid sh -c "$stubborn" "$0" &)
echo $$ >> "$0"
wait
"""
"""Records three process IDs in the file $0. Two ignore signals, and one of those is a daemon."""
SHORT_LEASE = pytest.mark.no_pauses("the job is stopped if its short lease is not renewed")


class Jobs:
    """Starts `kvstore` commands, and kills whatever they have left behind."""

    def __init__(self, endpoints: str, directory: Path) -> None:
        self.endpoints = endpoints
        self.pid_file = directory / "pids"
        self.pid_file.touch()
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, *argv: str, script: str = TREE, **options: Any) -> subprocess.Popen[bytes]:
        command = [*COMMAND, f"--endpoints={self.endpoints}", *argv]
        command += ["--", "sh", "-c", script, str(self.pid_file)]
        process = subprocess.Popen(command, cwd=ROOT, start_new_session=True, **options)
        self.processes.append(process)
        return process

    def start_tree(self, *argv: str) -> subprocess.Popen[bytes]:
        process = self.start(*argv)
        until(lambda: len(self.pids()) >= 3, "the job is running")
        return process

    def pids(self) -> list[int]:
        return [int(each) for each in self.pid_file.read_text().split()]

    def alive(self) -> list[int]:
        return [each for each in self.pids() if is_alive(each)]

    def close(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()
        for pid in self.alive():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with make_cluster(tmp_path_factory.mktemp("server")) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.endpoints) as client:
        yield client


@pytest.fixture
def jobs(cluster: Cluster, tmp_path: Path) -> Iterator[Jobs]:
    jobs = Jobs(cluster.endpoints, tmp_path)
    yield jobs
    jobs.close()


def parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def guardian_of(process: subprocess.Popen[bytes], jobs: Jobs) -> int:
    return next(each for each in map(parent_of, jobs.pids()) if parent_of(each) == process.pid)


# ---- lock ---------------------------------------------------------------------------------------


@SHORT_LEASE
@pytest.mark.parametrize(
    ("number", "whole_group"),
    [
        (signal.SIGTERM, False),
        (signal.SIGKILL, False),
        (signal.SIGKILL, True),
        (signal.SIGSTOP, True),
        pytest.param(signal.SIGTERM, True, marks=pytest.mark.nightly),
        pytest.param(signal.SIGINT, True, marks=pytest.mark.nightly),
        pytest.param(signal.SIGHUP, False, marks=pytest.mark.nightly),
        pytest.param(signal.SIGSTOP, False, marks=pytest.mark.nightly),
    ],
)
def test_job_is_gone_before_the_lock_passes_on(
    jobs: Jobs, client: Client, number: int, whole_group: bool
) -> None:
    process = jobs.start_tree("lock", "--ttl=4", "job")
    os.kill(-process.pid if whole_group else process.pid, number)
    with client.lock("job"):
        assert jobs.alive() == []
    process.send_signal(signal.SIGCONT)
    expected = {signal.SIGKILL: -signal.SIGKILL, signal.SIGSTOP: 1}.get(number, 128 + number)
    assert process.wait(within_s(15)) == expected


@SHORT_LEASE
def test_job_is_gone_before_an_unrenewed_lease_expires(
    jobs: Jobs, client: Client, cluster: Cluster
) -> None:
    process = jobs.start_tree("lock", "--ttl=4", "cut-off")
    server = cluster.servers[0]
    server.signal(signal.SIGSTOP)
    try:
        until(lambda: not jobs.alive(), "the job is stopped", timeout_s=4.0)
    finally:
        server.signal(signal.SIGCONT)
    assert process.wait(within_s(15)) == 1


@pytest.mark.parametrize("loss", ["revoked", "deleted"])
def test_job_is_killed_without_waiting_for_a_renewal(jobs: Jobs, client: Client, loss: str) -> None:
    process = jobs.start_tree("lock", "--ttl=3600", loss)
    (holder,) = client.get_prefix(f"{loss}/").kvs
    if loss == "revoked":
        client.lease_revoke(holder.lease)
    else:
        client.delete(holder.key)
    assert process.wait(within_s(15)) == 1
    assert jobs.alive() == []


def test_job_is_gone_before_the_lock_passes_on_if_the_guardian_is_killed(
    jobs: Jobs, client: Client
) -> None:
    process = jobs.start_tree("lock", "unguarded")
    os.kill(guardian_of(process, jobs), signal.SIGKILL)
    with client.lock("unguarded"):
        assert jobs.alive() == []
    assert process.wait(within_s(15)) == 128 + signal.SIGKILL


def test_children_of_a_killed_command_are_stopped(jobs: Jobs) -> None:
    process = jobs.start("lock", "crash", script='sleep 300 & echo $! > "$0"; kill -KILL $$')
    assert process.wait(within_s(15)) == 128 + signal.SIGKILL
    assert (len(jobs.pids()), jobs.alive()) == (1, [])


def test_interactive_command_keeps_its_terminal(jobs: Jobs) -> None:
    terminal, device = pty.openpty()
    script = 'trap "exit 9" INT; read word < /dev/tty; echo $$ > "$0.$word"; read word'
    try:
        process = jobs.start(
            "lock",
            "terminal",
            script=script,
            stdin=device,
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
        )
        os.write(terminal, b"typed\n")
        until(jobs.pid_file.with_suffix(".typed").exists, "the command has read the terminal")
        os.write(terminal, b"\x03")
        assert process.wait(within_s(15)) == 9
    finally:
        os.close(terminal)
        os.close(device)


@pytest.mark.parametrize(("program", "code"), [("/nonexistent", 127), ("/dev/null", 126)])
def test_command_that_cannot_run_releases_the_lock(
    cluster: Cluster, client: Client, program: str, code: int
) -> None:
    command = [*COMMAND, f"--endpoints={cluster.endpoints}", "lock", "bad", "--", program]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=within_s(30))
    assert done.returncode == code
    assert done.stderr.startswith(f"Error: cannot run {program}: ")
    assert not client.get_prefix("bad/").kvs


def test_interruption_before_the_command_starts_is_no_success(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(lock_elect, "_own_key", interrupt)
    argv = [f"--endpoints={cluster.endpoints}", "lock", "early", "--", "true"]
    assert CliRunner().invoke(cli, argv).exit_code == INTERRUPTED
    assert not client.get_prefix("early/").kvs


# ---- agent --------------------------------------------------------------------------------------

AGENT = ("agent", "run", "--service=tree", "--port=9000", "--drain=0s", "--stop-timeout=1s")


def test_agent_exits_after_the_descendants_of_its_application(jobs: Jobs) -> None:
    process = jobs.start_tree(*AGENT)
    process.terminate()
    assert process.wait(within_s(15)) == 128 + signal.SIGTERM
    assert jobs.alive() == []


def test_descendants_stop_with_a_killed_agent(jobs: Jobs) -> None:
    jobs.start_tree(*AGENT).kill()
    until(lambda: not jobs.alive(), "the application and its descendants exit")


def test_descendants_stop_when_the_application_exits(jobs: Jobs) -> None:
    process = jobs.start(*AGENT, script='setsid sleep 300 & echo $! > "$0"; exit 7')
    assert process.wait(within_s(15)) == 7
    assert (len(jobs.pids()), jobs.alive()) == (1, [])


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("setpriv"), reason="needs root, setpriv")
def test_descendant_that_cannot_be_killed_does_not_prevent_a_restart(jobs: Jobs) -> None:
    script = """
    [ -s "$0" ] && touch "$0.restarted" && exec sleep 300
    setpriv --reuid=65534 sleep 300 &
    echo $! > "$0"
    until [ "$(stat -c %u /proc/$!)" = 65534 ]; do sleep 0.05; done
    """
    service = {
        "service": "unkillable",
        "port": 9000,
        "command": ["sh", "-c", script, str(jobs.pid_file)],
    }
    config = jobs.pid_file.with_name("agent.yaml")
    config.write_text(json.dumps({"restart": True, "stop_timeout": "1s", "services": [service]}))
    command = [*COMMAND, f"--endpoints={jobs.endpoints}", "agent", "run", f"--config={config}"]
    jobs.processes.append(subprocess.Popen(["setpriv", "--bounding-set=-kill", *command], cwd=ROOT))
    until(jobs.pid_file.with_suffix(".restarted").exists, "the restart", timeout_s=40.0)
    assert len(jobs.alive()) == 1


# ---- on-change ----------------------------------------------------------------------------------


@pytest.mark.no_pauses("the command must start its children within its timeout")
def test_hanging_command_is_stopped_and_later_changes_arrive(jobs: Jobs, client: Client) -> None:
    script = f'[ -s "$0" ] && exec echo "$HANG_ADDRESSES" > "$0.seen"\n{TREE}'
    jobs.start("service", "on-change", "hang", "--exec-timeout=2s", "--debounce=0s", script=script)
    until(lambda: len(jobs.pids()) == 3, "the command hangs")
    with client.registry.register("hang", address="10.0.0.1", port=80):
        seen = jobs.pid_file.with_suffix(".seen")
        until(lambda: seen.exists() and "10.0.0.1:80" in seen.read_text(), timeout_s=30.0)
        assert jobs.alive() == []


def test_timeout_is_a_failure_even_if_the_command_then_exits_with_zero(jobs: Jobs) -> None:
    argv = ("service", "on-change", "slow", "--once", "--exec-timeout=500ms")
    process = jobs.start(*argv, script='trap "exit 0" TERM; sleep 300 & wait')
    assert process.wait(within_s(15)) == 124


@pytest.mark.parametrize(
    ("flags", "timeout_s"), [([], 30), (["--once"], 0), (["--once", "--exec-timeout=2s"], 2)]
)
def test_default_timeout_applies_only_if_later_changes_wait(
    flags: list[str], timeout_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    timeouts = []
    monkeypatch.setattr(
        on_change, "_run", lambda _, settings, __: timeouts.append(settings.exec_timeout_s)
    )
    CliRunner().invoke(cli, ["service", "on-change", "web", *flags, "--", "true"])
    assert timeouts == [timeout_s]


def test_on_change_stops_the_children_of_a_killed_command(jobs: Jobs) -> None:
    argv = ("service", "on-change", "crash", "--once")
    process = jobs.start(*argv, script='sleep 300 & echo $! > "$0"; kill -KILL $$')
    assert process.wait(within_s(15)) == 128 + signal.SIGKILL
    assert (len(jobs.pids()), jobs.alive()) == (1, [])


def test_on_change_leaves_the_daemon_that_its_command_has_started(jobs: Jobs) -> None:
    argv = ("service", "on-change", "daemon", "--once")
    process = jobs.start(*argv, script='sleep 300 & echo $! > "$0"')
    assert process.wait(within_s(15)) == 0
    assert len(jobs.alive()) == 1
