"""Runs each `service` command against a real member."""

from __future__ import annotations

import fcntl
import json
import os
import pty
import select
import signal
import struct
import subprocess
import sys
import termios
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from kvstore.cli.main import cli
from kvstore.client import Client
from kvstore.client.registry import Health, Instance, Selection
from tests.support.builds import ROOT
from tests.support.servers import make_cluster
from tests.support.time_limits import until, within_s

pytestmark = [pytest.mark.integration, pytest.mark.process]

COMMAND = (sys.executable, "-m", "kvstore.cli.main")


@pytest.fixture(scope="module")
def where(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with make_cluster(tmp_path_factory.mktemp("server")) as cluster:
        yield f"--endpoints={cluster.endpoints}"


class Shell:
    def __init__(self, where: str) -> None:
        self._where = where
        self.endpoints = where.partition("=")[2]
        self.begun: list[subprocess.Popen[str]] = []

    def run(self, *argv: str, code: int = 0, given: str = "") -> Result:
        """Runs a command in this process."""
        words = [self._where, "service", *argv]
        done = CliRunner().invoke(cli, words, given, catch_exceptions=False, prog_name="kvstore")
        assert done.exit_code == code, done.output
        return done

    def run_process(self, *argv: str, code: int) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            [*COMMAND, self._where, "service", *argv],
            input="",
            capture_output=True,
            text=True,
            cwd=ROOT,
            timeout=within_s(30),
            check=False,
        )
        assert done.returncode == code, done
        return done

    def json(self, *argv: str) -> Any:
        return json.loads(self.run(*argv, "-w", "json").stdout)

    def begin(self, *argv: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [*COMMAND, self._where, "service", *argv],
            cwd=ROOT,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        self.begun.append(process)
        return process

    def end(self) -> None:
        """Kills the processes that a failed test left behind."""
        for process in self.begun:
            process.kill()
            process.communicate()


@pytest.fixture
def shell(where: str) -> Iterator[Shell]:
    shell = Shell(where)
    yield shell
    shell.end()


def stopped(process: subprocess.Popen[str]) -> tuple[str, str]:
    process.send_signal(signal.SIGINT)
    assert process.stdout is not None
    assert process.stderr is not None
    out, err = process.stdout.read(), process.stderr.read()
    process.wait(timeout=within_s(15))
    return out, err


def test_service_lifecycle_from_registration_to_history(shell: Shell) -> None:
    shell.run("register", "pay", "--id=p-1", "--port=http=8080", "--port=grpc=9090", "--ttl=1h")
    (found,) = shell.json("get", "pay")
    expected = {"id": "p-1", "address": "127.0.0.1", "port": 8080, "status": "UP", "routable": True}
    assert expected.items() <= found.items()
    assert found["ports"] == {"http": 8080, "grpc": 9090}
    output = json.dumps(found)
    again = shell.run("register", "pay", "--json=-", "-w", "json", given=output).stdout
    assert json.loads(again) == found  # registering again is a no-op

    shell.run("status", "pay", "p-1", "out_of_service", "--reason=bad disk")
    assert shell.json("get", "pay")[0]["reason"] == {"code": "overridden", "text": "bad disk"}
    assert shell.json("get", "pay", "--healthy") == []
    assert len(shell.json("get", "pay", "--prefer-healthy")) == 1
    why = shell.json("explain", "pay", "p-1")
    assert not why["routable"]
    assert any(each["rule"] == "override" and not each["passes"] for each in why["findings"])
    assert "✗ override" in shell.run("explain", "pay", "p-1").stdout
    shell.run("status", "pay", "p-1", "--release")

    assert shell.json("drain", "pay", "p-1")["instances"][0]["status"] == "DRAINING"
    shell.run("drain", "pay", "--all", "--undo")
    assert shell.json("list", "-n", "default")[0]["by_status"] == {"UP": 1}
    before = shell.json("get", "pay")[0]["revision"]
    assert shell.json("deregister", "pay", "p-1")["existed"]
    assert "instance p-1 of pay not found" in shell.run("deregister", "pay", "p-1", code=1).stderr

    events = [each["event"] for each in shell.json("history", "pay")]
    assert events[0] == "registered"
    assert events[-1] == "deregistered"
    then = shell.json("history", "pay", f"--revision={before}")
    assert [each["id"] for each in then["instances"]] == ["p-1"]


def test_watch_reports_missed_heartbeats_with_reasons(shell: Shell) -> None:
    shell.run("register", "quiet", "--id=steady", "--port=2", "--ttl=1h")
    watch = shell.begin("watch", "quiet", "-w", "json")
    assert watch.stdout is not None
    assert json.loads(watch.stdout.readline())["snapshot"]  # the watch is established
    shell.run("register", "quiet", "--id=q-1", "--port=1", "--ttl=1s", "--grace=2s")
    output = [json.loads(watch.stdout.readline()) for _ in range(3)]
    assert [each["event"] for each in output] == ["registered", "unhealthy", "expired"]
    assert [each["reason"]["code"] for each in output] == [
        "registered",
        "missed_heartbeat",
        "expired",
    ]
    revisions = [each["revision"] for each in output]
    assert revisions == sorted(set(revisions))
    assert output[1]["instance"]["status"] == "DOWN"
    assert stopped(watch) == ("", "")


def test_register_with_heartbeat_keeps_the_instance_until_interrupted(shell: Shell) -> None:
    running = shell.begin("register", "live", "--id=l-1", "--port=1", "--ttl=3s", "--heartbeat")
    assert running.stdout is not None
    assert "live/l-1" in running.stdout.readline()
    watch = shell.begin("watch", "live", "--subscriber=test", "-w", "json")
    assert watch.stdout is not None
    assert json.loads(watch.stdout.readline())["snapshot"]
    time.sleep(4.5)  # longer than its TTL
    assert shell.json("get", "live", "--healthy")[0]["id"] == "l-1"
    done = shell.run("deregister", "live", "l-1", "--wait=20s")
    assert "1 subscriber acknowledged" in done.stderr
    assert json.loads(watch.stdout.readline())["event"] == "deregistered"
    # The command is still running, so it registers again with its next heartbeat.
    assert json.loads(watch.stdout.readline())["event"] == "registered"
    _, err = stopped(running)
    assert "live/l-1 is deregistered" in err
    assert json.loads(watch.stdout.readline())["event"] == "deregistered"
    stopped(watch)


@pytest.mark.parametrize(
    ("argv", "given", "code", "said"),
    [
        (["bad", "--port=99999"], "", 1, "invalid port main=99999"),
        (["Bad_Name", "--port=1"], "", 1, "is not a DNS label"),
        (["bad", "--port=1", "-n", "nowhere"], "", 1, "kvstore service namespace create nowhere"),
        (["bad", "--port=1", "--id=a/b"], "", 1, "invalid instance ID"),
        (
            ["bad", "--json=-"],
            json.dumps({"port": 1, "metadata": {"a": "x" * 1_000_000}}),
            1,
            "request is too large: 1000",
        ),
        (
            ["bad", "--json=-"],
            json.dumps({"port": 1, "metadata": {"a": "x" * 100_000}}),
            1,
            "metadata is too large: 100001 bytes",
        ),
        (["bad"], "", 128, "no port specified"),
        (["bad", "--port=1", "--ttl=0s"], "", 128, "--ttl must be at least 1s"),
        (["bad", "--json=-"], "{", 128, "invalid instance JSON"),
    ],
)
def test_invalid_input_is_reported_and_nothing_is_stored(
    shell: Shell, argv: list[str], given: str, code: int, said: str
) -> None:
    assert said in shell.run("register", *argv, code=code, given=given).stderr
    with Client(shell.endpoints) as client:
        keys = [each.key for each in client.get_prefix("/kvstore/").kvs]
    assert not [key for key in keys if b"bad" in key.lower() or b"nowhere" in key]


def test_drain_and_undo_for_all_instances_of_a_host(shell: Shell) -> None:
    shell.run("namespace", "create", "rack")
    at = ("--address=127.0.0.1", "--port=80", "--ttl=1h", "-n", "rack")
    for service in ("red", "blue"):
        shell.run("register", service, "--id=1", *at)
    here = ("drain", "--host=localhost", "-n", "rack")
    assert "rack/red/1" in shell.run(*here, "--dry-run").stdout
    assert shell.json("get", "red", "-n", "rack")[0]["status"] == "UP"
    drained = shell.json(*here, "--wait=20s", "--reason=new disk")
    assert [each["service"] for each in drained["instances"]] == ["blue", "red"]
    assert drained["acknowledged"]["complete"]
    assert shell.json("get", "red", "-n", "rack")[0]["reason"]["text"] == "new disk"
    shell.run(*here, "--undo")
    assert shell.json("get", "blue", "-n", "rack")[0]["status"] == "UP"
    assert (
        "nothing is drained at localhost or 127.0.0.1" in shell.run(*here, "--undo", code=1).stderr
    )
    assert "cannot be combined" in shell.run(*here, "red", code=128).stderr
    assert "or --host" in shell.run("drain", code=128).stderr


def test_on_change_runs_a_command_that_gets_the_signals(shell: Shell, tmp_path: Path) -> None:
    output = tmp_path / "instances"
    script = f"""cat > {output}.new; trap 'echo stopped; exit 9' TERM; trap 'echo hello' USR1
        echo $KVSTORE_CHANGED: $FRONT_ADDRESSES; mv {output}.new {output}
        while test "$FRONT_ADDRESSES" = 127.0.0.1:90; do sleep 0.05; done"""
    shell.run("register", "front", "--id=f-1", "--port=80", "--ttl=1h")
    process = shell.begin("on-change", "front", "--debounce=10ms", "--", "sh", "-c", script)
    until(output.exists, "the command runs at startup")
    shell.run("register", "front", "--id=f-1", "--port=90", "--ttl=1h")
    until(
        lambda: json.loads(output.read_text())[0]["port"] == 90, "the command runs after a change"
    )
    process.send_signal(signal.SIGUSR1)
    process.send_signal(signal.SIGTERM)
    out, _ = process.communicate(timeout=within_s(30))
    lines = out.splitlines()
    assert lines[:2] == ["front: 127.0.0.1:80", "front: 127.0.0.1:90"]
    assert sorted(lines[2:]) == ["hello", "stopped"]
    assert process.returncode == 0

    once = ("on-change", "front", "--once", "--")
    assert "exit status 3" in shell.run_process(*once, "sh", "-c", "exit 3", code=3).stderr
    assert "no such file" in shell.run_process(*once, "./missing", code=127).stderr
    assert "no namespace" in shell.run_process(*once[:2], "-n", "nix", "--", "true", code=1).stderr
    assert "after --" in shell.run_process("on-change", "front", "./reload.sh", code=128).stderr


def test_namespaces_and_settings(shell: Shell) -> None:
    assert shell.json("namespace", "create", "shop")["created"]
    assert {"default", "shop"} <= set(shell.json("namespace", "list"))
    shell.run("register", "cart", "-n", "shop", "--port=1", "--id=c-1")
    assert "cart" in shell.run("namespace", "delete", "shop", code=1).stderr
    assert shell.json("get", "cart", "-n", "shop")[0]["namespace"] == "shop"
    shell.run("deregister", "cart", "c-1", "-n", "shop")
    shell.run("settings", "set", "cart", "-n", "shop", "--percent=50", "--hold=5m")
    assert shell.json("settings", "get", "cart", "-n", "shop")["guard_percent"] == 50


@pytest.mark.no_pauses("the instances must miss their heartbeats together")
def test_self_preservation_is_reported_and_can_be_released(shell: Shell) -> None:
    ports = {"main": 1}
    assert "only to instances registered through Eureka" in (
        shell.run("settings", "set", "many", "--hold", "5m").stderr
    )
    shell.run("settings", "set", "many", "--percent", "40")
    assert shell.json("settings", "get", "many")["guard_enabled"] is None
    shell.run("settings", "set", "many", "--self-preservation", "on")
    with Client(shell.endpoints) as client:
        for number in range(4):
            client.registry.register_instance(
                Instance(
                    service="many",
                    id=f"m-{number}",
                    address="127.0.0.1",
                    ports=ports,
                    ttl_s=2,
                    grace_s=3600,  # so that only the confirmation removes them
                )
            )
        # Three instances engage it, and the fourth can miss its heartbeat later.
        services = client.registry.list_services
        until(lambda: any(each.guard and each.guard.held == 4 for each in services()))
    assert shell.json("self-preservation", "show", "many")
    assert "self-preservation holds their status" in shell.run("get", "many").stderr
    assert any(each["stale"] and each["status"] == "UP" for each in shell.json("get", "many"))
    text = shell.run("top", "--count=1").stdout
    assert "many" in text
    assert shell.json("self-preservation", "confirm", "many")["held"] == 4
    with Client(shell.endpoints) as client:
        everything = Selection(Health.ALL)
        until(lambda: not client.registry.get_instances("many", selection=everything))
    assert shell.json("self-preservation", "show", "many") == []


def test_top_draws_handles_keys_and_restores_the_terminal(shell: Shell) -> None:
    shell.run("register", "drawn", "--id=d-1", "--port=1")
    ours, theirs = pty.openpty()
    fcntl.ioctl(ours, termios.TIOCSWINSZ, struct.pack("HHHH", 20, 90, 0, 0))
    before = termios.tcgetattr(theirs)
    running = subprocess.Popen(
        [*COMMAND, f"--endpoints={shell.endpoints}", "service", "top"],
        cwd=ROOT,
        stdin=theirs,
        stdout=theirs,
        stderr=subprocess.PIPE,
        env={**os.environ, "TERM": "xterm-256color"},
    )
    seen = b""

    def drawn(text: bytes) -> Callable[[], object]:
        def look() -> bool:
            nonlocal seen
            while select.select([ours], [], [], 0.05)[0]:
                seen += os.read(ours, 65_536)
            return text in seen.rpartition(b"\x1b[H")[2]

        return look

    try:
        until(drawn(b"drawn"))
        os.write(ours, b"/draw\r\r")
        until(drawn(b"drawn: 1 instances"))
        shell.run("deregister", "drawn", "d-1")
        until(drawn(b"drawn has no instances left"))
        os.write(ours, b"q")
        assert running.wait(timeout=within_s(15)) == 0, running.stderr
        drawn(b"")()
        assert seen.endswith(b"\x1b[?25h\x1b[?1049l")
        assert termios.tcgetattr(theirs) == before
    finally:
        running.kill()
        running.communicate()
        os.close(ours)
        os.close(theirs)


def test_top_counts_instances(shell: Shell) -> None:
    shell.run("register", "seen", "--id=s-1", "--port=1")
    rows = {each["service"]: each for each in shell.json("top", "--count=1")}
    assert rows["seen"]["by_status"] == {"UP": 1}
