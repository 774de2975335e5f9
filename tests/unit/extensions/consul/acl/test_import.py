"""Tests the ACL import with records that Consul 1.7 cannot produce on demand."""

from __future__ import annotations

import asyncio
from copy import deepcopy
from types import SimpleNamespace
from uuid import uuid4

import pytest

from kvstore.agent.importer.http_client import SourceClient, SourceCredentials, SourceResponse
from kvstore.cli.exits import CliError
from kvstore.cli.service_output.import_report import ImportReporter
from kvstore.extensions.consul.importer.acls import AclImporter
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.pb.consul_pb2 import ImportAclResponse
from tests.support.consul.fake import fake_consul
from tests.support.event_loops import on_loop
from tests.unit.extensions.consul.acl.test_acl import client_with, rules, secured, status
from tests.unit.extensions.consul.acl.test_tokens import with_token


async def copy(root, policies, tokens, *, roles=(), on_get=None, accepted=(), reporter=None):
    """With `on_get`, which runs before each request to the source, copies as --follow does."""
    pages = {
        "acl/tokens": tokens,
        "acl/roles": roles,
        "acl/policies": policies,
        "catalog/datacenters": ["dc1"],
        "agent/self": {"DebugConfig": {"ACLResolverSettings": {"ACLDefaultPolicy": "allow"}}},
        **{f"acl/policy/{each['ID']}": each for each in policies},
        **{f"acl/token/{each['AccessorID']}": each for each in tokens},
    }
    calls = InProcessCalls(next(iter(root.opened.apis.values())).table)
    caller = CallerInfo({"authorization": await root.users.log_in("root")}, "", None)

    async def get(path, **_options):
        if on_get:
            await on_get(path)
        return SourceResponse(200, {}, deepcopy(pages[path.removeprefix("/v1/")]))

    async def call(unary):
        path, request = "/kvstore.consul.v1.Consul/ImportAcl", unary.request.SerializeToString()
        return ImportAclResponse.FromString(await calls.call_raw(path, request, caller))

    source, client = SimpleNamespace(get=get, base_url="http://consul"), SimpleNamespace(call=call)
    reporter = reporter or ImportReporter("simple", dry_run=False, accepted=accepted)
    await AclImporter(source, client, reporter, dry_run=False, follow=bool(on_get)).copy()
    return reporter


def token_for(secret, *policies):
    fields = {"CreateTime": "2020-01-01T00:00:00Z", "Policies": list(policies)}
    return {"AccessorID": str(uuid4()), "SecretID": secret, **fields}


@on_loop
async def test_legacy_mode_is_a_warning(capsys):
    async with fake_consul() as consul:
        consul.error_response = 500, "The ACL system is currently in legacy mode."
        http = SourceClient(consul.url, SourceCredentials())
        assert await AclImporter(http, None, None, dry_run=False).copy() == {}
        await http.close()
    assert "ACLs are not imported" in capsys.readouterr().err


@pytest.mark.integration
@on_loop
async def test_only_complete_and_valid_tokens_work(tmp_path, capsys):
    good, bad = (
        {"ID": str(uuid4()), "Name": name, "Rules": rules(f"key k {level}", "node db deny")}
        for name, level in (("good", "write"), ("bad", "never"))
    )
    variants = {
        "s-login": {"AuthMethod": "kubernetes"},
        "s-node": {"NodeIdentities": [{"NodeName": "n", "Datacenter": "dc1"}]},
        "s-expired": {"ExpirationTime": "1970-01-01T01:00:00.001+01:00"},
        "s-templated": {"TemplatedPolicies": [{"TemplateName": "builtin/dns"}]},
        "s-partial": {"Policies": [good, bad]},
        "s-rejected": {"ServiceIdentities": [{"ServiceName": "no name"}]},
    }
    common = {"CreateTime": "2020-01-01T00:00:00Z", "Policies": [good]}
    tokens = [
        {"AccessorID": str(uuid4()), "SecretID": secret, **common, **fields}
        for secret, fields in variants.items()
    ]

    async def working():
        return [x for x in variants if await status(with_token(root, x), "PUT", "kv/k") == 200]

    async with secured(tmp_path) as root:
        own = await client_with(root, "own", rules("key k write"))
        await copy(root, [good, bad], tokens)
        assert await working() == ["s-login", "s-node"]
        output = "".join(capsys.readouterr())
        for text in ("4 left out", "cannot log in", "default_policy is allow", "node rules"):
            assert text in output
        assert not [secret for secret in variants if secret in output]
        await copy(root, [good], tokens[:1])
        assert await working() == ["s-login"]
        assert await status(own, "PUT", "kv/k") == 200


