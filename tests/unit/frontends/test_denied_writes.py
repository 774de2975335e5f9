"""Writes to one key run in order, so denied requests must not delay those behind them."""

import asyncio

import pytest

from kvstore.extensions.consul import app as consul
from kvstore.extensions.eureka import app as eureka
from tests.support.event_loops import on_loop
from tests.support.in_process.frontend_users import Users
from tests.support.in_process.frontends import http_frontends
from tests.unit.frontends.test_stalled_renewals import DATA_CENTER, Client

CHECKS = [{"CheckID": each, "TTL": "1h", "Status": "passing"} for each in ("one", "two")]
CONSUL = [
    ("PUT", "/v1/agent/service/register", {"Name": "web", "Checks": CHECKS}),
    ("PUT", "/v1/agent/service/deregister/web"),
    ("PUT", "/v1/agent/service/maintenance/web?enable=true"),
    ("PUT", "/v1/agent/check/deregister/one"),
    ("PUT", "/v1/agent/maintenance?enable=true"),
]


def eureka_registration(dirty_ms):
    instance = {
        "instanceId": "one",
        "app": "SHOP",
        "hostName": "10.0.0.1",
        "ipAddr": "10.0.0.1",
        "dataCenterInfo": {"@class": DATA_CENTER, "name": "MyOwn"},
        "lastDirtyTimestamp": dirty_ms,
    }
    return "POST", "/eureka/apps/SHOP", {"instance": instance}


EUREKA = [
    eureka_registration(5),
    eureka_registration(1),
    ("DELETE", "/eureka/apps/SHOP/one"),
    ("PUT", "/eureka/apps/SHOP/one/status?value=DOWN"),
    ("PUT", "/eureka/apps/SHOP/one/metadata?rack=r2"),
]


@pytest.mark.patches
@pytest.mark.parametrize(("api", "requests"), [(consul, CONSUL), (eureka, EUREKA)])
@on_loop
async def test_a_denied_request_holds_no_key_while_it_waits(tmp_path, monkeypatch, api, requests):
    async with http_frontends(tmp_path, api.make_app, "a", "b", "c") as opened:
        follower = await opened.world.follower()
        users = Users(opened)
        await users.add("guest", b"guest/")
        await users.enable()
        name = follower.member.config.name
        guest, owner = [Client(opened, name, await users.token(each)) for each in ("guest", "root")]
        assert (await owner.http(*requests[0])).status in (200, 204)
        run, waited = follower.service.writes.run, []

        async def observed(keys, attempt, **options):
            async def observe():
                marker = asyncio.get_running_loop().call_soon(waited.append, request)
                try:
                    return await attempt()
                finally:
                    marker.cancel()

            return await run(keys, observe, **options)

        monkeypatch.setattr(follower.service.writes, "run", observed)
        for request in requests:
            assert (await guest.http(*request)).status == 403, request
        assert waited == []
