"""The API gateway endpoints of the HTTP API."""

from __future__ import annotations

import time
from pathlib import Path

from kvstore.extensions.mesh.quotas.names import usage_key
from kvstore.extensions.mesh.quotas.usage import DAY_MS, add, day_of
from kvstore.extensions.ui.request import BASE
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.pb import gateway_pb2 as pb
from tests.support.event_loops import on_loop
from tests.support.ui.site import site
from tests.unit.extensions.ui.test_services import fetch_error, fetch_json
from tests.unit.store.member.nodes import put

SERVICE = "/kvstore.gateway.v1.Gateway/"
ANONYMOUS = CallerInfo({}, "", 10.0)


@on_loop
async def test_clients_plans_and_usage(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        calls = InProcessCalls(opened.apis["a"].table)
        plan = pb.SetPlanRequest(plan=pb.Plan(name="gold", per_minute=1000))
        await calls.call_raw(SERVICE + "SetPlan", plan.SerializeToString(), ANONYMOUS)
        create = pb.CreateKeyRequest(client="alice", plan="gold")
        key = pb.CreateKeyResponse.FromString(
            await calls.call_raw(SERVICE + "CreateKey", create.SerializeToString(), ANONYMOUS)
        ).key
        body = await fetch_json(opened, "GET", f"{BASE}/gateway/keys")
        (client,) = body["keys"]
        assert (client["client"], client["plan"], len(client["keys"])) == ("alice", "gold", 1)
        assert key not in str(body)
        body = await fetch_json(opened, "GET", f"{BASE}/gateway/plans")
        assert body["plans"] == [{"name": "gold", "per_minute": 1000, "services": []}]
        assert await fetch_json(
            opened, "GET", f"{BASE}/gateway/usage?by=hour&days=1&client=alice"
        ) == {
            "usage": [],
            "more": False,
        }
        assert (await fetch_error(opened, "GET", f"{BASE}/gateway/usage?client=a%20b"))[0] == 400


@on_loop
async def test_usage_needs_no_round_trip_to_the_leader_for_each_day(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        node, now_ms = (await opened.world.leader()).member, int(time.time() * 1000)
        days = [day_of(now_ms - back * DAY_MS) for back in (0, 80)]
        for day in days:
            for client in ("al", "alice"):
                await put(node, usage_key(day, client), add(b"", 0, 1, 0))
        rounds = node._runtime.core.rounds
        for query, clients in (("", ("al", "alice")), ("client=al", ("al",))):
            started = rounds.started
            body = await fetch_json(opened, "GET", f"{BASE}/gateway/usage?{query}")
            listed = [(each["day"], each["client"]) for each in body["usage"]]
            assert listed == [(day, client) for day in days for client in clients]
            assert rounds.started - started < 10
