"""Empty input, as from a failed command in a pipe, changes nothing."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.client import Client
from tests.support.builds import ROOT
from tests.support.servers import Cluster, make_cluster
from tests.support.time_limits import within_s

pytestmark = [pytest.mark.integration, pytest.mark.process]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with make_cluster(tmp_path_factory.mktemp("server")) as cluster:
        yield cluster


def run(cluster: Cluster, *argv: str, text: str = "") -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "kvstore.cli.main", f"--endpoints={cluster.endpoints}", *argv]
    return subprocess.run(
        command, input=text, capture_output=True, text=True, cwd=ROOT, timeout=within_s(30)
    )


@pytest.mark.parametrize(
    ("command", "code", "message"),
    [
        ("put key", 128, "standard input is empty"),
        ("txn", 3, "standard input is empty"),
        ("secret put name", 128, "the secret is empty"),
        ("user passwd al", 128, "empty password"),
        ("user passwd al --interactive=false", 128, "empty password"),
        ("service register web --port=80 --json -", 128, "invalid instance JSON"),
        ("gateway apply -f -", 3, "standard input is empty"),
        ("gateway key create al --plan=free --key-from -", 1, "characters, not 0"),
        ("mesh apply -f -", 3, "standard input is empty"),
        ("mesh delete -f -", 3, "standard input is empty"),
        ("mesh lint -f -", 3, "standard input is empty"),
        ("mesh ca import {empty} {empty}", 128, "is empty"),
        ("mesh ca import {empty} {other}", 128, "is empty"),
    ],
)
def test_empty_input_is_rejected(
    cluster: Cluster, tmp_path: Path, command: str, code: int, message: str
) -> None:
    (tmp_path / "empty").touch()
    (tmp_path / "other").write_text("a key")
    argv = command.format(empty=tmp_path / "empty", other=tmp_path / "other").split()
    with Client(cluster.endpoints) as client:
        client.put("key", "value")
        before = client.get("key")
        done = run(cluster, *argv)
        assert done.returncode == code
        assert message in done.stderr
        assert client.get("key") == before


@pytest.mark.parametrize(("command", "code"), [("put key", 128), ("txn", 3)])
def test_closed_input_is_empty(cluster: Cluster, command: str, code: int) -> None:
    script = f'"$0" -m kvstore.cli.main --endpoints={cluster.endpoints} {command} <&-'
    done = subprocess.run(
        ["sh", "-c", script, sys.executable],
        capture_output=True,
        text=True,
        cwd=ROOT,
        timeout=within_s(30),
    )
    assert done.returncode == code
    assert "standard input is empty" in done.stderr


@pytest.mark.parametrize(
    ("argv", "text", "value"),
    [([""], "", b""), ([], "\n", b"\n"), (["--ignore-value"], "", b"value")],
)
def test_put_writes_what_is_given_explicitly(
    cluster: Cluster, argv: list[str], text: str, value: bytes
) -> None:
    with Client(cluster.endpoints) as client:
        client.put("key", "value")
        assert run(cluster, "put", "key", *argv, text=text).returncode == 0
        assert client.get("key").value == value
