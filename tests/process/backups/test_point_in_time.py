"""Tests for `snapshot restore --to-...` and `snapshot restore-prefix` against a real member."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import CliRunner, Result

from kvstore.base.timestamps import format_time
from kvstore.cli import key_writer, prefix_restore
from kvstore.cli.main import cli
from kvstore.cli.owned_keys import OwnedKeys
from kvstore.cli.prefix_restore import Action, PrefixOptions, Selection, apply, compare
from kvstore.client import Client, KvError, Outcome
from kvstore.extensions.backups.cli import BackupSource
from kvstore.pb.kv_pb2 import KeyValue
from tests.support.servers import Cluster, make_cluster
from tests.support.time_limits import until

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    scheduled = tmp_path_factory.mktemp("scheduled")
    flags = [f"--backup-destination={scheduled}", "--max-txn-ops=40", "--max-request-bytes=50000"]
    with make_cluster(tmp_path_factory.mktemp("member"), extra=flags) as started:
        yield started


@pytest.fixture(scope="module")
def client(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.endpoints, timeout=60) as client:
        # The first scheduled backup writes a key, which must not happen during a test.
        until(lambda: client.get_prefix("/kvstore/backups/").kvs, "the lineage key")
        yield client


def snapshot(cluster: Cluster, *args: object) -> Result:
    flags = [f"--endpoints={cluster.endpoints}", "--command-timeout=60s"]
    return CliRunner().invoke(cli, [*flags, "snapshot", *map(str, args)])


def values(client: Client, prefix: str) -> dict[bytes, bytes]:
    return {kv.key: kv.value for kv in client.get_prefix(prefix)}


def test_undo_a_deleted_prefix(cluster: Cluster, client: Client, tmp_path: Path) -> None:
    for key in ("/app/a", "/app/b\n", "/kvstore/x"):
        client.put(key, "good")
    good = client.put("/app/lock", "held", lease=client.lease_grant(600).id).header.revision
    assert snapshot(cluster, "save", f"{tmp_path}/").exit_code == 0  # also records a mark
    before = format_time(int(time.time() * 1000))
    time.sleep(0.002)  # the next change must be later than that time
    client.delete_prefix("/app/")
    client.delete("/kvstore/x")
    client.put("/app/a", "newer")
    latest = client.put("/app/extra", "1").header.revision
    assert snapshot(cluster, "save", f"{tmp_path}/").exit_code == 0

    command = ("restore-prefix", tmp_path, "--prefix=/", f"--to-time={before}")
    assert snapshot(cluster, *command, "--dry-run").stdout.splitlines() == [
        "update   /app/a",
        "create   /app/b\\n",
        "skip     /app/extra (not in the backup; see --delete-extra)",
        "skip     /app/lock (has a lease; see --with-leased-keys)",
        "skip     /kvstore/x (internal key; restore it with a prefix that starts with /kvstore/)",
        f"Dry run for revision {good}: 1 to create, 1 to update, 0 to delete, 3 to skip",
    ]
    assert client.get_prefix("/").header.revision == latest
    output = snapshot(cluster, *command, "--only-missing", "-wjson").stdout
    assert json.loads(output.splitlines()[-1]) == {"action": "create", "key": "L2FwcC9iCg=="}
    assert values(client, "/app/") == {
        b"/app/a": b"newer",
        b"/app/b\n": b"good",
        b"/app/extra": b"1",
    }
    assert snapshot(cluster, *command, "--delete-extra", "--with-leased-keys").exit_code == 0
    assert values(client, "/app/") == {
        b"/app/a": b"good",
        b"/app/b\n": b"good",
        b"/app/lock": b"held",
    }

    def restore(name: str, *flags: str) -> str:
        return snapshot(
            cluster, "restore", tmp_path, f"--data-dir={tmp_path / name}", *flags
        ).output

    assert f"Restored revision {good + 1} " in restore("one", f"--to-revision={good + 1}")
    bumped = restore("two", f"--to-revision={good + 1}", "--bump-revision=100", "--mark-compacted")
    assert f"Restored revision {latest + 100} " in bumped
    assert f"nearest point is revision {latest};" in restore("x", f"--to-revision={latest + 1}")
    assert f"nearest point is revision {latest} at" in restore("x", "--to-time=2999-01-01T00:00Z")
    assert "with a time zone" in restore("x", "--to-time=2026-01-01T12:00:00")
    assert not (tmp_path / "x").exists()


def test_concurrent_changes_are_not_overwritten(client: Client) -> None:
    lease = client.lease_grant(600).id
    saved = {key: KeyValue(value=b"saved") for key in (b"c/created", b"c/same", b"c/updated")}
    saved[b"c/leased"] = KeyValue(lease=lease)
    client.put("c/extra", "old")
    client.put("c/updated", "old")
    differences = compare(
        client, Selection(b"c/", OwnedKeys()), saved, PrefixOptions(False, True, True)
    )
    changed = dict.fromkeys((b"c/created", b"c/extra", b"c/updated"), b"concurrent")
    for key, value in changed.items():
        client.put(key, value)
    client.lease_revoke(lease)
    outcomes = {each.key: each.action for each in apply(client, differences)}
    expected = dict.fromkeys(changed, Action.CONFLICT)
    assert outcomes == expected | {b"c/leased": Action.SKIP, b"c/same": Action.CREATE}
    assert values(client, "c/") == changed | {b"c/same": b"saved"}


def test_interrupted_restore_resumes(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefix_restore, "_PAGE_KEYS", 7)
    saved = {b"r/%03d" % n: KeyValue(value=b"%d" % n) for n in range(100)}
    next(apply(client, compare(client, Selection(b"r/", OwnedKeys()), saved, PrefixOptions())))
    remaining = compare(client, Selection(b"r/", OwnedKeys()), saved, PrefixOptions())
    assert len(remaining) == 100 - 32  # the batch was halved to fit --max-txn-ops
    assert {each.action for each in apply(client, remaining)} == {Action.CREATE}
    assert values(client, "r/") == {key: kv.value for key, kv in saved.items()}


@pytest.mark.patches
@pytest.mark.parametrize(
    ("error", "is_revoked"),
    [
        (KeyboardInterrupt(), False),
        (KvError("timed out", outcome=Outcome.UNKNOWN), False),
        (KvError("rejected"), True),
    ],
)
def test_a_lease_stays_while_its_write_may_be_applied(
    client: Client, error: BaseException, is_revoked: bool, monkeypatch
) -> None:
    pending = key_writer.pending_writes(client, ())
    pending.write(b"leased", b"", lease := pending.grant(600))
    monkeypatch.setattr(type(client.txn()), "commit", Mock(side_effect=error))
    with pytest.raises(type(error)):
        key_writer._commit(client, pending)
    assert (client.lease_time_to_live(lease).ttl_s < 0) == is_revoked


def test_oversized_values_do_not_block_other_keys(client: Client) -> None:
    sizes = {b"s/a": 1, b"s/over-member-limit": 50_000, b"s/over-transport-limit": 600_000}
    saved = {key: KeyValue(value=bytes(size)) for key, size in (sizes | {b"s/z": 1}).items()}
    differences = compare(client, Selection(b"s/", OwnedKeys()), saved, PrefixOptions())
    outcomes = [each.action for each in apply(client, differences)]
    assert outcomes == [Action.CREATE, Action.FAILED, Action.FAILED, Action.CREATE]
    assert list(values(client, "s/")) == [b"s/a", b"s/z"]


def test_comparison_reads_few_values_at_a_time(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved = {b"p/%02d" % n: KeyValue(value=b"v") for n in range(70)}
    list(apply(client, compare(client, Selection(b"p/", OwnedKeys()), saved, PrefixOptions())))
    read, counts = Client.range, []

    def counting(*args: Any, **options: Any) -> Any:
        page = read(*args, **options)
        counts.append(sum(bool(kv.value) for kv in page.kvs))
        return page

    monkeypatch.setattr(Client, "range", counting)
    assert compare(client, Selection(b"p/", OwnedKeys()), saved, PrefixOptions()) == []
    assert counts == [0, 32, 32, 6]


@pytest.mark.parametrize(
    "text", ["1970-01-01t00:00:01z", "1970-01-01 00:00:01 UTC", "1970-01-01 05:30:01+05:30"]
)
def test_spellings_of_a_time(text: str) -> None:
    assert BackupSource.target({"to_revision": None, "to_time": text}) == (0, 1_000)
