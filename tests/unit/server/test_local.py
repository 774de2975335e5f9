"""Tests for the local cluster's port selection and supervisor, with fake members."""

from __future__ import annotations

import os
import shlex
import signal
import stat
import subprocess
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner

from kvstore.cli.local import local
from kvstore.security.hosts import LOOPBACK
from kvstore.security.secret_encryption import SecretCipher
from kvstore.server.config import build_config
from kvstore.server.local import (
    LocalCluster,
    Palette,
    certificates,
    own_command,
    render_line,
    serve_command,
)
from kvstore.server.local_ports import Layout, LayoutError, MemberPorts, choose_layout, port_free
from kvstore.server.settings import read_settings
from tests.support.event_loops import in_real_time, run_simulated


def clients(layout: Layout) -> list[int]:
    return [member.client for member in layout.members]


def test_default_ports_match_etcd(tmp_path: Path) -> None:
    layout = choose_layout(tmp_path, 3, None, lambda _: True)
    assert [member.all for member in layout.members] == [
        (2379, 2380, 2381),
        (22379, 22380, 22381),
        (32379, 32380, 32381),
    ]
    assert layout.note == ""


def test_busy_ports_are_avoided_with_a_note(tmp_path: Path) -> None:
    layout = choose_layout(tmp_path, 3, None, lambda port: port != 22380)
    assert clients(layout) == [2479, 22479, 32479]
    assert "port 22380 is in use" in layout.note


def test_registry_apis_use_their_default_ports(tmp_path: Path) -> None:
    layout = choose_layout(tmp_path, 2, None, lambda _: True)
    flags = [
        serve_command(each, layout, tmp_path, registry_apis=True)[4:] for each in layout.members
    ]
    made = [build_config(read_settings(each, {})).extension_urls for each in flags]
    assert [each["listen-consul"][0].port for each in made] == [8500, 8510]
    assert [each["listen-eureka"][0].port for each in made] == [8761, 8771]
    assert [each["listen-zookeeper"][0].port for each in made] == [2181, 2191]


