"""`put --ttl`, `get --raw` and `history`."""

from __future__ import annotations

import json
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from kvstore.cli.key_history import read_history
from kvstore.client import Client
from kvstore.pb import rpc_pb2
from tests.support.cli_output import Output, run
from tests.support.servers import make_cluster

pytestmark = [pytest.mark.integration, pytest.mark.process]


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    with (
        make_cluster(tmp_path_factory.mktemp("cluster")) as cluster,
        Client(cluster.endpoints) as client,
    ):
        yield client


@pytest.fixture(scope="module")
def long_history(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    """An uncompacted store whose key has more versions than one response of a watch holds."""
    with (
        make_cluster(tmp_path_factory.mktemp("history")) as cluster,
        Client(cluster.endpoints) as client,
    ):
        for _ in range(1_200):
            client.put("busy", "v")
        yield client


def cli(client: Client, *argv: str, stdin: bytes = b"") -> Output:
    return run(f"--endpoints={client.endpoints[0]}", *argv, stdin=stdin)


@pytest.mark.parametrize(("ttl", "seconds"), [("900", 900), ("600.5s", 601), ("2d", 172_800)])
def test_put_with_a_ttl(client: Client, ttl: str, seconds: int) -> None:
    assert cli(client, "put", "expiring", f"--ttl={ttl}", stdin=b"v") == (0, b"OK\n", "")
    kv = client.get("expiring")
    assert kv is not None
    assert (kv.value, client.lease_time_to_live(kv.lease).granted_ttl_s) == (b"v", seconds)


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        ("absent --ttl=1h --ignore-value", 1),
        ("absent --ttl=1h", 128),
        ("absent v --ttl=1h --lease=1", 128),
        ("absent v --ttl=1h --ignore-lease", 128),
        ("absent v --ttl=0s", 128),
        ("absent v --ttl=soon", 128),
    ],
)
def test_failed_put_leaves_no_lease(client: Client, arguments: str, code: int) -> None:
    before = set(client.leases().ids)
    assert cli(client, "put", *arguments.split()).code == code
    assert set(client.leases().ids) == before
    assert client.get("absent") is None


@pytest.mark.parametrize("line", [b"put absent v --ttl=1h", b"get absent --raw"])
def test_transactions_reject_the_options(client: Client, line: bytes) -> None:
    result = cli(client, "txn", stdin=b"\n" + line + b"\n\n\n")
    assert result.code == 3
    assert "transaction" in result.stderr


@pytest.mark.parametrize("value", [b"", b"\xff\0\x1b[1m\r\n"])
def test_raw_prints_exactly_the_value(client: Client, value: bytes) -> None:
    revision = client.put("raw", value).header.revision
    assert cli(client, "get", "raw", "--raw") == (0, value, "")
    client.delete("raw")
    assert cli(client, "get", "raw", "--raw")[:2] == (7, b"")
    assert cli(client, "get", "raw", "--raw", f"--rev={revision}") == (0, value, "")


@pytest.mark.parametrize("other", ["--prefix", "z", "--keys-only", "--hex", "--write-out=json"])
def test_raw_rejects_other_output(client: Client, other: str) -> None:
    assert cli(client, "get", "raw", other, "--raw")[:2] == (128, b"")


def test_history_crosses_deletions_and_ends_at_the_compaction(client: Client) -> None:
    first = client.put("k", "a").header.revision
    client.put("k", "b")
    client.put("other", "x")
    client.delete("k")
    client.put("k", "c")
    client.delete("k")

    def versions(*options: str) -> tuple[list[int], bool, int]:
        found = json.loads(cli(client, "history", "k", "-w", "json", *options).stdout)
        revisions = [each["mod_revision"] - first for each in found["versions"]]
        return revisions, found["more"], found["compact_revision"]

    assert versions() == versions("--limit=5") == ([5, 4, 3, 1, 0], False, 0)
    assert versions("--limit=2") == ([5, 4], True, 0)
    assert versions("--limit=1", f"--rev={first + 2}") == ([1], True, 0)
    assert "complete history" in cli(client, "history", "k").stderr
    result = cli(client, "history", "k", "--limit=2")
    expected = f"revision {first + 5}, deleted\nrevision {first + 4}, version 1\nc\n"
    assert result.stdout.decode() == expected
    assert f"--rev={first + 3}" in result.stderr
    assert b'"b" |' in cli(client, "history", "k", "-w", "table").stdout
    assert b'"Value" : "b"' in cli(client, "history", "k", "-w", "fields").stdout
    encoded = cli(client, "history", "k", "-w", "protobuf").stdout
    assert len(rpc_pb2.WatchResponse.FromString(encoded).events) == 5

    client.compact(first + 2)
    assert versions() == ([5, 4, 3, 1], False, first + 2)
    assert versions(f"--rev={first + 2}") == ([1], False, first + 2)
    assert f"by revision {first + 2}" in cli(client, "history", "k").stderr
    client.compact(client.put("other", "y").header.revision)
    result = cli(client, "history", "k")
    assert (result.code, result.stdout) == (7, b"")
    assert "compacted" in result.stderr


@pytest.mark.parametrize(
    ("limit", "reads", "watches"), [(0, 1, 1), (1_200, 1, 1), (5_000, 1, 1), (3, 4, 0)]
)
def test_history_reads_single_versions_only_to_avoid_a_watch(
    long_history: Client, limit: int, reads: int, watches: int
) -> None:
    spy = Mock(wraps=long_history)
    found = read_history(spy, b"busy", revision=0, limit=limit, timeout_s=30)
    versions = [each.kv.version for each in found.events]
    assert versions == list(range(1_200, 0, -1))[: limit or None]
    assert (spy.range.call_count + spy.get.call_count, spy.watch.call_count) == (reads, watches)
