"""Tests for `kvstore cert`."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from kvstore.cli.main import cli
from kvstore.server.config import build_config
from kvstore.server.settings import read_settings


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def run(line: str) -> Result:
    return CliRunner().invoke(cli, shlex.split(line))


def printed_commands(result: Result) -> list[list[str]]:
    """Returns the arguments of each command in the output."""
    assert result.exit_code == 0, result.output
    lines = result.output.replace("\\\n", " ").splitlines()
    return [shlex.split(line)[1:] for line in lines if re.match(r"  \S", line)]


def test_printed_commands_are_valid(here: Path) -> None:
    result = run("cert init 'my certs' --host=n1.example --host 10.0.0.1")
    assert "for localhost, 127.0.0.1, ::1, n1.example, 10.0.0.1" in result.output
    serve, client = printed_commands(result)
    config = build_config(read_settings(serve[1:], {}))
    assert [url.text for url in config.client_urls] == ["https://10.0.0.1:2379"]
    assert client[-2:] == ["endpoint", "health"]
    named = [word.partition("=")[2] for word in (*serve, *client) if "my certs" in word]
    assert len(named) == 9
    assert all((here / name).is_file() for name in named)


@pytest.mark.parametrize(
    ("hosts", "members", "bound"),
    [
        ("", "localhost", "localhost"),
        ("10.0.0.1 10.0.0.2 10.0.0.3", "10.0.0.1 10.0.0.2 10.0.0.3", "10.0.0.3"),
        ("A.example b.example a.example *.example localhost", "a.example b.example", "0.0.0.0"),
        ("127.0.0.1 a.example 10.0.0.1 fd00::1 10.0.0.2", "10.0.0.1 10.0.0.2", "10.0.0.2"),
        ("fd00::1 fd00::2", "[fd00::1] [fd00::2]", "[fd00::2]"),
    ],
)
def test_init_prints_a_command_for_each_member(hosts: str, members: str, bound: str) -> None:
    flags = " ".join(f"--host={host}" for host in hosts.split())
    *servers, client = printed_commands(run(f"cert init {flags}"))
    urls = [f"https://{host}" for host in members.split()]
    cluster = ",".join(f"n{number}={url}:2380" for number, url in enumerate(urls, 1))
    for serve, url in zip(servers, urls, strict=True):
        build_config(read_settings(serve[1:], {}))
        assert f"--initial-cluster={cluster}" in serve
        assert f"--advertise-client-urls={url}:2379" in serve
    assert f"--listen-peer-urls=https://{bound}:2380" in servers[-1]
    endpoints = "--endpoints=" + ",".join(f"{url}:2379" for url in urls)
    assert endpoints in client
    assert endpoints in printed_commands(run("cert user alice"))[0]


def test_added_host_is_not_told_to_start_a_new_cluster() -> None:
    run("cert init --host=10.0.0.1 --host=10.0.0.2 --host=10.0.0.3")
    result = run("cert init --host=10.0.0.4")
    assert "10.0.0.3, 10.0.0.4" in result.output
    assert not printed_commands(result)
    assert "kvstore member add" in result.output
    assert "--peer-cert-file=certs/member.pem" in result.output


def test_show_describes_a_certificate(here: Path) -> None:
    run("cert init")
    assert "created  certs/user-alice.pem" in run("cert user alice").output
    text = run("cert show certs/user-alice.pem").output
    assert text.startswith("certs/user-alice.pem: certificate for clients\n  name       alice\n")
    assert "(certs/ca.pem)\n  key        certs/user-alice.key matches" in text
    (info,) = json.loads(run("cert show certs/server.key -w json").output)
    assert info["certificateFile"] == "certs/server.pem"
    (here / "certs/server.key").chmod(0o644)
    assert "run: chmod 600 certs/server.key" in run("cert show certs/server.key").output


def test_revoke_prints_the_crl_flag(here: Path) -> None:
    run("cert init")
    assert "--client-crl-file=certs/revoked.crl" in run("cert revoke certs/client.pem").output
    text = run("cert show certs/revoked.crl").output
    assert text.startswith("certs/revoked.crl: certificate revocation list (CRL)\n")
    (info,) = json.loads(run("cert show certs/client.pem -w json").output)
    assert info["serial"] in text


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("cert init --host=http://n1", 128, "omit the scheme"),
        ("cert init -w table", 4, "table not supported"),
        ("cert user al", 1, "create one with `kvstore cert init certs`"),
        ("cert show nothing.pem", 6, "No such file or directory: nothing.pem"),
    ],
)
def test_usage_errors_create_no_files(here: Path, line: str, code: int, text: str) -> None:
    result = run(line)
    assert result.exit_code == code
    assert text in result.output
    assert not list(here.iterdir())