@on_loop
async def test_revocations_do_not_wait_for_a_long_copy(tmp_path, capsys):
    allow, deny = (
        {"ID": str(uuid4()), "Name": level, "Rules": rules(f"key k {level}")}
        for level in ("write", "deny")
    )
    deleted, narrowed, last = (token_for(x, allow) for x in ("deleted", "narrowed", "last"))
    tokens = [deleted, narrowed, *(token_for(f"s{n}", allow) for n in range(8)), last]
    policies, seen = [allow, deny], []
    reporter = ImportReporter("simple", dry_run=False)

    async def working():
        names = "deleted", "narrowed", "last"
        return [x for x in names if await status(with_token(root, x), "PUT", "kv/k") == 200]

    async def on_get(path):
        if path.startswith("/v1/acl/token/"):
            await asyncio.sleep(0.6)
            seen.append(await working())
        if len(seen) == 3 and deleted in tokens:
            with pytest.raises(CliError, match="not all ACLs"):
                reporter.check_left_out()
            tokens.remove(deleted)
            narrowed["Policies"].append(deny)
            tokens.append(tokens.pop(0))

    async with secured(tmp_path) as root:
        await copy(root, policies, tokens, on_get=on_get, reporter=reporter)
        reporter.check_left_out()
        assert seen[2] == ["deleted", "narrowed"] and seen[6] == []
        assert await working() == ["last"]
        assert "ACLs: 13 copied\n" in capsys.readouterr().err


@on_loop
async def test_policy_with_ignored_restrictions_needs_acceptance(tmp_path):
    text = rules("key k write") + '\nPartition "default" { key "k" { policy = "deny" } }'
    policy = {"ID": str(uuid4()), "Name": "p", "Rules": text}
    tokens = [token_for("secret", policy)]
    async with secured(tmp_path) as root:
        (await copy(root, [policy], tokens, accepted=["policy p"])).check_left_out()
        assert await status(with_token(root, "secret"), "PUT", "kv/k") == 200
        reporter = await copy(root, [policy], tokens)
        assert await status(with_token(root, "secret"), "PUT", "kv/k") == 403
        with pytest.raises(CliError, match="--accept='policy p'"):
            reporter.check_left_out()


@pytest.mark.integration
@pytest.mark.parametrize("field", ["Policies", "Roles"])
@on_loop
async def test_an_outdated_copy_suspends_its_tokens(tmp_path, field):
    text = rules("key k write", "key own/k read") + '\noperator = "read"'
    policy = {"ID": str(uuid4()), "Name": "p", "Rules": text}
    role = {"ID": str(uuid4()), "Name": "r", "Policies": [policy]}
    role["ServiceIdentities"] = [{"ServiceName": "web"}]
    linked = policy if field == "Policies" else role
    async with secured(tmp_path) as root:
        await copy(root, [policy], [], roles=[role])
        own = {"Name": "taken", "Rules": rules("key_prefix own/ write")}
        await root.request("PUT", "acl/policy", own)
        await root.request("PUT", "acl/role", {"Name": "taken"})
        token = {"Policies": [{"Name": "taken"}], "SecretID": str(uuid4())}
        token.setdefault(field, []).append({"ID": linked["ID"]})
        await root.request("PUT", "acl/token", token)
        client, count = with_token(root, token["SecretID"]), len(await root.get("acl/policies"))

        async def writable():
            keys = "k", "own/k", "own/other"
            return [x for x in keys if await status(client, "PUT", f"kv/{x}") == 200]

        assert await writable() == ["k", "own/other"]
        linked["Name"] = "taken"
        for _ in range(2):
            await copy(root, [policy], [], roles=[role])
            assert await writable() == []
        # Another record takes the name that the outdated copy still has.
        other = {"ID": str(uuid4()), "Name": "p" if linked is policy else "r", "Rules": ""}
        policies, roles = (
            ([policy, other], [role]) if linked is policy else ([policy], [role, other])
        )
        await copy(root, policies, [], roles=roles)
        assert await writable() == []
        linked["Name"] = "free"
        await copy(root, [policy], [], roles=[role])
        assert await writable() == ["k", "own/other"]
        assert len(await root.get("acl/policies")) == count
