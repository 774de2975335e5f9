"""Tests `etcdctl make-mirror` from etcd to kvstore and back while the data changes."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from kvstore.pb import rpc_pb2
from tests.support.rpc import Rpc
from tests.support.servers import KVSTORE, make_cluster
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [pytest.mark.integration, pytest.mark.compat, pytest.mark.timeout(400)]


def contents(rpc: Rpc) -> dict[bytes, bytes]:
    return {kv.key: kv.value for kv in rpc.range(b"\0", b"\0").kvs}


def count(rpc: Rpc) -> int:
    """Returns the number of keys. Cheap enough for polling."""
    found: int = rpc.range(b"\0", b"\0", count_only=True).count
    return found


def fill(rpc: Rpc, keys: int) -> None:
    """Writes the keys, 100 per transaction."""
    for hundred in range(keys // 100):
        txn = rpc_pb2.TxnRequest()
        for number in range(100 * hundred, 100 * (hundred + 1)):
            put = txn.success.add().request_put
            put.key, put.value = f"old/{number:05}".encode(), f"v{number}".encode()
        rpc.call("KV", "Txn", txn)


@pytest.mark.parametrize(("direction", "keys"), [("etcd-to-us", 200), ("us-to-etcd", 1100)])
def test_mirror(direction: str, keys: int, tmp_path: Path) -> None:
    """etcdctl reads the source in batches of 1,000 keys, and writes the keys one at a time."""
    etcdctl, etcd = require("etcdctl"), require("etcd")
    kinds = ((etcd,), KVSTORE) if direction == "etcd-to-us" else (KVSTORE, (etcd,))
    with (
        make_cluster(tmp_path / "source", argv=kinds[0]) as source,
        make_cluster(tmp_path / "target", argv=kinds[1]) as target,
        Rpc(source.endpoints) as here,
        Rpc(target.endpoints) as there,
    ):
        fill(here, keys)
        mirror = subprocess.Popen(
            [etcdctl, f"--endpoints={source.endpoints}", "make-mirror", target.endpoints],
            env={**os.environ, "ETCDCTL_API": "3"},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
        )
        try:
            until(lambda: count(there) == keys, "a copy", timeout_s=30)
            assert contents(there) == contents(here)
            here.put("new/1", "while mirroring")
            here.put("new/2", "x")
            here.delete("new/2")
            here.delete("old/", "old/00100")
            until(lambda: count(there) == keys - 99, "the changes are mirrored", timeout_s=30)
            assert mirror.poll() is None, mirror.stderr and mirror.stderr.read()
        finally:
            mirror.kill()
            mirror.communicate()
        assert contents(there) == contents(here)
