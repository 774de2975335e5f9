"""An instance that reports a problem stays registered, and never gets its old status back first."""

from __future__ import annotations

import asyncio

import pytest

from kvstore.model.instances import Status
from tests.unit.extensions.consul.api import serving
from tests.unit.registry.cluster import Observer, lagging, payment, registry_cluster
from tests.unit.store.node.on_loop import in_simulated_time


def statuses(observer):
    return [delta.after and delta.after.instance.status for _, delta in observer.deltas]


@pytest.mark.parametrize("expiry", ["applied", "unapplied"])
@pytest.mark.parametrize("request_", ["report", "register", "warn"])
@in_simulated_time
async def test_through_a_follower_that_stalls_past_the_grace_period(tmp_path, request_, expiry):
    async with serving(tmp_path, "a", "b", "c") as consul:
        world = consul.opened.world
        leader, follower = await world.leader(), await world.follower()
        api, service = consul(follower.node.config.name), follower.service
        instance = payment(1, ttl_s=2, grace_s=2)
        send = {
            "report": lambda: service.report(instance.name, Status.DEGRADED),
            "register": lambda: service.register(instance._replace(reported=Status.DEGRADED)),
            "warn": lambda: api.put("agent/check/warn/service:payment"),
        }[request_]
        if request_ == "warn":
            await api.register("payment", Check={"TTL": "2s", "Status": "passing"})
        else:
            await service.register(instance)
        await asyncio.sleep(3 if expiry == "applied" else 0)
        async with lagging(follower):
            await asyncio.sleep(0 if expiry == "applied" else 3)
            changes = Observer(leader)
            pending = asyncio.create_task(send())
            await asyncio.sleep(4.5)
            assert statuses(changes) == [Status.DEGRADED] * (expiry == "applied")
        await pending
        await asyncio.sleep(1.5)
        assert statuses(changes) == [Status.DEGRADED]
        await asyncio.sleep(1.5)
        assert statuses(changes) == [Status.DEGRADED, Status.DOWN]
        assert request_ != "report" or changes.events() == ["recovered", "unhealthy"]
        assert not leader.node.renewals.extending


@in_simulated_time
async def test_a_canceled_report_does_not_keep_the_instance(tmp_path):
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        leader, follower = await cluster.leader(), await cluster.follower()
        instance = payment(1, ttl_s=2, grace_s=2)
        await follower.service.register(instance)
        changes = Observer(leader)
        async with lagging(follower):
            await asyncio.sleep(3)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(follower.service.report(instance.name, Status.DEGRADED), 1)
            await asyncio.sleep(4.5)
            assert statuses(changes) == [Status.DOWN, None]


@pytest.mark.parametrize("older_leader", [False, True])
@pytest.mark.parametrize("request_", ["report", "register"])
@in_simulated_time
async def test_repeating_a_problem_is_a_heartbeat(tmp_path, request_, older_leader):
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        leader, follower = await cluster.leader(), await cluster.follower()
        if older_leader:
            del leader.node.runtime._rpc_handlers["lease_extend_as"]
        service = follower.service
        instance = payment(1, ttl_s=2, grace_s=60, reported=Status.DEGRADED)
        lease = (await service.register(instance)).entry.lease
        changes = Observer(leader)

        async def send():
            if request_ == "report":
                return await service.report(instance.name, Status.DEGRADED)
            return (await service.register(instance)).entry

        for pause_s in (3, 1.5, 1.5, 1.5):
            await asyncio.sleep(pause_s)
            assert (await send()).lease == lease
        async with lagging(follower):
            await leader.node.write_batch_async([])
            pending = asyncio.create_task(send())
            await asyncio.sleep(4)
        await pending
        assert statuses(changes) == [Status.DOWN, Status.DEGRADED]
