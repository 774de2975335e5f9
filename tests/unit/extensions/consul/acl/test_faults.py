"""Tests Consul's ACLs with caches, lagging members, large policies and the audit log."""

from __future__ import annotations

import asyncio
import random
import tracemalloc
from dataclasses import replace
from unittest.mock import Mock

import msgpack
import pytest

from kvstore.extensions.audit.http_requests import audit_middleware
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.acl.access import ANONYMOUS_ID
from kvstore.extensions.consul.acl.rules import service_identity
from kvstore.extensions.consul.acl.store import AclStore
from kvstore.extensions.consul.app import make_app
from kvstore.frontends.grpc.in_process import CallerInfo
from kvstore.pb.rpc_pb2 import AlarmRequest
from kvstore.registry.authorization import PRINCIPAL
from kvstore.store.member.member import CommandKind
from kvstore.store.member.users import MEMBER, AuthChange
from kvstore.store.statemachine.auth.acl import NO_ACLS, Access, AclRecord, Rule, RuleSet
from tests.support.event_loops import on_loop
from tests.unit.extensions.consul.acl.test_acl import (
    client_with,
    node_of,
    rules,
    saved,
    secured,
    status,
)
from tests.unit.extensions.consul.acl.test_tokens import with_token
from tests.unit.extensions.consul.api import ConsulClient, json_of
from tests.unit.frontends.test_new_credentials import secured as secured_cluster
from tests.unit.registry.cluster import lagging

READ_ALL = rules(*(f"{each}_prefix  read" for each in ("key", "node", "service", "session")))


def record(key, own_rules=(), links=(), expires_ms=0):
    return AclRecord(key, f"alias of {key}", msgpack.packb(own_rules), links, expires_ms, "{}")


async def root_of(cluster):
    return with_token(ConsulClient(cluster.frontends), await cluster.users.long_lived_token("root"))


def test_shared_rules_equal_merged_rules():
    choice, names = random.Random(1).choice, (b"", b"a", b"ab", b"abc", b"a\xff", b"b")
    levels = Access.READ, Access.WRITE, Access.WRITE, Access.WRITE, Access.DENY
    for _ in range(500):
        every = [
            Rule(choice(("key", "node")), choice(names), choice((True, False)), choice(levels))
            for _ in range(12)
        ]
        merged, shared = (
            RuleSet(every),
            RuleSet(every[:4], (RuleSet(every[4:8]), RuleSet(every[8:]))),
        )
        for name in names:
            assert shared.match("key", name) == merged.match("key", name)
            under = [each + end for each in names if each.startswith(name) for end in (b"", b"z")]
            expected = all(merged.allows("key", each, Access.WRITE) for each in under)
            assert shared.allows("key", name, Access.WRITE_PREFIX) == expected


def test_tokens_do_not_copy_a_large_policy():
    policy = record("p", [Rule("key", b"%d" % each, True, Access.READ) for each in range(1000)])
    table = NO_ACLS.after("p", 0, policy)
    tokens = [record("t", service_identity(f"s{each}"), ("p",)) for each in range(100)]
    tracemalloc.start()
    try:
        merged = [table.rules_of(each) for each in tokens]
        assert tracemalloc.get_traced_memory()[0] < 2_000_000
    finally:
        tracemalloc.stop()
    assert table.rules_of(tokens[0]) is merged[0]
    assert merged[0].allows("key", b"7", Access.READ)


@on_loop
async def test_link_names(tmp_path):
    async with secured(tmp_path) as root:
        identities = [{"ServiceName": "web"}]
        await saved(
            root, "role", Description='"Name": "x', ServiceIdentities=identities, Name="Ops"
        )
        assert (await saved(root, "token", Roles=[{"Name": "ops"}]))["Roles"][0]["Name"] == "Ops"


@pytest.mark.patches
@on_loop
async def test_concurrent_writes_while_many_tokens_have_expired(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "ACL_WRITE_ATTEMPTS", 3)
    async with secured(tmp_path) as root:
        expired = [(f"token/{n}", 0, record(f"token/{n}", expires_ms=1)) for n in range(1000)]
        await node_of(root).users.change(AuthChange.ACL, msgpack.packb(expired), MEMBER)
        writes = (status(root, "PUT", "acl/token", {}) for _ in range(20))
        assert set(await asyncio.gather(*writes)) == {200}
        assert len(list(node_of(root).users.state.acl.records())) < 1000


@on_loop
async def test_a_certificate_without_a_user_gets_the_anonymous_token(tmp_path):
    async with secured(tmp_path) as root:
        await saved(root, f"token/{ANONYMOUS_ID}", Policies=[{"Name": "builtin/global-read-only"}])
        find = root.opened.apis["a"].authenticator.find_with_acl
        for name, user in (("root", "root"), ("client.dc1.consul", f"token/{ANONYMOUS_ID}")):
            assert find(CallerInfo({}, "", None, name)).user == user


