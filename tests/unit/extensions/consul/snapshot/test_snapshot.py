"""Tests saving and restoring Consul snapshots. `tests/compat/consul/test_cli.py` uses the CLI."""

from __future__ import annotations

import asyncio
import gzip
import io
import json
import tarfile
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgpack
import pytest

from kvstore.api.store import StoreApi
from kvstore.errors import TIMEOUT
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.model.instance_data import AGENT_MANAGED, consul_data
from kvstore.extensions.consul.model.services import instance_of
from kvstore.extensions.consul.snapshot import restore as snapshot_restore
from kvstore.extensions.consul.snapshot.archive import (
    KEY,
    NODE,
    QUERY,
    SERVICE,
    Record,
    encode_record,
    read_archive,
    read_records,
    write_archive,
)
from kvstore.extensions.consul.snapshot.state import StateReader
from kvstore.extensions.consul.storage import write
from kvstore.frontends.grpc.keys import put_op
from kvstore.model.instances import Instance, encode
from kvstore.pb.rpc_pb2 import RangeRequest, TxnRequest
from kvstore.store.member.member import Member
from tests.support.event_loops import on_loop
from tests.support.in_process.frontend_users import Users
from tests.support.time_limits import until_async
from tests.unit.extensions.consul.api import ConsulClient, json_of, serving


def node_of(api: ConsulClient) -> Member:
    return api.opened.world.registries["a"].member


async def save(api: ConsulClient) -> bytes:
    response = await api(**{"Accept-Encoding": "identity"}).request("GET", "snapshot")
    assert response.status == 200, response.text
    return response.body


async def values(api: ConsulClient) -> dict[str, bytes]:
    keys = await api.get("kv/?keys")
    return {key: (await api.request("GET", f"kv/{key}?raw")).body for key in keys}


async def new_session(api: ConsulClient, **fields: Any) -> str:
    return json_of(await api.request("PUT", "session/create", fields))["ID"]


async def add_query(api: ConsulClient, name: str, **fields: Any) -> str:
    query = {"Name": name, "Service": {"Service": "web"}, **fields}
    return json_of(await api.request("POST", "query", query))["ID"]


def archive_of(*records: Record) -> bytes:
    return write_archive([encode_record(each) for each in records], 1, 1, 0)


def packed(state: bytes, **replaced: bytes) -> bytes:
    """Returns an archive of `state` with correct checksums, before `replaced` is applied."""
    files = {"meta.json": b"{}", "state.bin": state}
    sums = "".join(f"{sha256(data).hexdigest()}  {name}\n" for name, data in files.items())
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w:gz") as archive:
        for name, data in {**files, "SHA256SUMS": sums.encode(), **replaced}.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            archive.addfile(entry, io.BytesIO(data))
    return output.getvalue()


