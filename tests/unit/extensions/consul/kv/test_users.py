"""Tests that Consul KV access follows roles when authentication is enabled."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from kvstore.extensions.consul.app import make_app
from tests.support.event_loops import on_loop
from tests.support.in_process.frontend_users import Users
from tests.support.in_process.frontends import http_frontends


@on_loop
async def test_permissions(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        users = Users(frontends)
        keys = b"/consul/kv/app/"
        await users.add("al", keys)
        additional = [b"/kvstore/consul/" + each for each in (b"notes/app/", b"locks/app/")]
        await users.add("bo", keys, *additional, b"/kvstore/consul/sessions/")
        await frontends.put("/v1/kv/app/x?flags=1", data=b"x")
        await frontends.put("/v1/kv/other", data=b"x")
        query = {"Name": "secret", "Service": {"Service": "web", "Tags": ["plan-b"]}}
        await frontends.request("POST", "/v1/query", json=query)
        await users.add("cy", b"/kvstore/services/default/web/")
        web = {"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}}
        await frontends.put("/v1/agent/service/register", json=web)
        await users.enable()

        async def ask(method: str, path: str, token: str, **options: Any) -> tuple[int, str]:
            headers = {"X-Consul-Token": token} if token else {}
            response = await frontends.request(method, f"/v1/{path}", headers=headers, **options)
            return response.status, response.text

        assert await ask("GET", "kv/app/x", "nonsense") == (403, "ACL not found")
        for method, path in (("GET", "kv/app/x"), ("PUT", "kv/app/x"), ("PUT", "session/create")):
            status, text = await ask(method, path, "")
            assert (status, text[:19]) == (403, "Permission denied: "), path
        assert await ask("GET", "kv/?keys", "") == (200, "[]")
        assert await ask("GET", "kv/?recurse", "") == (404, "")
        assert await ask("GET", "query/secret/explain", "") == (404, "Query not found")
        assert (await ask("GET", "query/secret/execute", ""))[0] == 200

        al = await users.token("al")
        assert await ask("GET", "kv/?keys", al) == (200, '["app/x"]')
        assert (await ask("GET", "kv/other", al))[0] == 403
        for verb, key, expected in (
            ("get", "app/x", 200),
            ("get", "other", 409),
            ("get-tree", "app", 409),  # although al may read every key that it has
        ):
            operation = {"KV": {"Verb": verb, "Key": key}}
            assert (await ask("PUT", "txn", al, json=[operation]))[0] == expected
        # Permission on the value is enough, even if another user has set flags.
        assert await ask("PUT", "kv/app/x", al, data=b"y") == (200, "true")
        assert await ask("DELETE", "kv/app/x", al) == (200, "true")
        assert await ask("DELETE", "kv/app/?recurse", al) == (200, "true")
        assert (await ask("DELETE", "kv/?recurse", al))[0] == 403
        assert (await ask("PUT", "kv/app/x?flags=1", al))[0] == 403
        assert (await ask("PUT", "session/create", al))[0] == 403
        set_both = [{"KV": {"Verb": "set", "Key": key}} for key in ("app/y", "other")]
        status, text = await ask("PUT", "txn", al, json=set_both)
        (error,) = json.loads(text)["Errors"]
        assert (status, error["OpIndex"], error["What"][:17]) == (409, 1, "Permission denied")

        bo = await users.token("bo")
        session = json.loads((await ask("PUT", "session/create", bo))[1])["ID"]
        assert await ask("PUT", f"kv/app/x?flags=1&acquire={session}", bo) == (200, "true")
        assert (await ask("PUT", f"session/renew/{session}", bo))[0] == 200
        for other in (al, ""):
            assert (await ask("PUT", f"session/destroy/{session}", other))[0] == 403
        assert await ask("PUT", f"session/destroy/{session}", bo) == (200, "true")

        # A member invalidates sessions regardless of who may write them.
        on_check = {"Checks": ["service:web"]}
        assert (await ask("PUT", "session/create", al, json={"Checks": ["other"]}))[0] == 403
        assert (await ask("PUT", "session/create", bo, json=on_check))[0] == 200
        index = (await frontends.get("/v1/session/list")).headers["X-Consul-Index"]
        assert (await ask("PUT", "agent/check/fail/service:web", await users.token("cy")))[0] == 200
        assert await ask("GET", f"session/list?index={index}&wait=30s", bo) == (200, "[]")
