"""Tests Consul's ACL tokens, roles and policies."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from kvstore.errors import INVALID_AUTH_TOKEN, PERMISSION_DENIED, EtcdError
from kvstore.extensions.consul.acl.access import ANONYMOUS_ID
from kvstore.extensions.consul.acl.rules import parse_rules
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.frontends.http.authentication import HttpAuthenticator
from kvstore.pb import rpc_pb2
from kvstore.registry.authorization import PRINCIPAL
from kvstore.store.member.member import CommandKind
from kvstore.store.member.users import AuthChange, AuthMethod, Principal
from kvstore.store.statemachine.auth.acl import Access, RuleSet
from tests.support.event_loops import on_loop
from tests.support.in_process.fast_path import new_request
from tests.support.in_process.frontend_users import Users
from tests.unit.extensions.consul.acl.test_tokens import with_token
from tests.unit.extensions.consul.api import json_of, serving


def rules(*specs):
    """Returns HCL for specifications such as "key_prefix app/ write"."""
    return "\n".join('{} "{}" {{ policy = "{}" }}'.format(*each.split(" ")) for each in specs)


async def saved(api, path, **fields):
    response = await api.request("PUT", f"acl/{path}", fields)
    assert response.status == 200, response.text
    return json_of(response)


async def client_with(root, name, text, **fields):
    """Returns a client whose token has one new policy. Both are attributes of the client."""
    policy = await saved(root, "policy", Name=name, Rules=text)
    token = await saved(root, "token", Policies=[{"Name": name}], **fields)
    client = with_token(root, token["SecretID"])
    client.policy, client.token = policy, token
    return client


async def status(api, method, path, body=None):
    return (await api.request(method, path, body)).status


@asynccontextmanager
async def secured(directory, *names):
    """Yields a client with a management token."""
    async with serving(directory, *names) as api:
        users = Users(api.opened)
        await users.enable()
        root = with_token(api, await users.long_lived_token("root"))
        root.users = users
        yield root


def node_of(api):
    return next(iter(api.opened.apis.values())).authenticator._member


def test_precedence():
    text = rules(
        "key_prefix  read",
        "key_prefix a/ read",
        "key_prefix a/ write",
        "key_prefix a/b/ deny",
        "key_prefix a/b/ write",
        "key a/b/c read",
        "key_prefix l list",
    )
    merged = RuleSet(parse_rules(text).rules)
    levels = {"r": Access.READ, "w": Access.WRITE, "t": Access.WRITE_PREFIX}
    expected = {
        "x": "r",
        "a/": "rw",
        "a/c": "rwt",
        "a/b/": "",
        "a/b/c": "r",
        "a/b/cd": "",
        "l": "r",
    }
    for name, allowed in expected.items():
        assert allowed == "".join(
            letter for letter, each in levels.items() if merged.allows("key", name.encode(), each)
        ), name
    assert not merged.allows("service", b"x", Access.READ)
    for specs, expected in (
        (["key_prefix  read", "node a deny"], True),
        (["key_prefix  write", "key a deny"], False),
        (["key  read", "key_prefix a read"], False),
    ):
        shared = RuleSet(parse_rules(rules(*specs)).rules)
        assert shared.reads_all("key") == RuleSet((), (shared,)).reads_all("key") == expected


@pytest.mark.parametrize(
    "text",
    [
        '\ufeff# comment\r\nKEY "a" {\r\n  Policy = "READ"\r\n}\r\n',
        'key = {"a" = {policy = "read"}}',
        ' {"key": {"a": {"policy": "read"}}}',
        '{"key": [{"a": [{"policy": "read"}]}], "operator": ""}',
    ],
)
def test_forms_of_a_rule(text):
    assert parse_rules(text) == ([("key", b"a", False, Access.READ)], [])


@pytest.mark.parametrize("text", ["", "\n", "# nothing\n", "{}"])
def test_empty_policy(text):
    assert parse_rules(text) == ([], [])


@on_loop
async def test_managing_records(tmp_path):
    async with secured(tmp_path) as root:
        policy = await saved(root, "policy", Name="p", Rules=rules("key a write"))
        role = await saved(root, "role", Name="r", Policies=[{"ID": policy["ID"]}])
        token = await saved(root, "token", Roles=[{"Name": "r"}], ExpirationTTL="1h")
        path, client = f"token/{token['AccessorID']}", with_token(root, token["SecretID"])
        assert await client.get("acl/token/self") == token
        assert await root.get(f"acl/{path}") == {**token, "SecretID": "<hidden>"}
        assert token["SecretID"] not in repr(node_of(root).users.state.acl)
        assert await root.get("acl/policy/name/P") == policy
        assert len(await root.get(f"acl/tokens?role={role['ID']}")) == 1
        assert (await root.get("acl/token/self"))["Policies"][0]["Name"] == "global-management"
        for target, body, text in (
            ("policy", {"Name": "P"}, "already exists"),
            ("policy", {"Name": "global-management"}, "already exists"),
            ("policy", {"Name": "x", "Rules": rules("node a list")}, "invalid policy 'list'"),
            ("token", {"SecretID": token["SecretID"]}, "already in use"),
            ("token", {"SecretID": token["AccessorID"]}, "already in use"),
            ("token", {"AccessorID": token["AccessorID"]}, "already in use"),
            ("token", {"Policies": [{"Name": "none"}]}, "No such ACL policy"),
            ("token", {"ExpirationTTL": "-1h"}, "must be between"),
            (path, {"ExpirationTTL": "2h"}, "not permitted"),
            ("auth-method", {}, "does not support auth methods"),
        ):
            assert text in (await root.rejected(f"acl/{target}", body))[1]
        typo = await root.request("PUT", "acl/policy", {"Name": "t", "Rules": rules("kye a deny")})
        assert "kye" in typo.headers["Warning"]

        await saved(root, path, **{**await root.get(f"acl/{path}"), "Description": "new"})
        clone = with_token(root, (await saved(root, f"{path}/clone"))["SecretID"])
        await client.put("kv/a")
        assert await status(client, "GET", "acl/tokens") == 403
        assert await status(client, "PUT", "acl/token", {}) == 403
        waiting = asyncio.create_task(
            root.get(f"acl/tokens?index={await root.index('acl/tokens')}")
        )
        assert await status(root, "DELETE", f"acl/{path}") == 200
        assert len(await waiting) == 2
        assert await client.rejected("kv/a") == (403, "ACL not found")
        await clone.put("kv/a")
        await root.request("DELETE", f"acl/policy/{policy['ID']}")
        assert "lacks permission 'key:write' on \"a\"" in (await clone.rejected("kv/a"))[1]
        assert "Policies" not in await root.get("acl/role/name/r")


@on_loop
async def test_keys_and_sessions(tmp_path):
    async with secured(tmp_path) as root:
        text = rules("key_prefix a/ write", "key a/secret deny", "session 127.0.0.1 write")
        app, other = await client_with(root, "app", text), await client_with(root, "other", "")
        for key in ("a/secret", "b"):
            await root.put(f"kv/{key}", b"x")
            assert await status(app, "GET", f"kv/{key}") == 403
        session = json_of(await app.request("PUT", "session/create", {"TTL": "60s"}))["ID"]
        assert json_of(await app.request("PUT", f"kv/a/1?flags=7&acquire={session}")) is True
        assert await app.get("kv/?keys") == ["a/1"]
        assert await status(app, "DELETE", "kv/a/?recurse") == 403
        verbs = ("set", "a/2"), ("get", "b"), ("get-tree", "")
        done = await app.request("PUT", "txn", [{"KV": {"Verb": v, "Key": k}} for v, k in verbs])
        assert {each["KV"]["Key"] for each in json_of(done)["Results"]} == {"a/1", "a/2"}
        gets = [{"KV": {"Verb": "get", "Key": "b"}}, {"KV": {"Verb": "get-tree", "Key": "a/"}}]
        done = await app.request("PUT", "txn", gets)
        assert [each["KV"]["Key"] for each in json_of(done)["Results"]] == ["a/1", "a/2"]
        assert await other.get("session/list") == []
        for verb in ("renew", "destroy"):
            assert await status(other, "PUT", f"session/{verb}/{session}") == 403
            await app.put(f"session/{verb}/{session}")
        assert await root.get("session/list") == []


@on_loop
async def test_services(tmp_path):
    async with secured(tmp_path) as root:
        web = await client_with(root, "web", rules("service web write", "service pay_api write"))
        await root.register("pay-api", Check={"TTL": "60s"})
        for _ in range(3):  # the fast path takes over
            await web.register("web", Checks=[{"TTL": "60s"}, {"TTL": "60s"}])
        await web.put("agent/check/pass/service:web:2")
        for path, body in (
            ("agent/service/register", {"Name": "web", "ID": "pay-api"}),
            ("agent/service/register", {"Name": "pay_api"}),
            ("agent/service/deregister/pay-api", None),
            ("agent/check/fail/service:pay-api", None),
            ("agent/maintenance?enable=true", None),
            (
                "catalog/register",
                {"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "web"}},
            ),
            ("catalog/deregister", {"Node": "127.0.0.1"}),
        ):
            assert await status(web, "PUT", path, body) == 403, (path, body)
        assert await web.get("catalog/services") == {"web": []}
        assert await web.get("health/service/web") == [], "the node is not readable"
        identity = await saved(root, "token", ServiceIdentities=[{"ServiceName": "x"}])
        assert len(await with_token(root, identity["SecretID"]).get("health/service/web")) == 1


@on_loop
async def test_anonymous_token_and_disabled_authentication(tmp_path):
    async with secured(tmp_path) as root:
        anonymous = with_token(root, "")
        await root.register("web")
        assert await anonymous.get("catalog/services") == {}
        await saved(root, f"token/{ANONYMOUS_ID}", Policies=[{"Name": "builtin/global-read-only"}])
        assert await anonymous.get("catalog/services") == {"web": []}
        assert "anonymous token lacks" in (await anonymous.rejected("kv/a"))[1]
        await root.users("AuthDisable")
        await anonymous.put("kv/a")
        assert await status(root, "PUT", "acl/policy", {"Name": "p"}) == 401


@pytest.mark.patches
@on_loop
async def test_expiry(tmp_path, monkeypatch):
    async with secured(tmp_path) as root:
        app = await client_with(root, "app", rules("service web read"), ExpirationTTL="10m")
        node = node_of(root)
        start_ms = node.wall_ms()
        for seconds, expected in ((540, 200), (541, 200), (542, 200), (600, 403)):
            monkeypatch.setattr(type(node), "wall_ms", lambda _, s=seconds: start_ms + s * 1000)
            assert await status(app, "GET", "catalog/services") == expected
        assert len(await root.get("acl/tokens")) == 1
        await saved(root, "token")
        assert node.users.state.acl.get(f"token/{app.token['AccessorID']}") is None


@on_loop
async def test_entries_are_authorized_when_they_are_applied(tmp_path):
    """A lagging member may propose any of these."""
    async with secured(tmp_path) as root:
        app, node = (
            await client_with(root, "app", rules("key a write") + '\nacl = "write"'),
            node_of(root),
        )
        token = AuthMethod.ACL, f"token/{app.token['AccessorID']}", app.token["CreateIndex"]

        async def error_of(write):
            try:
                await write
            except EtcdError as error:
                return error

        def put(key, *names):
            needs = tuple(("key", each, Access.WRITE) for each in names)
            principal = Principal(*token, needs, ((b"/consul/", b"/consul0"),))
            payload = rpc_pb2.PutRequest(key=key).SerializeToString()
            return error_of(node.write_async(CommandKind.PUT, payload, principal))

        assert await put(b"/consul/kv/a", b"a") is None
        assert await put(b"/consul/kv/a") == PERMISSION_DENIED
        assert await put(b"/consul/kv/a", b"a", b"b") == PERMISSION_DENIED
        assert await put(b"/other", b"a") == PERMISSION_DENIED
        disable = node.users.change(AuthChange.DISABLE, b"", Principal(*token))
        assert await error_of(disable) == PERMISSION_DENIED
        calls = InProcessCalls(next(iter(root.opened.apis.values())).table)
        caller = CallerInfo({"token": app.token["SecretID"]}, "", None)
        read = calls.call("/etcdserverpb.KV/Range", rpc_pb2.RangeRequest(key=b"/other"), caller)
        assert await error_of(read) == INVALID_AUTH_TOKEN
        await saved(app, f"policy/{app.policy['ID']}", Name="app", Rules=rules("key a read"))
        assert await put(b"/consul/kv/a", b"a") == PERMISSION_DENIED
        await root.request("DELETE", f"acl/{token[1]}")
        await saved(root, "token", AccessorID=app.token["AccessorID"])
        assert await put(b"/consul/kv/a", b"a") == INVALID_AUTH_TOKEN


@pytest.mark.integration
@on_loop
async def test_no_request_fails_while_policies_change(tmp_path):
    async with secured(tmp_path, "a", "b", "c") as root:
        names = await asyncio.gather(
            *(status(root(m), "PUT", "acl/role", {"Name": "r"}) for m in "abc")
        )
        assert sorted(names) == [200, 500, 500]
        app = await client_with(root("a"), "app", rules("key_prefix a write"))

        async def write(member):
            for number in range(8):
                await app(member).put(f"kv/a{member}", number)

        async def change(member):
            for number in range(4):
                text = rules("key_prefix a write", f"key {member}{number} read")
                await saved(root(member), f"policy/{app.policy['ID']}", Name="app", Rules=text)

        await asyncio.gather(*map(write, "abc"), *map(change, "bc"))
        await root("a").request("DELETE", f"acl/token/{app.token['AccessorID']}")
        assert [await status(app(each), "GET", "kv/aa") for each in "abc"] == [403] * 3


@pytest.mark.parametrize("sends_token", [False, True])
@on_loop
async def test_only_a_valid_token_identifies_while_auth_is_disabled(
    tmp_path, monkeypatch, sends_token
):
    """The principal goes into the audit log and into writes, which a later state may authorize."""
    async with secured(tmp_path) as root:
        client = await client_with(root, "p", rules("key a write"), ExpirationTTL="1h")
        await saved(root, f"token/{ANONYMOUS_ID}", Policies=[{"Name": "p"}])
        await root.users("AuthDisable")
        authenticator = HttpAuthenticator(root.opened.apis["a"].authenticator)
        request = new_request()
        token = client.token["SecretID"] if sends_token else ""
        await authenticator.authenticate(request, token, acl=True)
        assert (PRINCIPAL.get() is not None) == sends_token
        monkeypatch.setattr(node_of(root), "wall_ms", lambda: 1 << 60)
        await authenticator.authenticate(request, token, acl=True)
        assert PRINCIPAL.get() is None