@on_loop
async def test_restore_replaces_only_consul_data(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        node, registry = node_of(api), api.opened.world.registries["a"].service
        await api.put("kv/changed?flags=18446744073709551615", b"\xff\x00")
        await api.put("kv/deleted", b"1")
        await api.put("kv/same", b"1")
        query = await add_query(api, "saved")
        checks = [{"CheckID": each, "TTL": "60s", "Status": "passing"} for each in "xy"]
        await api.register("web", Port=80, Checks=checks)
        await api.register("fixed", Port=81)
        await api.put("agent/service/maintenance/fixed?enable=true&reason=repair")
        external = {"Node": "db/1", "Address": "10.0.0.1", "Service": {"Service": "db"}}
        await api.put("catalog/register", external)
        await registry.register(Instance("default", "before", "1", "10.0.0.2", {"main": 1}))
        archive, statuses = await save(api), await api.statuses()

        await api.put("kv/changed", b"2")
        await api.request("DELETE", "kv/deleted")
        await api.put("kv/added", b"2")
        await api.request("DELETE", f"query/{query}")
        await add_query(api, "added")
        await api.put("agent/service/deregister/web")
        await api.register("fixed", Port=82, Check={"TTL": "60s"})
        await api.register("added")
        await api.put("catalog/deregister", {"Node": "db/1"})
        await api.put("catalog/register", {"Node": "added", "Address": "10.0.0.3"})
        await registry.register(Instance("default", "after", "1", "10.0.0.2", {"main": 1}))
        imported = instance_of({"Service": "copy", "Port": 1}, "10.0.0.4")
        await registry.register(imported._replace(extra={**imported.extra, "imported_from": "x"}))
        await write(
            StoreApi(node), TxnRequest(success=[put_op(b"/consul/kv0", b"x"), put_op(b"app", b"x")])
        )
        before = node.revision

        await api.put("snapshot", archive)
        assert await values(api) == {"changed": b"\xff\x00", "deleted": b"1", "same": b"1"}
        changed, deleted, same = await api.get("kv/?recurse")
        assert changed["Flags"] == 2**64 - 1
        assert min(changed["ModifyIndex"], deleted["ModifyIndex"]) > before > same["ModifyIndex"]
        assert [each["ID"] for each in await api.get("query")] == [query]
        services = await api.get("catalog/services")
        assert sorted(services) == ["after", "before", "copy", "db", "fixed", "web"]
        nodes = {each["Node"] for each in await api.get("catalog/nodes")}
        assert "db/1" in nodes and "added" not in nodes
        assert await api.statuses() == statuses
        assert (await api.get("agent/service/fixed"))["Port"] == 81
        others = [await StoreApi(node).range(RangeRequest(key=k)) for k in (b"/consul/kv0", b"app")]
        assert [each.kvs[0].mod_revision for each in others] == [before, before]

        restored = node.revision
        await api.put("snapshot", archive)
        assert node.revision == restored


@on_loop
async def test_ttl_checks_restart_and_expired_checks_stay_critical(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        catalog = api.opened.world.registries["a"].catalog
        await api.register("old", Check={"CheckID": "old", "TTL": "2s", "Status": "passing"})
        await until_async(
            lambda: any(x.silent for s in catalog.services.values() for x in s.instances())
        )
        checks = [{"CheckID": each, "TTL": "20s", "Status": "passing"} for each in "xy"]
        await api.register("web", Checks=checks)
        archive = await save(api)
        await api.put("snapshot", archive_of())
        assert await api.statuses() == {}
        await api.put("snapshot", archive)
        await asyncio.sleep(1)
        assert (await api.statuses())["old"] == "critical"
        await asyncio.sleep(12)  # two sweeps for checks without a lease
        assert await api.statuses() == {"old": "critical", "x": "passing", "y": "passing"}
        await asyncio.sleep(12)
        assert set((await api.statuses()).values()) == {"critical"}
        await api.put("agent/check/pass/old")
        assert (await api.statuses())["old"] == "passing"


@on_loop
async def test_sessions_keep_their_locks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving(tmp_path) as api:
        old = await new_session(api, LockDelay="0s")
        ephemeral = await new_session(api, Behavior="delete")
        for key in ("leader", "released", "raced"):
            await api.put(f"kv/{key}?acquire={old}", b"old")
        await api.put(f"kv/ephemeral?acquire={ephemeral}", b"old")
        await add_query(api, "ephemeral", Session=ephemeral)
        query = await add_query(api, "taken")
        archive = await save(api)

        for each in (old, ephemeral):
            await api.put(f"session/destroy/{each}")
        new = await new_session(api)
        await api.put(f"kv/leader?acquire={new}", b"new")
        await api.put(f"kv/unsaved?acquire={new}", b"new")
        await api.request("DELETE", "kv/released")
        await api.request("DELETE", "kv/raced")
        await api.request("DELETE", f"query/{query}")
        await add_query(api, "taken", Session=new)
        kept = await add_query(api, "kept", Session=new)
        apply = snapshot_restore.Restore.apply

        async def lock_and_apply(restore: snapshot_restore.Restore) -> None:
            await api.put(f"kv/raced?acquire={new}", b"new")
            await apply(restore)

        monkeypatch.setattr(snapshot_restore.Restore, "apply", lock_and_apply)
        response = await api.request("PUT", "snapshot", archive)
        assert response.status == 200 and "skipped 2 keys" in response.headers["Warning"]
        holders = {each["Key"]: each.get("Session") for each in await api.get("kv/?recurse")}
        assert holders == {"leader": new, "raced": new, "unsaved": new, "released": None}
        assert await values(api) == {key: b"new" if holders[key] else b"old" for key in holders}
        assert [each["ID"] for each in await api.get("session/list")] == [new]
        assert {each["ID"] for each in await api.get("query")} == {query, kept}


@on_loop
async def test_invalid_archives_change_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = Record(KEY, b"first", b"x")
    valid = archive_of(first)
    state = read_archive(valid)
    native = encode(Instance("default", "web", "1", "10.0.0.1", {"main": 1}))
    header = {"LastIndex": 1, "Format": "kvstore", "Version": 1, "Records": 0}
    query = {"ID": "other", "Service": {"Service": "web"}}
    endless = {"checks": [{"definition": {"id": "check", "ttl_s": 10**15}}]}
    cases = [
        (b"", "empty or truncated"),
        (b"plain text", "not a valid gzip file"),
        (valid[:-4], "empty or truncated"),
        (valid + valid, "data follows the end"),
        (gzip.compress(b"x" * 600), "not a valid tar file"),
        (gzip.compress(b""), "meta.json is missing"),
        (gzip.compress(bytes(5_000_000), 1), "too large"),
        (packed(state, **{"state.bin": state[:-1]}), "do not match"),
        (packed(state, **{"../x": b""}), "unexpected entry '../x'"),
        (packed(state[:-1]), "state.bin is malformed"),
        (packed(state + b"\x02"), "data follows the last record"),
        (packed(state.replace(b"\xa3key", b"\xa3raw")), "record 1 is malformed"),
        (packed(msgpack.packb({"LastIndex": 9})), "saved by a Consul server"),
        (packed(msgpack.packb({**header, "Version": 2})), "upgrade kvstore"),
        (packed(msgpack.packb({**header, "Records": 10**9})), "too large"),
        (packed(msgpack.packb({**header, "Nested": {"a": {}}})), "state.bin is malformed"),
        (archive_of(Record(QUERY, b"q", bytes(2_000_000))), "--max-request-bytes"),
        (archive_of(first, Record(NODE, b"n", json.dumps(endless).encode())), "out of range"),
        (archive_of(first, first), "twice"),
        (archive_of(first, Record(KEY, b"large", bytes(2_000_000))), "--max-request-bytes"),
        (archive_of(first, Record(SERVICE, b"web/1", native)), "not registered through the Consul"),
        (archive_of(first, Record(SERVICE, b"../prod/web/1", native)), "is invalid"),
        (archive_of(first, Record(NODE, b"../../x", b"{}")), "not percent-encoded"),
        (archive_of(first, Record(QUERY, b"q", json.dumps(query).encode())), "is malformed"),
    ]
    monkeypatch.setattr(limits, "SNAPSHOT_ARCHIVE_BYTES_MAX", 4_000_000)
    async with serving(tmp_path) as api:
        await api.put("kv/kept", b"x")
        before = node_of(api).revision
        for archive, reason in cases:
            status, text = await api.rejected("snapshot", archive)
            assert status == 400 and text.startswith("nothing was restored") and reason in text
        assert node_of(api).revision == before
        monkeypatch.setattr(limits, "SNAPSHOT_BYTES_MAX", 10)
        assert "kvstore snapshot save" in (await api.rejected("snapshot", method="GET"))[1]


@on_loop
async def test_repeating_a_failed_restore_completes_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive = archive_of(*(Record(KEY, b"%d" % number, b"x") for number in range(100)))
    async with serving(tmp_path) as api:
        await api.put("kv/obsolete", b"x")
        before = node_of(api).revision

        async def fail_second(store: StoreApi, request: TxnRequest) -> int:
            if store.revision > before:
                assert (await api.rejected("snapshot", method="GET"))[0] == 429
                raise TIMEOUT
            return await write(store, request)

        with monkeypatch.context() as patch:
            patch.setattr(snapshot_restore, "write", fail_second)
            status, text = await api.rejected("snapshot", archive)
        assert status == 500 and "partly restored" in text
        assert len(await api.get("kv/?keys")) == limits.RESTORE_BATCH_RECORDS + 1
        await api.put("snapshot", archive)
        assert await api.get("kv/?keys") == sorted(map(str, range(100)))


@on_loop
async def test_snapshot_is_of_one_revision(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving(tmp_path) as api:
        await api.put("kv/first", b"x")
        revision = node_of(api).revision
        records = StateReader.records

        async def write_while_reading(reader: StateReader) -> Any:
            async for each in records(reader):
                await api.register("late")
                yield each

        monkeypatch.setattr(StateReader, "records", write_while_reading)
        response = await api.request("GET", "snapshot")
        assert int(response.headers["X-Consul-Index"]) == revision < node_of(api).revision
        assert list(read_records(read_archive(response.body))) == [Record(KEY, b"first", b"x")]


@on_loop
async def test_operator_endpoints_require_root(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        users = Users(api.opened)
        await users.add("al", b"/")
        await users.enable()
        archive = archive_of(Record(KEY, b"key", b"x"))
        for client in (api, api(**{"X-Consul-Token": await users.token("al")})):
            assert (await client.rejected("snapshot", archive))[0] == 403
            for path in ("snapshot", "snapshot?stale", "operator/autopilot/health"):
                assert (await client.rejected(path, method="GET"))[0] == 403
        root = api(**{"X-Consul-Token": await users.token("root")})
        await root.put("snapshot", archive)
        assert read_archive(await save(root)).endswith(encode_record(Record(KEY, b"key", b"x")))


@on_loop
async def test_services_from_definition_files_belong_to_their_agent(tmp_path: Path) -> None:
    def from_file(name: str) -> Instance:
        instance = instance_of({"Service": name, "Port": 1}, "10.0.0.4")
        return instance._replace(extra={"consul": {**consul_data(instance), AGENT_MANAGED: True}})

    async with serving(tmp_path) as api:
        registry = api.opened.world.registries["a"].service
        await api.register("moved", Port=80)
        before = from_file("before")
        await registry.register(before)
        archive = await save(api)
        saved = [each.name for each in read_records(read_archive(archive)) if each.kind == SERVICE]
        assert [name.partition(b"/")[0] for name in saved] == [b"moved"]
        await registry.register(from_file("after"))
        await api.put("snapshot", archive)
        assert sorted(await api.get("catalog/services")) == ["after", "before", "moved"]
        crafted = archive_of(Record(SERVICE, f"before/{before.id}".encode(), encode(before)))
        assert (await api.rejected("snapshot", crafted))[0] == 400
