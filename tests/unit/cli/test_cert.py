"""Tests for `kvstore cert`."""

from __future__ import annotations

import json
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


def test_printed_commands_are_valid(here: Path) -> None:
    result = run("cert init 'my certs' --host=n1.example --host 10.0.0.1")
    assert result.exit_code == 0
    assert "for localhost, 127.0.0.1, ::1, n1.example, 10.0.0.1" in result.output
    serve, client = (
        shlex.split(block.partition("kvstore ")[2].partition("\n\n")[0])
        for block in result.output.replace("\\\n", " ").split(":\n")[1:]
    )
    config = build_config(read_settings(serve[1:], {}))
    assert [url.text for url in config.client_urls] == ["https://localhost:2379"]
    assert client[-2:] == ["endpoint", "health"]
    named = [word.partition("=")[2] for word in (*serve, *client) if "my certs" in word]
    assert len(named) == 9
    assert all((here / name).is_file() for name in named)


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
