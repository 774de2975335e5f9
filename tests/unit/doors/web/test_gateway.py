"""The API gateway endpoints of the HTTP API."""

from __future__ import annotations

from pathlib import Path

from kvstore.doors.grpc.gateway_calls import Caller, Calls
from kvstore.doors.web.table import BASE
from kvstore.pb import gateway_pb2 as pb
from tests.support.site import site
from tests.unit.doors.web.test_services import ask, refused
from tests.unit.store.node.on_loop import on_loop

SERVICE = "/kvstore.gateway.v1.Gateway/"
NOBODY = Caller({}, "", 10.0)


@on_loop
async def test_clients_plans_and_usage(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        calls = Calls(opened.apis["a"].table)
        plan = pb.SetPlanRequest(plan=pb.Plan(name="gold", per_minute=1000))
        await calls.ask(SERVICE + "SetPlan", plan.SerializeToString(), NOBODY)
        create = pb.CreateKeyRequest(client="alice", plan="gold")
        key = pb.CreateKeyResponse.FromString(
            await calls.ask(SERVICE + "CreateKey", create.SerializeToString(), NOBODY)
        ).key
        told = await ask(opened, "GET", f"{BASE}/gateway/keys")
        (client,) = told["keys"]
        assert (client["client"], client["plan"], len(client["keys"])) == ("alice", "gold", 1)
        assert key not in str(told)
        told = await ask(opened, "GET", f"{BASE}/gateway/plans")
        assert told["plans"] == [{"name": "gold", "per_minute": 1000, "services": []}]
        assert await ask(opened, "GET", f"{BASE}/gateway/usage?by=hour&days=1&client=alice") == {
            "usage": [],
            "more": False,
        }
        assert (await refused(opened, "GET", f"{BASE}/gateway/usage?client=a%20b"))[0] == 400
