"""Tests for `kvstore check` on clean, corrupt, locked and missing data directories."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from kvstore.base.metrics import Metrics
from kvstore.cli.main import cli
from kvstore.pb import rpc_pb2
from kvstore.store.member.config import MemberConfig
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.storage.layout import Layout
from tests.unit.server.single_member import lonely_member


@pytest.fixture(scope="module")
def pristine(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The data directory of a member that wrote some keys and shut down cleanly."""
    directory = tmp_path_factory.mktemp("member") / "data"
    url = "http://127.0.0.1:2380"
    config = MemberConfig(
        name="a",
        data_dir=directory,
        listen_peer_urls=(url,),
        advertise_peer_urls=(url,),
        advertise_client_urls=("http://127.0.0.1:2379",),
        initial_cluster={"a": (url,)},
        wal_segment_bytes=1024**2,
    )

    async def write() -> None:
        node = lonely_member(config, Metrics())
        await node.start()
        await node.linearize()
        for number in range(20):
            request = rpc_pb2.PutRequest(key=b"key%d" % number, value=b"v" * 100)
            await node.write_async(CommandKind.PUT, request.SerializeToString())
        await node.stop()

    asyncio.run(write())
    return directory


@pytest.fixture
def data_dir(pristine: Path, tmp_path: Path) -> Path:
    import shutil

    return Path(shutil.copytree(pristine, tmp_path / "data"))


def check(*argv: str) -> Result:
    return CliRunner().invoke(cli, ["check", *argv])


def test_a_clean_directory(data_dir: Path) -> None:
    result = check(f"--data-dir={data_dir}")
    assert (result.exit_code, result.output.splitlines()[-1]) == (0, "clean")
    assert check(f"--data-dir={data_dir}", "-q").output == ""


@pytest.mark.parametrize("component", ["wal", "store"])
def test_corruption_is_found_and_located(data_dir: Path, component: str) -> None:
    layout = Layout(data_dir)
    file = layout.store if component == "store" else sorted(layout.wal.iterdir())[0]
    raw = file.read_bytes()
    # The database file also contains obsolete pages, so corrupt every copy of the value.
    copies = -1 if component == "store" else 1
    file.write_bytes(raw.replace(b"v" * 100, b"w" + b"v" * 99, copies))
    result = check(f"--data-dir={data_dir}")
    assert result.exit_code == 1
    assert str(file) in result.stderr or str(file.parent) in result.stderr
    assert "clean" not in result.output


def test_locked_or_invalid_directory(data_dir: Path, tmp_path: Path) -> None:
    lock = Layout(data_dir).lock()
    try:
        result = check(f"--data-dir={data_dir}")
    finally:
        lock.release()
    assert result.exit_code == 2
    assert "in use by process" in result.output
    assert check(f"--data-dir={tmp_path / 'nowhere'}").exit_code == 2
    assert "is not a member's" in check(f"--data-dir={tmp_path}").output
    assert check().exit_code == 2
