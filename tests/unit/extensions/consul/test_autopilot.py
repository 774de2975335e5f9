"""Tests autopilot health and member tags. `tests/compat/consul/test_cli.py` kills real members."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from kvstore.errors import TIMEOUT
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.extensions.consul.api import json_of, serving


@on_loop
async def test_health_reflects_each_members_state(tmp_path: Path) -> None:
    async with serving(tmp_path, "a", "b", "c") as api:
        world = api.opened.world
        leader, follower = (await world.leader()).member, (await world.follower()).member
        nodes = [each.member for each in world.registries.values()]
        await until_async(
            lambda: all(len(n.cluster.connected_members) == 2 and n.leader_id for n in nodes)
        )
        api = api(leader.config.name)
        health = await api.get("operator/autopilot/health")
        assert (health["Healthy"], health["FailureTolerance"]) == (True, 1)
        assert [each["Name"] for each in health["Servers"] if each["Leader"]] == [
            leader.config.name
        ]
        assert {each["LastTerm"] for each in health["Servers"]} == {leader.term}
        for member in await api.get("agent/members"):
            assert (member["Tags"]["build"], member["Tags"]["vsn"]) == ("1.22.0:kvstore", "2")

        async def unhealthy_with(report: Any) -> list[str]:
            async def respond(_request: Any) -> Any:
                if isinstance(report, Exception):
                    raise report
                return report

            follower.cluster.register_rpc("raft_position", respond)
            response = await api.request("GET", "operator/autopilot/health")
            found = json_of(response)
            names = [each["Name"] for each in found["Servers"] if not each["Healthy"]]
            expected = (429, False, 0) if names else (200, True, 1)
            assert (response.status, found["Healthy"], found["FailureTolerance"]) == expected
            return names

        id_, term = leader.member_id, leader.term
        assert await unhealthy_with([id_, term, 1, 1, 0, 0]) == []
        no_leader, old_term = [0, term, 1, 1, 0, 0], [id_, term - 1, 1, 1, 0, 0]
        lagging, impaired = [id_, term, -250, 1, 0, 0], [id_, term, 1, 1, 0, 1]
        for report in (no_leader, old_term, lagging, impaired):
            assert await unhealthy_with(report) == [follower.config.name]
        assert await unhealthy_with(TIMEOUT) == [follower.config.name]
