"""An instance that reports a problem stays registered, and never gets its old status back first."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import msgpack
import pytest

from kvstore import errors
from kvstore.model.instances import Status
from kvstore.registry.health import expiry
from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.support.sizes import nightly
from tests.unit.extensions.consul.api import serving
from tests.unit.registry.cluster import Observer, lagging, payment, registry_cluster


def statuses(observer):
    return [delta.after and delta.after.instance.status for _, delta in observer.deltas]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("request_", "missed"),
    [
        ("report", "applied"),
        ("report", "unapplied"),
        ("register", "applied"),
        ("warn", "unapplied"),
        nightly("register", "unapplied"),
        nightly("warn", "applied"),
    ],
)
@on_loop
async def test_through_a_follower_that_stalls_past_the_grace_period(tmp_path, request_, missed):
    async with serving(tmp_path, "a", "b") as consul:
        world = consul.opened.world
        leader, follower = await world.leader(), await world.follower()
        api, service = consul(follower.member.config.name), follower.service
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
        await asyncio.sleep(3 if missed == "applied" else 0)
        async with lagging(follower):
            await asyncio.sleep(0 if missed == "applied" else 3)
            changes = Observer(leader)
            pending = asyncio.create_task(send())
            await asyncio.sleep(4.5)
            assert statuses(changes) == [Status.DEGRADED] * (missed == "applied")
        await pending
        await asyncio.sleep(1.5)
        assert statuses(changes) == [Status.DEGRADED]
        await asyncio.sleep(1.5)
        assert statuses(changes) == [Status.DEGRADED, Status.DOWN]
        assert request_ != "report" or changes.events() == ["recovered", "unhealthy"]
        assert not leader.member.renewals.extending


@on_loop
async def test_a_canceled_report_does_not_keep_the_instance(tmp_path):
    async with registry_cluster(tmp_path, "a", "b") as cluster:
        leader, follower = await cluster.leader(), await cluster.follower()
        instance = payment(1, ttl_s=2, grace_s=2)
        await follower.service.register(instance)
        await leader.catalog.catch_up()
        changes = Observer(leader)
        async with lagging(follower):
            await asyncio.sleep(3)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(follower.service.report(instance.name, Status.DEGRADED), 1)
            await asyncio.sleep(4.5)
            assert statuses(changes) == [Status.DOWN, None]


@pytest.mark.parametrize("request_", ["report", "register"])
@on_loop
async def test_repeating_a_problem_is_a_heartbeat(tmp_path, request_):
    async with registry_cluster(tmp_path, "a", "b") as cluster:
        leader, follower = await cluster.leader(), await cluster.follower()
        service = follower.service
        instance = payment(1, ttl_s=2, grace_s=60, reported=Status.DEGRADED)
        lease = (await service.register(instance)).entry.lease
        await leader.catalog.catch_up()
        changes = Observer(leader)

        async def send():
            if request_ == "report":
                return await service.report(instance.name, Status.DEGRADED)
            return (await service.register(instance)).entry

        for pause_s in (3, 1.5, 1.5, 1.5):
            await asyncio.sleep(pause_s)
            assert (await send()).lease == lease
        async with lagging(follower):
            await leader.member.kv.write_batch_async([])
            pending = asyncio.create_task(send())
            await asyncio.sleep(4)
        await pending
        assert statuses(changes) == [Status.DOWN, Status.DEGRADED]


@on_loop
async def test_simultaneous_reports_share_a_peer_request(tmp_path):
    async with registry_cluster(tmp_path, "a", "b") as cluster:
        leader, service = await cluster.leader(), (await cluster.follower()).service
        instances = [payment(number, ttl_s=60) for number in range(50)]
        await asyncio.gather(*map(service.register, instances))
        handlers, method = runtime_of(leader.member)._rpc_handlers, "lease_renew_extend_no_wait"
        handler = handlers[method] = Mock(wraps=handlers[method])
        await asyncio.gather(*(service.report(each.name, Status.DOWN) for each in instances))
        handler.assert_called_once()
        assert len(msgpack.unpackb(*handler.call_args.args)) == 50


@pytest.mark.patches
@on_loop
async def test_a_report_that_arrives_while_the_expiry_is_written(tmp_path, monkeypatch):
    writing = asyncio.Event()

    async def slowly(*arguments, submit=expiry.submit_health, **options):
        writing.set()
        await asyncio.sleep(0.25)
        return await submit(*arguments, **options)

    async with serving(tmp_path, "a", "b") as consul:
        leader, follower = await consul.opened.world.leader(), await consul.opened.world.follower()
        api = consul(follower.member.config.name)
        await api.register("payment", Check={"TTL": "2s", "Status": "passing"})
        await leader.catalog.catch_up()
        changes = Observer(leader)
        monkeypatch.setattr(expiry, "submit_health", slowly)
        async with lagging(follower):
            await leader.member.kv.write_batch_async([])
            await writing.wait()
            pending = asyncio.create_task(api.put("agent/check/warn/service:payment"))
            await asyncio.sleep(3)
        await pending
        await asyncio.sleep(1)
        assert statuses(changes) == [Status.DOWN, Status.DEGRADED]


@pytest.mark.integration
@pytest.mark.patches
@pytest.mark.parametrize("failure", ["conflict", "timeout"])
@on_loop
async def test_a_report_that_overtakes_the_expiry(tmp_path, monkeypatch, failure):
    writing = asyncio.Event()

    async def slowly(*arguments, submit=expiry.submit_health, **options):
        if not writing.is_set():
            writing.set()
            await asyncio.sleep(0.25)
            if failure == "timeout":
                raise errors.TIMEOUT
        return await submit(*arguments, **options)

    async with registry_cluster(tmp_path, "a") as cluster:
        leader = await cluster.leader()
        instance = payment(1, ttl_s=4, grace_s=60)
        await leader.service.register(instance)
        changes = Observer(leader)
        monkeypatch.setattr(expiry, "submit_health", slowly)
        await writing.wait()
        await leader.service.report(instance.name, Status.DEGRADED)
        await asyncio.sleep(3.9)
        assert statuses(changes) == [Status.DEGRADED]
        await asyncio.sleep(1.1)
        assert statuses(changes) == [Status.DEGRADED, Status.DOWN]


def lose_first_forwarded_renewal(leader):
    handlers, lost = runtime_of(leader.member)._rpc_handlers, asyncio.Event()

    async def serve(payload, handler=handlers["lease_renew_as"]):
        if not lost.is_set():
            lost.set()
            await asyncio.Event().wait()
        return await handler(payload)

    handlers["lease_renew_as"] = serve
    return lost


@on_loop
async def test_a_lost_renewal_is_not_repeated_after_its_request_has_ended(tmp_path):
    async with registry_cluster(tmp_path, "a", "b") as cluster:
        leader, follower = await cluster.leader(), await cluster.follower()
        lease = (await follower.service.register(payment(1, ttl_s=2, grace_s=60))).entry.lease
        await leader.catalog.catch_up()
        changes, lost = Observer(leader), lose_first_forwarded_renewal(leader)
        with follower.member.renewals.keeping_alive((lease,), None):
            await lost.wait()
        await asyncio.sleep(10)
        assert statuses(changes) == [Status.DOWN]


@on_loop
async def test_a_lost_renewal_is_repeated_while_its_request_waits(tmp_path):
    async with registry_cluster(tmp_path, "a", "b") as cluster:
        leader, follower = await cluster.leader(), await cluster.follower()
        lease = (await follower.service.register(payment(1, ttl_s=6, grace_s=60))).entry.lease
        await leader.catalog.catch_up()
        changes, lost = Observer(leader), lose_first_forwarded_renewal(leader)
        with follower.member.renewals.keeping_alive((lease,), None):
            await asyncio.sleep(15)
        assert lost.is_set()
        assert statuses(changes) == []
