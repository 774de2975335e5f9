"""Eureka heartbeats whose permission check waits for a stalled member."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.event_loops import on_loop
from tests.unit.extensions.eureka.eureka import eureka, record
from tests.unit.extensions.eureka.test_logins import QUICK, two_users
from tests.unit.registry.cluster import Observer, lagging


@pytest.mark.parametrize(
    ("user", "dirty_ms", "delay_s", "code", "statuses"),
    [
        pytest.param("pay", 100, 1, 200, [], id="on time"),
        pytest.param("pay", 100, 2.5, 200, ["DOWN", "UP"], id="late"),
        pytest.param("pay", 200, 1, 404, [], id="on time with newer state"),
        pytest.param("pay", 200, 2.5, 404, ["DOWN"], id="late with newer state"),
        pytest.param("shop", 100, 1, 403, ["DOWN", None], id="denied"),
        pytest.param("shop", 200, 1, 403, ["DOWN", None], id="denied with newer state"),
    ],
)
@on_loop
async def test_a_stall_past_the_grace_period(tmp_path, user, dirty_ms, delay_s, code, statuses):
    async with eureka(tmp_path, "a", "b", logins=QUICK) as client:
        world = client.frontends.world
        leader, follower = await world.leader(), await world.follower()
        users = await two_users(client.frontends)
        owner = {"Authorization": f"Bearer {await users.log_in('pay')}"}
        sender = {"Authorization": f"Bearer {await users.log_in(user)}"}
        lease = {"durationInSecs": 2, "renewalIntervalInSecs": 2}
        instance = record(leaseInfo=lease, lastDirtyTimestamp=100)
        assert (await client.post(instance, headers=owner)).status == 204
        async with lagging(follower):
            await client.post(record(host="other"), headers=owner, member=leader.member.config.name)
            changes = Observer(leader, None)
            await asyncio.sleep(delay_s)
            path, behind = f"apps/PAY/h1?lastDirtyTimestamp={dirty_ms}", follower.member.config.name
            heartbeat = asyncio.create_task(client.put(path, headers=sender, member=behind))
            await asyncio.sleep(4)
            assert not heartbeat.done()
        assert await heartbeat == code
        await asyncio.sleep(0.5)
        seen = [each.after and each.after.instance.status.value for _, each in changes.deltas]
        assert seen == statuses
