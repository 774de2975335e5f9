"""Eureka writes through a member that has not applied another member's acknowledged write."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

from tests.support.event_loops import on_loop
from tests.unit.extensions.eureka.eureka import eureka, record
from tests.unit.registry.cluster import Observer, lagging


@on_loop
async def test_writes_are_based_on_the_current_state(tmp_path: Path) -> None:
    async with eureka(tmp_path, "a", "b") as client:
        world = client.frontends.world
        leader, follower = await world.leader(), await world.follower()
        ahead, behind = leader.member.config.name, follower.member.config.name

        async def register(member: str, host: str, **fields: Any) -> None:
            response = await client.post(record(host=host, **fields), member=member)
            assert response.status == 204

        async def status(host: str) -> str:
            await leader.catalog.catch_up()
            return str((await client.instance(f"PAY/{host}", member=ahead))["status"])

        # Removing an override also sets the status.
        await register(ahead, "released", status="UP")
        path = "apps/PAY/released/status"
        async with lagging(follower):
            assert await client.put(f"{path}?value=OUT_OF_SERVICE", member=ahead) == 200
        assert await client.delete(f"{path}?value=DOWN", member=behind) == 200
        assert await status("released") == "DOWN"

        # A delayed registration does not replace a newer one.
        async with lagging(follower):
            await register(ahead, "delayed", status="DOWN", lastDirtyTimestamp=300)
        await register(behind, "delayed", status="UP", lastDirtyTimestamp=200)
        assert await status("delayed") == "DOWN"

        # A heartbeat finds the instance's new lease.
        await register(ahead, "renewed", leaseInfo={"durationInSecs": 90})
        async with lagging(follower):
            await register(ahead, "renewed", leaseInfo={"durationInSecs": 80})
        assert await client.put("apps/PAY/renewed", member=behind) == 200


@on_loop
async def test_the_newest_of_overlapping_registrations_wins(tmp_path: Path) -> None:
    async with eureka(tmp_path, "a", "b", "c") as client:
        for host, members in {"one": "aaa", "three": "abc", "reversed": "cba"}.items():
            records = [record(host=host, lastDirtyTimestamp=n) for n in range(900, 0, -100)]
            responses = await asyncio.gather(
                *(client.post(each, member=members[n % 3]) for n, each in enumerate(records))
            )
            assert {each.status for each in responses} == {204}
            await client.frontends.world.registries["a"].catalog.catch_up()
            assert (await client.instance(f"PAY/{host}"))["lastDirtyTimestamp"] == "900"


@on_loop
async def test_an_expired_instance_is_not_up_while_it_registers_as_starting(tmp_path):
    async with eureka(tmp_path, "a", "b") as client:
        world = client.frontends.world
        leader, follower = await world.leader(), await world.follower()
        ahead, behind = leader.member.config.name, follower.member.config.name
        lease = {"durationInSecs": 10, "renewalIntervalInSecs": 5}
        await client.post(record(host="one", leaseInfo=lease), member=ahead)
        await asyncio.sleep(11)
        seen = []
        async with lagging(follower):
            await client.post(record(host="other"), member=ahead)
            leader.catalog.follow(
                "test",
                lambda deltas: seen.extend(each.after.instance.status.value for each in deltas),
                events_only=True,
            ).start()
            again = record(host="one", leaseInfo=lease, status="STARTING")
            registration = asyncio.create_task(client.post(again, member=behind))
            await asyncio.sleep(1)
        assert (await registration).status == 204
        await asyncio.sleep(6)  # past the old grace period
        assert seen == ["STARTING"]


@on_loop
async def test_removing_an_override_does_not_revive_an_expired_instance(tmp_path):
    async with eureka(tmp_path, "a", "b") as client:
        world = client.frontends.world
        leader, follower = await world.leader(), await world.follower()
        await client.post(record(host="one", leaseInfo={"durationInSecs": 10}))
        async with lagging(follower):
            await asyncio.sleep(11)
            changes = Observer(leader, None)
            path, behind = "apps/PAY/one/status?value=DOWN", follower.member.config.name
            removal = asyncio.create_task(client.request("DELETE", path, member=behind))
            await asyncio.sleep(1)
        assert (await removal).status == 200
        assert not changes.deltas