@on_loop
async def test_audit_events(tmp_path):
    log = Mock()

    def audited_app(context):
        app = make_app(context)
        audit = audit_middleware(log, context.access)
        return replace(app, middlewares=[*app.middlewares, audit])

    async with secured_cluster(tmp_path, audited_app) as cluster:
        root = await root_of(cluster)
        app = await client_with(root, "app", 'acl = "write"')
        await saved(app, f"token/{ANONYMOUS_ID}", Policies=[{"Name": "builtin/global-read-only"}])
        _, actor, _, _, fields = log.record.call_args.args
        assert actor[2:] == (f"token/{app.token['AccessorID']}", "acl-token")
        for client, is_rate_limited in ((app, False), (with_token(root, ""), True)):
            assert await status(client, "PUT", "txn", b"{") == 400
            assert log.record.call_args.kwargs["anonymous"] == is_rate_limited
        assert fields["policies"] == ["builtin/global-read-only"]
        secret = app.token["SecretID"]
        for method in ("GET", "PUT", "DELETE"):
            await app.request(method, f"acl/token/{secret}", {"SecretID": secret})
        assert secret not in repr(log.record.call_args_list)


@on_loop
async def test_a_replaced_secret_stops_working_on_a_lagging_member(tmp_path):
    async with secured_cluster(tmp_path) as cluster:
        app = await client_with(await root_of(cluster), "app", READ_ALL)
        PRINCIPAL.set(MEMBER)
        async with cluster.lagging():
            store = AclStore(cluster.frontends.apis["a"].context)
        await store.save("token", app.token["AccessorID"], {"SecretID": "new"}, importing=True)
        assert await status(app("b"), "GET", "catalog/services") == 403


@pytest.mark.integration
@on_loop
async def test_consistent_reads_on_a_stalled_member(tmp_path):
    async with secured_cluster(tmp_path) as cluster:
        root = await root_of(cluster)
        await root.register("web")
        await root.put("kv/a")
        await root.put("session/create")
        paths = (
            "kv/?keys&",
            "session/list?",
            "catalog/services?",
            "health/service/web?",
            "catalog/nodes?",
        )
        for number, path in enumerate(paths):
            async with cluster.lagging():
                app = await client_with(root, f"p{number}", READ_ALL)
            assert await app("b").get(path)
            async with cluster.lagging():
                await saved(root, f"policy/{app.policy['ID']}", Name=f"p{number}")
            response = await app("b").request("GET", f"{path}consistent")
            assert response.text.strip() in ("", "[]", "{}"), path


@on_loop
async def test_blocked_queries_get_their_own_permissions(tmp_path):
    async with secured(tmp_path) as root:
        for path, change in (
            ("health/service/web?", lambda n: root.register("web", ID=f"private{n}")),
            ("catalog/services?", lambda n: root.register(f"private{n}")),
            ("kv/?keys&", lambda n: root.put(f"kv/private{n}")),
        ):
            await change(0)
            clients = [await client_with(root, f"{path[0]}{n}", READ_ALL) for n in range(3)]
            query = f"{path}index={await root.index(path)}"
            blocked = asyncio.gather(*(each.request("GET", query) for each in clients * 3))
            await asyncio.sleep(0.1)
            await root.request("DELETE", f"acl/token/{clients[0].token['AccessorID']}")
            await root.request("DELETE", f"acl/policy/{clients[1].policy['ID']}")
            await change(1)
            seen = [
                each.status == 200 and "private" in str(json_of(each)) for each in await blocked
            ]
            assert seen == [False, False, True] * 3


@on_loop
async def test_permissions_can_be_removed_while_the_store_is_full(tmp_path):
    async with secured(tmp_path) as root:
        app = await client_with(root, "app", rules("service web write"))
        await app.register("web", Check={"TTL": "60s"})
        alarm = AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE")
        await node_of(root).write_async(CommandKind.ALARM, alarm.SerializeToString(), MEMBER)
        assert "space" in (await root.rejected("kv/a"))[1]
        await app.put("agent/check/pass/service:web")
        await saved(root, f"policy/{app.policy['ID']}", Name="app")
        assert await status(app, "PUT", "agent/check/fail/service:web") == 403
        assert await status(root, "DELETE", f"acl/token/{app.token['AccessorID']}") == 200


@on_loop
async def test_a_deleted_token_learns_no_check_status_from_a_lagging_member(tmp_path):
    async with secured(tmp_path, "a", "b", "c") as root:
        leader, follower = await root.opened.world.leader(), await root.opened.world.follower()
        ahead = root(leader.member.config.name)
        client = await client_with(ahead, "p", rules("session_prefix  write"))
        behind = client(follower.member.config.name)
        await behind.put("session/create")
        async with lagging(follower):
            await ahead.request("DELETE", f"acl/token/{client.token['AccessorID']}")
            await ahead.put(
                "catalog/register", {"Node": "n", "Address": "n", "Check": {"Name": "c"}}
            )
        response = await behind.request("PUT", "session/create", {"Node": "n", "NodeChecks": ["c"]})
        assert response.status == 403
