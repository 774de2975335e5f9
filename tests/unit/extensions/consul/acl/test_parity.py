"""Cases that the ACL tests with a real Consul and real clients have found."""

from __future__ import annotations

from tests.support.event_loops import on_loop
from tests.unit.extensions.consul.acl.test_acl import client_with, rules, secured, status
from tests.unit.extensions.consul.api import serving


@on_loop
async def test_check_operation_needs_the_named_and_the_actual_service(tmp_path):
    async def run(verb, check_id, service_id, name):
        check = {"Node": "n", "CheckID": check_id, "ServiceID": service_id, "ServiceName": name}
        return await status(web, "PUT", "txn", [{"Check": {"Verb": verb, "Check": check}}])

    async with secured(tmp_path) as root:
        web = await client_with(root, "web", rules("service web write"))
        for name in ("web", "db"):
            body = {"Node": "n", "Address": "10.0.0.1", "Service": {"Service": name}}
            body["Check"] = {"CheckID": name, "ServiceID": name}
            assert await status(root, "PUT", "catalog/register", body) == 200
        for verb in ("set", "delete"):
            assert await run(verb, "web", "web", "db") == 409
            assert await run(verb, "db", "web", "web") == 409
            assert await run(verb, "web", "web", "web") == 200
        assert await run("set", "new", "db", "web") == 409
        assert await run("delete", "missing", "missing", "web") == 200


@on_loop
async def test_repeated_content_type_is_accepted(tmp_path):
    """Terraform's provider adds the header to requests that already have it."""
    headers = [("Content-Type", "application/octet-stream"), ("Content-Type", "application/json")]
    value = b"\r\nContent-Type: a\r\nContent-Type: b\r\n\r\n"
    async with serving(tmp_path) as api:
        for body in (value, value * 5000, value):
            put = await api.opened.request("PUT", "/v1/kv/k", data=body, headers=headers)
            got = await api.opened.request(
                "GET", "/v1/kv/k?raw", headers=[*headers, ("Accept-Encoding", "identity")]
            )
            assert (put.status, got.body) == (200, body)


@on_loop
async def test_filtered_service_names_need_no_node_permission(tmp_path):
    async with secured(tmp_path) as root:
        web = await client_with(root, "web", rules("service web read"))
        node = {"Node": "n", "Address": "10.0.0.1", "NodeMeta": {"rack": "1"}}
        for name in ("web", "db"):
            await root.put("catalog/register", {**node, "Service": {"Service": name}})
        for query in ("node-meta=rack:1", "filter=ServicePort==0"):
            assert await web.get(f"catalog/services?{query}") == {"web": []}
            assert await web.get(f"catalog/service/web?{query}") == []
