"""Tests Consul KV transactions."""

from __future__ import annotations

import random
from base64 import b64encode
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from kvstore.extensions.consul.app import make_app
from kvstore.extensions.consul.kv.operations import READING
from kvstore.extensions.consul.kv.store import KeyStore
from tests.support.event_loops import on_loop
from tests.support.in_process.frontends import Frontends, http_frontends
from tests.unit.extensions.consul.api import json_of


def kv(verb: str, key: str, value: bytes | None = None, **fields: Any) -> dict[str, Any]:
    if value is not None:
        fields["Value"] = b64encode(value).decode()
    return {"KV": {"Verb": verb, "Key": key, **fields}}


async def txn(frontends: Frontends, *operations: Any, status: int = 200) -> Any:
    response = await frontends.put("/v1/txn", json=operations)
    assert response.status == status, response.text
    assert "X-Consul-Index" not in response.headers
    return json_of(response)


@on_loop
async def test_transaction_is_atomic(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        done = await txn(frontends, kv("set", "t1", b"one"), kv("get", "t1"))
        at = done["Results"][0]["KV"]["ModifyIndex"]
        entry = {"LockIndex": 0, "Key": "t1", "Flags": 0}
        revisions = {"CreateIndex": at, "ModifyIndex": at}
        assert done == {
            "Results": [
                {"KV": {**entry, "Value": None, **revisions}},
                {"KV": {**entry, "Value": "b25l", **revisions}},
            ],
            "Errors": None,
        }
        (stored,) = json_of(await frontends.get("/v1/kv/t1"))
        assert stored == done["Results"][1]["KV"]

        failed = await txn(
            frontends,
            kv("set", "t2", b"x"),
            kv("cas", "t1", b"x", Index=at - 1),
            kv("get", "nokey"),
            status=409,
        )
        assert failed == {
            "Results": None,
            "Errors": [
                {"OpIndex": 1, "What": 'failed to set key "t1", index is stale'},
                {"OpIndex": 2, "What": 'key "nokey" doesn\'t exist'},
            ],
        }
        invalid = await txn(
            frontends, kv("set", "t2"), kv("get", "no"), kv("fly", "t1"), kv("set", ""), status=409
        )
        assert invalid["Errors"] == [
            {"OpIndex": 2, "What": "unknown KV operation: fly"},
            {"OpIndex": 3, "What": "Must provide key"},
        ]
        assert (await frontends.get("/v1/kv/t2")).status == 404

        read = await txn(frontends, kv("get-tree", "t"), kv("get-or-empty", "nokey"))
        assert [each["KV"]["Key"] for each in read["Results"]] == ["t1", "nokey"]
        assert read["Results"][1]["KV"]["ModifyIndex"] == 0
        assert read["Index"] >= at


@on_loop
async def test_operations_see_each_other(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        await txn(frontends, kv("set", "a/1", b"x"), kv("set", "a/2", b"x"), kv("set", "b", b"x"))
        done = await txn(
            frontends,
            kv("delete-tree", "a/"),
            kv("check-not-exists", "a/1"),
            kv("set", "a/3", b"y"),
            kv("get-tree", "a/"),
            kv("set", "a/3", b"z", Flags=5),
            kv("delete", "b"),
            kv("set", "b", b"next"),
        )
        assert [each["KV"]["Value"] for each in done["Results"]] == [None, "eQ==", None, None]
        entries = json_of(await frontends.get("/v1/kv/?recurse"))
        assert [(e["Key"], e["Value"], e["Flags"]) for e in entries] == [
            ("a/3", "eg==", 5),
            ("b", "bmV4dA==", 0),
        ]
        assert entries[1]["CreateIndex"] == entries[1]["ModifyIndex"]


@on_loop
async def test_locks_in_transactions(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        one, two = [json_of(await frontends.put("/v1/session/create"))["ID"] for _ in range(2)]
        done = await txn(
            frontends,
            kv("lock", "a", b"x", Session=one),
            kv("lock", "b", b"x", Session=one),
            kv("check-session", "a", Session=one),
        )
        assert [each["KV"]["Session"] for each in done["Results"]] == [one] * 3
        failed = await txn(
            frontends,
            kv("unlock", "a", Session=one),
            kv("lock", "b", b"x", Session=two),
            kv("lock", "c", b"x", Session="missing"),
            kv("unlock", "a", Session=two),
            kv("check-session", "b", Session=two),
            kv("check-index", "b", Index=1),
            status=409,
        )
        assert [each["OpIndex"] for each in failed["Errors"]] == [1, 2, 3, 4, 5]
        await txn(frontends, kv("unlock", "a", Session=one), kv("lock", "a", b"x", Session=two))


@on_loop
async def test_empty_and_invalid_transactions(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        nothing = {"Results": [], "Errors": None}
        assert await txn(frontends) == await txn(frontends, {}) == nothing
        many = [kv("set", f"key/{number}", b"x", Flags=1) for number in range(128)]
        assert len((await txn(frontends, *many))["Results"]) == 128
        rejected = await frontends.put("/v1/txn", json=[*many, many[0]])
        assert rejected.status == 413
        assert rejected.text == "Transaction contains too many operations (129 > 128)"
        for body in (b"{}", b"[", b'[{"KV":{"Verb":"set","Key":"a","Value":"%"}}]', b"[1]"):
            rejected = await frontends.put("/v1/txn", data=body)
            assert rejected.status == 400
            assert rejected.text.startswith("Failed to parse body: ")


@on_loop
async def test_values_have_the_same_size_limit_as_in_the_kv_endpoint(tmp_path: Path) -> None:
    largest = bytes(512 * 1024)
    async with http_frontends(tmp_path, make_app) as frontends:
        await txn(frontends, kv("set", "a", largest))
        rejected = await frontends.put("/v1/txn", json=[kv("set", "b", largest + b"x")])
        assert rejected.status == 413
        assert rejected.text == 'Value for key "b" is too large (524289 > 524288 bytes)'
        assert (await frontends.put("/v1/kv/b", data=largest + b"x")).status == 413
        too_many = await frontends.put("/v1/txn", json=[kv("set", key, largest) for key in "bcde"])
        assert too_many.status == 413
        assert json_of(await frontends.get("/v1/kv/?keys")) == ["a"]


@on_loop
async def test_key_that_is_created_and_deleted_has_a_valid_index(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        (result,) = (await txn(frontends, kv("set", "a"), kv("delete", "a")))["Results"]
        assert result["KV"]["CreateIndex"] == result["KV"]["ModifyIndex"] > 0


@pytest.mark.patches
@on_loop
async def test_reads_from_the_index_match_the_general_path(tmp_path: Path) -> None:
    rng, keys = random.Random(76), ["a", "a/b", "a/c", 'é"<', "z"]
    from_index, indexed_reads = set(), KeyStore.indexed_reads

    def recorded(store: KeyStore, operations: Any) -> list[bytes] | None:
        rows = indexed_reads(store, operations)
        from_index.update([each.verb for each in operations] if rows else [None])
        return rows

    async with http_frontends(tmp_path, make_app) as frontends:
        await txn(frontends, *(kv("set", key, b"first") for key in keys))
        for number, verb in enumerate([*sorted(READING) * 2, "get"]):
            value = bytes(20_000) if number == 2 * len(READING) else rng.choice((b"", b"v"))
            written, deleted = rng.sample(keys, 2)
            put = kv("set", written, value, Flags=rng.choice((0, 2**63)))
            (result,) = (await txn(frontends, put, kv("delete", deleted)))["Results"]
            fields = {"Index": result["KV"]["ModifyIndex"], "Flags": 7}
            for key in (written, deleted):
                reads = [kv(verb, key, **fields), kv("get-tree", rng.choice(("a", "")))]
                with patch.object(KeyStore, "indexed_reads", recorded):
                    response = await frontends.put("/v1/txn", json=reads)
                with patch.object(KeyStore, "indexed_reads", return_value=None):
                    expected = await frontends.put("/v1/txn", json=reads)
                assert (response.status, response.body) == (expected.status, expected.body)
    assert from_index == {*READING, None}