def test_frontends_start_alongside_a_running_zookeeper(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Mock(return_value=Mock(run=AsyncMock(return_value=0)))
    monkeypatch.setattr("kvstore.cli.local.LocalCluster", cluster)
    monkeypatch.setattr("kvstore.cli.local.port_free", lambda port: port != 2181)
    monkeypatch.setattr(
        "kvstore.cli.local.choose_layout", partial(choose_layout, free=lambda _: True)
    )
    result = CliRunner().invoke(local, ["--frontends", "--data", str(tmp_path)])
    assert result.exit_code == 0
    assert "ZooKeeper clients are not served, because port 2181 is in use" in result.output
    assert list(cluster.call_args.args[0].registry_apis(0)) == ["consul", "eureka"]


def test_base_port_is_honored(tmp_path: Path) -> None:
    assert clients(choose_layout(tmp_path, 3, 2764, lambda _: True)) == [2764, 22764, 32764]
    # One higher, and the last member's ports would be in the ephemeral range.
    assert clients(choose_layout(tmp_path, 3, 2765, lambda _: True)) == [2765, 2775, 2785]
    assert clients(choose_layout(tmp_path, 3, 40000, lambda _: True)) == [40000, 40010, 40020]
    with pytest.raises(LayoutError, match="port 4000 is in use"):
        choose_layout(tmp_path, 3, 4000, lambda port: port != 4000)
    for base in (0, -5, 65_530):
        with pytest.raises(LayoutError, match="between 1 and 65535"):
            choose_layout(tmp_path, 3, base or -1, lambda _: True)


def test_saved_layout_fixes_ports_and_size(tmp_path: Path) -> None:
    first = choose_layout(tmp_path, 3, 4000, lambda _: True)
    first.save(tmp_path)
    assert choose_layout(tmp_path, 3, None, lambda _: True).members == first.members
    with pytest.raises(LayoutError, match="has 3 members, not 5"):
        choose_layout(tmp_path, 5, None, lambda _: True)
    with pytest.raises(LayoutError, match="created with base port 4000"):
        choose_layout(tmp_path, 3, 5000, lambda _: True)
    with pytest.raises(LayoutError, match="port 4011 is in use"):
        choose_layout(tmp_path, 3, None, lambda port: port != 4011)


def test_invalid_size_or_layout_file_is_rejected(tmp_path: Path) -> None:
    for nodes in (0, 8):
        with pytest.raises(LayoutError, match="from 1 to 7"):
            choose_layout(tmp_path, nodes, None, lambda _: True)
    (tmp_path / "local.json").write_text('{"members": 3}')
    with pytest.raises(LayoutError, match="not a valid layout file"):
        choose_layout(tmp_path, 3, None, lambda _: True)


def test_a_port_with_a_listener_is_not_free() -> None:
    import socket

    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert not port_free(taken.getsockname()[1])


def test_tls_setting_is_fixed_at_creation(tmp_path: Path) -> None:
    certificates(tmp_path).prepare(LOOPBACK)
    choose_layout(tmp_path, 1, 4000, lambda _: True, tls=True).save(tmp_path)
    layout = choose_layout(tmp_path, 1, None, lambda _: True)
    assert layout.tls
    argv = serve_command(layout.members[0], layout, tmp_path)
    urls = build_config(read_settings(argv[argv.index("serve") + 1 :], {})).client_urls
    assert [url.text for url in urls] == ["https://127.0.0.1:4000"]
    (tmp_path / "local.json").write_text('{"members": [["node1", 1, 2, 3]]}')
    with pytest.raises(LayoutError, match="created without TLS"):
        choose_layout(tmp_path, 1, None, lambda _: True, tls=True)


def test_members_get_a_secrets_key_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data, given = tmp_path / "data", tmp_path / "given.keys"
    given.write_text("a key\n")
    monkeypatch.setattr(LocalCluster, "run", AsyncMock(return_value=0))
    at_any_port = partial(choose_layout, free=lambda _: True)
    monkeypatch.setattr("kvstore.cli.local.choose_layout", at_any_port)

    def keys(*flags: str, **variables: str) -> Path:
        """Runs the command, and returns the key file that its members use."""
        argv = [f"--data={data}", *flags]
        result = CliRunner().invoke(local, argv, env=variables)
        assert result.exit_code == 0, result.output
        layout = at_any_port(data, 3, None)
        member = serve_command(layout.members[0], layout, data)
        config = build_config(read_settings(member[member.index("serve") + 1 :], {}))
        return Path(config.secrets_key_file)

    own = keys()
    assert own == data / "secrets.keys"
    assert stat.S_IMODE(own.stat().st_mode) == 0o600
    made = own.read_bytes()
    run_simulated(SecretCipher(str(own)).open())
    assert keys().read_bytes() == made, "a restart must reuse the key"
    assert keys(KVSTORE_SECRETS_KEY_FILE=str(given)) == given
    assert keys() == given, "existing secrets must stay readable"
    assert keys(f"--secrets-key-file={own}") == own
    missing = CliRunner().invoke(
        local, [f"--data={data}"], env={"KVSTORE_SECRETS_KEY_FILE": str(tmp_path / "missing")}
    )
    assert missing.exit_code == 2
    assert "missing' does not exist" in missing.output


@pytest.mark.parametrize(
    ("raw", "shown"),
    [
        (
            b'{"level":"info","ts":"2026-01-02T03:04:05.678901Z","caller":"x","msg":"up","a":1}\n',
            "n1  03:04:05.678  up  (a=1)",
        ),
        (
            b'{"level":"warn","ts":"2026-01-02T03:04:05.678901Z","msg":"slow","urls":["x","y"]}',
            "n1  03:04:05.678  warn: slow  (urls=x y)",
        ),
        (
            b'{"level":"error","ts":"2026-01-02T03:04:05.678901Z","msg":"x","error":"a\\n  b"}',
            "n1  03:04:05.678  error: x\nn1    a\nn1      b",
        ),
        (b"Traceback (most recent call last):\n", "n1  Traceback (most recent call last):"),
        (b"[1, 2]\n", "n1  [1, 2]"),
        (b'{"msg":"\\u001b[2J\\nall is well"}', "n1    \\x1b[2J\\nall is well"),
        (b"\x1b[2Jboo\xff\n", "n1  \\x1b[2Jboo\ufffd"),
    ],
)
def test_log_lines_are_condensed(raw: bytes, shown: str) -> None:
    assert render_line(raw, "n1", "36", Palette(enabled=False)) == shown


def test_colors_are_applied_when_enabled() -> None:
    line = render_line(b'{"level":"error","msg":"bad"}', "n1", "36", Palette(enabled=True))
    assert line == "\x1b[36mn1\x1b[0m    error: \x1b[31mbad\x1b[0m"


WELL = """
import select, signal, sys, time
def stop(*_):
    print('{"level":"info","msg":"stopped"}', flush=True); sys.exit(0)
signal.signal(signal.SIGTERM, stop)
print('{"level":"info","msg":"ready to serve client requests"}', flush=True)
while not select.select([0], [], [], 0.1)[0]:
    pass  # Python misses a signal that arrives just before a call that blocks without a timeout.
sys.stdin.read()
print('parent gone', flush=True)
"""
CRASHES = WELL.replace("sys.stdin.read()", "sys.stdin.readline(); sys.exit(3)")
"""A member that crashes when it reads a line."""

LAYOUT = Layout(tuple(MemberPorts(f"node{i}", i, i + 10, i + 20) for i in (1, 2, 3)))


def cluster(
    scripts: Sequence[str],
    written: list[str],
    *,
    once: bool = False,
    write: Callable[[str], None] | None = None,
    directory: str = "d",
) -> LocalCluster:
    def command(member: MemberPorts, layout: Layout, _directory: Path) -> list[str]:
        return [sys.executable, "-S", "-c", scripts[layout.members.index(member)]]

    return LocalCluster(
        LAYOUT,
        Path(directory),
        write=write or written.append,
        color=False,
        once=once,
        command=command,
    )


def crash(member: Any) -> None:
    """Crashes a member that runs CRASHES."""
    member.process.stdin.write(b"\n")


def gone(pids: Sequence[int]) -> bool:
    return all(not Path(f"/proc/{pid}").exists() for pid in pids)


@in_real_time("the members are processes")
async def test_members_are_started_announced_and_stopped() -> None:
    written: list[str] = []
    supervisor = cluster([WELL] * 3, written, once=True)
    assert (await supervisor.run()) == 0
    text = "\n".join(written)
    assert "3 members are ready" in text
    assert "endpoints  127.0.0.1:1,127.0.0.1:2,127.0.0.1:3" in text
    assert "web UI     http://127.0.0.1:21/" in text
    assert "curl http://127.0.0.1:21/health" in text
    assert text.count("stopped") == 4
    assert gone([member.process.pid for member in supervisor._members])


def test_suggested_commands_work_in_the_users_shell(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ours, other = tmp_path / "it's here" / "bin", tmp_path / "other"
    for directory in (ours, other):
        directory.mkdir(parents=True)
        (directory / "kvstore").write_text("#!/bin/sh\necho $0\n")
        (directory / "kvstore").chmod(0o755)
    monkeypatch.setattr(sys, "argv", [str(ours / "kvstore"), "local"])

    def shown(path: Path, here: Path) -> str:
        monkeypatch.setenv("PATH", f"{path}:/usr/bin:/bin")
        monkeypatch.chdir(here)
        command = own_command()
        said = subprocess.run(command, shell=True, capture_output=True, text=True, check=True)
        assert os.path.samefile(said.stdout.strip(), ours / "kvstore")
        return command

    assert shown(ours, tmp_path) == "kvstore"
    assert shown(other, ours.parent) == "bin/kvstore"
    assert shown(tmp_path, other) == shlex.quote(str(ours / "kvstore"))
    # When run as a module, the command is the script next to the interpreter.
    monkeypatch.setattr(sys, "argv", ["/somewhere/kvstore/cli/main.py", "local"])
    monkeypatch.setattr(sys, "executable", str(ours / "python"))
    assert shown(other, ours.parent) == "bin/kvstore"


@pytest.mark.parametrize(
    ("typed", "shown"),
    [
        ("./data", "./data"),
        ("data", "./data"),
        ("/a/data", "/a/data"),
        ("../b", "../b"),
        (".", "."),
    ],
)
@in_real_time("the members are processes")
async def test_data_path_is_displayed_as_a_directory(typed: str, shown: str) -> None:
    written: list[str] = []
    assert (await cluster([WELL] * 3, written, once=True, directory=typed).run()) == 0
    assert f"3 members are ready; data in {shown}" in written


@in_real_time("the members are processes")
async def test_crashed_member_is_reported_and_the_others_keep_running() -> None:
    written: list[str] = []

    def write(line: str) -> None:
        written.append(line)
        if "are ready" in line:
            crash(supervisor._members[1])
        if "has exited" in line:
            os.kill(os.getpid(), signal.SIGINT)

    supervisor = cluster([WELL, CRASHES, WELL], written, write=write)
    assert (await supervisor.run()) == 0
    ended = [line for line in written if "has exited" in line]
    assert ended == [
        "local  node2 has exited (exit code 3); 2 of 3 members are running, which is a quorum"
    ]
    assert written[-1] == "local  all stopped"


@in_real_time("the members are processes")
async def test_command_exits_after_the_last_member() -> None:
    written: list[str] = []

    def write(line: str) -> None:
        written.append(line)
        if "are ready" in line:
            for member in supervisor._members:
                crash(member)

    supervisor = cluster([CRASHES] * 3, written, write=write)
    assert (await supervisor.run()) == 1
    assert written[-1] == "local  all members have exited"


@in_real_time("the members are processes")
async def test_second_signal_kills_a_member_that_does_not_stop() -> None:
    stubborn = WELL.replace(
        'print(\'{"level":"info","msg":"stopped"}\', flush=True); sys.exit(0)', "pass"
    )
    stubborn += "\ntime.sleep(60)"
    written: list[str] = []

    def write(line: str) -> None:
        written.append(line)
        if "Ctrl-C" in line or "stopping all" in line:
            os.kill(os.getpid(), signal.SIGINT)

    supervisor = cluster([WELL, WELL, stubborn], written, write=write)
    assert (await supervisor.run()) == 0
    assert "local  node3 killed by SIGKILL" in written
    assert gone([member.process.pid for member in supervisor._members])
