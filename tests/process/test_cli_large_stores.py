"""Tests `get --stream` and `defrag --data-dir` on the data of a real member."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.cli import paged_get
from kvstore.client import Client
from tests.support.cli_output import Output, run
from tests.support.servers import Server, make_cluster

pytestmark = pytest.mark.integration


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    with make_cluster(tmp_path) as cluster:
        for number in range(7):
            assert call(cluster.servers[0], f"put key{number} value{number}").code == 0
        yield cluster.servers[0]


def call(server: Server, line: str, stdin: bytes = b"") -> Output:
    return run(
        f"--endpoints={server.endpoint}", "--command-timeout=60s", *line.split(), stdin=stdin
    )


@pytest.mark.patches
def test_a_streamed_range_equals_a_single_response(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paged_get, "SCAN_PAGE", 2)
    for arguments in (
        *("key --prefix", "key1", "none", "key1 key6", "key2 --from-key", "key --prefix --rev=5"),
        *(f"key --prefix --limit={limit}" for limit in (1, 4, 5, 7, 9)),
        *("key --prefix --count-only", "key --prefix --keys-only --order=ascend"),
    ):
        for form in ("simple", "json"):
            expected = call(server, f"get {arguments} -w {form}")
            assert expected.code == 0
            assert call(server, f"get --stream {arguments} -w {form}") == expected, arguments
    for flag in ("--order=descend", "--sort-by=value", "--min-mod-rev=2"):
        assert call(server, f"get --stream key --prefix {flag}").code == 128
    assert "in a transaction" in call(server, "txn", b"\nget key --stream\n\n\n").stderr


def test_pages_shrink_to_fit_the_memory_of_the_member(tmp_path: Path) -> None:
    flags = ("--max-client-memory-bytes=50331648",)
    with (
        make_cluster(tmp_path, extra=flags) as cluster,
        Client(cluster.endpoints, timeout=60) as client,
    ):
        server, value, count = cluster.servers[0], b"v" * 1_000_000, 24
        queue = client.locking_queue("large")
        for _ in range(count):
            queue.put(value)
        assert "result is too large" in call(server, "get large --prefix").stderr
        output = call(server, "get --stream large --prefix --print-value-only")
        assert (output.code, output.stderr, output.stdout.count(b"v")) == (
            0,
            "",
            count * len(value),
        )
        assert sum(kv.value == value for kv in client.scan("large")) == count
        with client.tree_cache("large") as tree:
            assert len(tree) == len(list(client.scan("large", keys_only=True)))
        assert len(queue.get(60)) == len(value)


@pytest.mark.parametrize("stop", [Server.stop, Server.kill], ids=["stopped", "killed"])
def test_a_stopped_member_is_defragmented(server: Server, stop) -> None:
    store = server.data_dir / "member/db/store.mdb"
    for _ in range(4):
        assert call(server, "put large", os.urandom(1_000_000)).code == 0
    assert call(server, "del large").code == 0
    assert call(server, "compact 13 --physical").code == 0
    keys = call(server, "get key --prefix")
    command = "defrag", f"--data-dir={server.data_dir}"
    assert "is in use by process" in run(*command).stderr
    stop(server)
    assert store.stat().st_size > 4_000_000
    output = run(*command)
    assert output.code == 0, output
    assert store.stat().st_size < 1_000_000
    assert run("check", command[1]).code == 0
    server.start()
    assert call(server, "get key --prefix") == keys
    assert "rebuilt" not in server.log()


def test_another_directory_is_not_defragmented(tmp_path: Path) -> None:
    output = run("defrag", f"--data-dir={tmp_path}")
    assert output.code == 1
    assert "not a member's data directory" in output.stderr
    assert list(tmp_path.iterdir()) == []
