"""Tests Consul KV transactions."""

from __future__ import annotations

from base64 import b64encode
from pathlib import Path
from typing import Any

from kvstore.doors.consul.app import make_app
from tests.support.doors import Doors, doors
from tests.unit.doors.consul.api import loaded
from tests.unit.store.node.on_loop import on_loop


def kv(verb: str, key: str, value: bytes | None = None, **fields: Any) -> dict[str, Any]:
    if value is not None:
        fields["Value"] = b64encode(value).decode()
    return {"KV": {"Verb": verb, "Key": key, **fields}}


async def txn(opened: Doors, *operations: Any, status: int = 200) -> Any:
    answer = await opened.put("/v1/txn", json=operations)
    assert answer.status == status, answer.text
    assert "X-Consul-Index" not in answer.headers
    return loaded(answer)


@on_loop
async def test_transaction_is_atomic(tmp_path: Path) -> None:
    async with doors(tmp_path, make_app) as opened:
        done = await txn(opened, kv("set", "t1", b"one"), kv("get", "t1"))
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
        (stored,) = loaded(await opened.get("/v1/kv/t1"))
        assert stored == done["Results"][1]["KV"]

        failed = await txn(
            opened,
            kv("set", "t2", b"x"),
            kv("cas", "t1", b"x", Index=at - 1),
            kv("get", "nokey"),
            kv("fly", "t1"),
            kv("set", ""),
            status=409,
        )
        assert failed == {
            "Results": None,
            "Errors": [
                {"OpIndex": 1, "What": 'failed to set key "t1", index is stale'},
                {"OpIndex": 2, "What": 'key "nokey" doesn\'t exist'},
                {"OpIndex": 3, "What": "unknown KV operation: fly"},
                {"OpIndex": 4, "What": "Must provide key"},
            ],
        }
        assert (await opened.get("/v1/kv/t2")).status == 404

        read = await txn(opened, kv("get-tree", "t"), kv("get-or-empty", "nokey"))
        assert [each["KV"]["Key"] for each in read["Results"]] == ["t1", "nokey"]
        assert read["Results"][1]["KV"]["ModifyIndex"] == 0
        assert read["Index"] >= at


@on_loop
async def test_operations_see_each_other(tmp_path: Path) -> None:
    async with doors(tmp_path, make_app) as opened:
        await txn(opened, kv("set", "a/1", b"x"), kv("set", "a/2", b"x"), kv("set", "b", b"x"))
        done = await txn(
            opened,
            kv("delete-tree", "a/"),
            kv("check-not-exists", "a/1"),
            kv("set", "a/3", b"y"),
            kv("get-tree", "a/"),
            kv("set", "a/3", b"z", Flags=5),
            kv("delete", "b"),
            kv("set", "b", b"anew"),
        )
        assert [each["KV"]["Value"] for each in done["Results"]] == [None, "eQ==", None, None]
        entries = loaded(await opened.get("/v1/kv/?recurse"))
        assert [(e["Key"], e["Value"], e["Flags"]) for e in entries] == [
            ("a/3", "eg==", 5),
            ("b", "YW5ldw==", 0),
        ]
        assert entries[1]["CreateIndex"] == entries[1]["ModifyIndex"]


@on_loop
async def test_locks_in_transactions(tmp_path: Path) -> None:
    async with doors(tmp_path, make_app) as opened:
        one, two = [loaded(await opened.put("/v1/session/create"))["ID"] for _ in range(2)]
        done = await txn(
            opened,
            kv("lock", "a", b"x", Session=one),
            kv("lock", "b", b"x", Session=one),
            kv("check-session", "a", Session=one),
        )
        assert [each["KV"]["Session"] for each in done["Results"]] == [one] * 3
        failed = await txn(
            opened,
            kv("unlock", "a", Session=one),
            kv("lock", "b", b"x", Session=two),
            kv("lock", "c", b"x", Session="missing"),
            kv("unlock", "a", Session=two),
            kv("check-session", "b", Session=two),
            kv("check-index", "b", Index=1),
            status=409,
        )
        assert [each["OpIndex"] for each in failed["Errors"]] == [1, 2, 3, 4, 5]
        await txn(opened, kv("unlock", "a", Session=one), kv("lock", "a", b"x", Session=two))


@on_loop
async def test_empty_and_invalid_transactions(tmp_path: Path) -> None:
    async with doors(tmp_path, make_app) as opened:
        nothing = {"Results": [], "Errors": None}
        assert await txn(opened) == await txn(opened, {}) == nothing
        many = [kv("set", f"key/{number}", b"x", Flags=1) for number in range(128)]
        assert len((await txn(opened, *many))["Results"]) == 128
        refused = await opened.put("/v1/txn", json=[*many, many[0]])
        assert refused.status == 413
        assert refused.text == "Transaction contains too many operations (129 > 128)"
        for body in (b"{}", b"[", b'[{"KV":{"Verb":"set","Key":"a","Value":"%"}}]', b"[1]"):
            refused = await opened.put("/v1/txn", data=body)
            assert refused.status == 400
            assert refused.text.startswith("Failed to parse body: ")
