"""The mesh's endpoints of the HTTP API, for a user who may read only one namespace."""

from __future__ import annotations

import json
from pathlib import Path

from kvstore.extensions.mesh.traffic_stats import (
    Callee,
    RequestStats,
    TrafficReport,
    report_key,
    write_report,
)
from tests.support.event_loops import on_loop
from tests.support.in_process.frontend_users import Users
from tests.support.ui.site import site
from tests.unit.extensions.mesh.builders import document
from tests.unit.extensions.ui.test_permissions import QUICK, bearer
from tests.unit.extensions.ui.test_services import fetch_error, fetch_json
from tests.unit.store.member.nodes import put


@on_loop
async def test_mesh_lists_show_only_the_users_namespace(tmp_path: Path) -> None:
    report = write_report(TrafficReport(2.0, {Callee("api.pay", 80): RequestStats({"2xx": 4})}))
    async with site(tmp_path, logins=QUICK) as opened:
        (registry,) = opened.world.registries.values()
        for namespace in ("pay", "shop"):
            rule = document("dr", "host: api", namespace=namespace)
            await put(registry.member, rule.key, json.dumps(rule.written).encode())
            await put(registry.member, report_key(namespace, "web", "1"), report.encode())
        users = Users(opened)
        await users.add(
            "pay", b"/kvstore/mesh/destinationrule/pay/", b"/kvstore/figures/namespaces/pay/"
        )
        await users.enable()
        headers = bearer(await users.token("pay"))
        body = await fetch_json(opened, "GET", "/api/v1/mesh/policies", headers=headers)
        assert [each["metadata"]["namespace"] for each in body["policies"]] == ["pay"]
        body = await fetch_json(opened, "GET", "/api/v1/mesh/calls", headers=headers)
        assert [each["caller"] for each in body["calls"]] == ["web.pay"]
        for name in ("calls", "policies"):
            path = f"/api/v1/mesh/{name}?namespace=shop"
            assert (await fetch_error(opened, "GET", path, headers=headers))[0] == 403
