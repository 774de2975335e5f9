"""Tests that what the Consul API stores on its own behalf is deleted without any request."""

from __future__ import annotations

import asyncio

import msgpack

from kvstore.api.store import StoreApi
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.component import delete_expired_tokens
from kvstore.extensions.consul.kv.orphans import delete_orphaned_notes
from kvstore.extensions.consul.model.keys import NOTES, ROOT
from kvstore.pb.rpc_pb2 import DeleteRangeRequest
from kvstore.store.member.users import MEMBER, AuthChange
from kvstore.store.statemachine import CommandKind
from tests.support.event_loops import on_loop
from tests.unit.extensions.consul.acl.test_acl import node_of, secured
from tests.unit.extensions.consul.acl.test_faults import record
from tests.unit.extensions.consul.api import json_of, serving
from tests.unit.extensions.mesh.services.test_retention import keys
from tests.unit.store.member.maintenance.test_space_manager import compact
from tests.unit.store.member.nodes import put


@on_loop
async def test_only_expired_tokens_are_deleted(tmp_path):
    async with secured(tmp_path) as root:
        node = node_of(root)
        live = {"token/permanent": 0, "token/valid": node.wall_ms() + 3_600_000}
        tokens = {**live, **{f"token/{n}": 1 for n in range(limits.ACL_SWEEP_RECORDS + 1)}}
        changes = [(key, 0, record(key, expires_ms=at)) for key, at in tokens.items()]
        await node.users.change(AuthChange.ACL, msgpack.packb(changes), MEMBER)
        context = root.opened.apis["a"].context
        await asyncio.gather(*(delete_expired_tokens(context) for _ in range(2)))
        assert {each.key for each in node.users.state.acl.records()} == set(live)


@on_loop
async def test_events_sessions_and_failed_agents_leave_nothing(tmp_path, monkeypatch):
    for name in ("EVENT_TTL_S", "FAILED_AGENT_S", "SESSION_TTL_MIN_S", "SWEEP_S"):
        monkeypatch.setattr(limits, name, 2)
    async with serving(tmp_path) as api:
        node = node_of(api)
        await api.put("event/fire/deploy")
        fields = {"TTL": "2s", "LockDelay": "2s", "Behavior": "delete"}
        session = json_of(await api.request("PUT", "session/create", fields))["ID"]
        await api.put(f"kv/lock?acquire={session}&flags=1", b"v")
        await api.request("POST", "query", {"Session": session, "Service": {"Service": "web"}})
        await api.put("catalog/register", {"Node": "n", "Address": "10.0.0.1", "AgentTTL": "2s"})
        kinds = {key.removeprefix(ROOT).split(b"/")[0] for key in await keys(node, ROOT)}
        assert kinds == {b"events", b"sessions", b"locks", b"notes", b"queries", b"catalog"}
        await asyncio.sleep(10)
        assert await keys(node, b"/") == set()


@on_loop
async def test_flags_of_keys_that_an_etcd_client_deleted_are_removed(tmp_path):
    async with serving(tmp_path) as api:
        node = node_of(api)
        for name in ("deleted", "kept"):
            await api.put(f"kv/{name}?flags=7", b"v")
        request = DeleteRangeRequest(key=b"/consul/kv/deleted").SerializeToString()
        await node.write_async(CommandKind.DELETE_RANGE, request)
        await put(node, b"/other")
        await compact(node)
        await asyncio.sleep(1)
        for prefix in (b"/wrong/", b"/consul/kv/"):
            await delete_orphaned_notes(StoreApi(node), prefix)
            assert await keys(node, NOTES) == {NOTES + b"kept"}
