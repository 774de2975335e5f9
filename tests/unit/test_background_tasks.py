"""Runs each task that deletes or fails something on a member whose state is outdated.

In each case, the member sees something that is due for removal, which has since recovered.
"""

from __future__ import annotations

import asyncio
import re
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import patch

import msgpack
import pytest

from kvstore.extensions.consul import limits
from kvstore.extensions.consul.acl.store import AclStore
from kvstore.extensions.consul.kv.orphans import delete_orphaned_notes
from kvstore.extensions.mesh.services import retention
from kvstore.extensions.zookeeper.reaper import SCAN_INTERVAL_S
from kvstore.pb.rpc_pb2 import AuthUserAddRequest, CompactionRequest, DeleteRangeRequest, PutRequest
from kvstore.registry import limits as registry_limits
from kvstore.store.member.users import MEMBER, AuthChange
from kvstore.store.statemachine import CommandKind
from kvstore.store.statemachine.features import TEAMS
from kvstore.store.statemachine.znodes.types import Create, CreateMode, Delete, Reap, SetData
from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.extensions.consul.acl.test_acl import secured
from tests.unit.extensions.consul.acl.test_faults import record
from tests.unit.extensions.consul.api import json_of, serving
from tests.unit.extensions.consul.sessions.test_lock_delays import acquire, session
from tests.unit.extensions.mesh.services import test_retention as mesh
from tests.unit.extensions.zookeeper import test_sessions as zookeeper
from tests.unit.extensions.zookeeper.bridge import test_bridge as bridge
from tests.unit.extensions.zookeeper.sessions import node_of
from tests.unit.registry.cluster import (
    Observer,
    beating,
    lagging,
    payment,
    register,
    registry_cluster,
)
from tests.unit.registry.health import test_checker as checks
from tests.unit.store.member.nodes import get, grant, put

ROOT = Path(__file__).resolve().parents[2]
YEAR_MS = 365 * 86_400_000
NODE = {"Node": "n", "Address": "10.0.0.1"}

CASES = {
    "store/member/core.py": "test_deposed_leader_expires_and_compacts_nothing",
    "store/member/maintenance/maintenance.py": "test_deposed_leader_expires_and_compacts_nothing",
    "store/member/maintenance/space_manager.py": "test_deposed_leader_expires_and_compacts_nothing",
    "store/member/maintenance/team_upkeep.py": "test_token_is_deleted_by_the_earliest_clock",
    "registry/health/expiry.py": "test_deposed_leader_expires_and_compacts_nothing",
    "registry/health/checker.py": "test_replaced_checker_reports_nothing",
    "extensions/consul/checks/expiry.py": "test_consul_reaper_spares_what_has_recovered",
    "extensions/consul/sessions/checks.py": "test_consul_reaper_spares_what_has_recovered",
    "extensions/consul/kv/orphans.py": "test_cleanups_spare_rewritten_records",
    "extensions/consul/acl/store.py": "test_cleanups_spare_rewritten_records",
    "extensions/mesh/services/retention.py": "test_cleanups_spare_rewritten_records",
    "extensions/zookeeper/tree.py": "test_zookeeper_reaper_spares_nodes_in_use",
    "extensions/zookeeper/bridge/registrar.py": "test_bridge_does_not_repeat_an_undone_removal",
    "extensions/zookeeper/bridge/nodes.py": "test_bridge_does_not_repeat_an_undone_removal",
    "extensions/backups/job.py": "extensions/backups/test_schedule.py "
    "test_retention_deletes_only_predecessors",
    "agent/importer/importer.py": "../process/agent/test_import.py "
    "test_importer_spares_an_instance_that_has_changed",
    "agent/kubernetes/publisher.py": "agent/kubernetes/test_publisher.py "
    "test_service_taken_over_just_before_its_deletion_survives",
    "agent/registration.py": "../process/agent/test_registration_owner.py "
    "test_the_agent_leaves_its_successor_alone",
}
"""The test of each module's tasks, after its file if that is not this one."""

WITHOUT_SUCH_TASKS = {
    # They write on behalf of a request or of a task above.
    *("extensions/consul/snapshot/restore.py", "extensions/mesh/services/traffic.py"),
    *("extensions/mesh/services/identity.py", "extensions/mesh/services/identity_store.py"),
    *("extensions/zookeeper/session.py", "frontends/grpc/authentication.py"),
    *("frontends/grpc/keys.py", "registry/changes.py", "registry/health/reserve.py"),
    *(
        "registry/health/heartbeats.py",
        "store/member/membership/membership.py",
        "store/member/key_values.py",
    ),
    *("extensions/consul/catalog/registration.py", "store/member/users.py"),
    *("store/member/writes/admission.py", "api/store.py"),
    *("frontends/grpc/services/tokens.py", "extensions/mesh/services/addresses.py"),
    # It only clears an alarm, after a majority has just confirmed its history.
    "store/member/maintenance/corruption_checker.py",
    # They only add or update.
    *("extensions/mesh/ext_authz/grant_server.py", "extensions/mesh/ext_authz/usage_recorder.py"),
    "server/root_password.py",
    # Their `MEMBER` is a kind of certificate.
    *("cli/tls_examples.py", "server/local.py"),
}


def test_every_task_is_documented_and_has_a_case():
    writes = re.compile(
        r"import .*\bMEMBER\b|^    MEMBER,$|write_batch(_async)?\(|submit_health\(", re.M
    )
    writers = {
        str(path.relative_to(ROOT / "kvstore"))
        for path in (ROOT / "kvstore").rglob("*.py")
        if "statemachine" not in path.parts and writes.search(path.read_text())
    }
    assert writers - WITHOUT_SUCH_TASKS - CASES.keys() == set()
    page = (ROOT / "docs/internals/background-tasks.md").read_text()
    table = page.partition("## Outdated state")[2].partition("## ")[0]
    assert set(re.findall(r"`kvstore/(\S+)`", table)) == CASES.keys()
    for case in CASES.values():
        file, _, name = case.rpartition(" ")
        assert f"def {name}(" in (ROOT / "tests/unit" / (file or __file__)).read_text()


@asynccontextmanager
async def consul(directory, serving=serving):
    """Yields the leader's API, the leader and the follower."""
    async with serving(directory, "a", "b") as api:
        leader, follower = await api.opened.world.leader(), await api.opened.world.follower()
        yield api(leader.member.config.name), leader, follower


def move_clock(node, ahead_ms):
    wall_ms = node.wall_ms
    node.wall_ms = lambda: wall_ms() + ahead_ms


@pytest.mark.patches
@pytest.mark.parametrize("notices", [True, False])
@on_loop
async def test_consul_reaper_spares_what_has_recovered(tmp_path, monkeypatch, notices):
    """Unless the follower `notices` that it lags, only the conditions of its writes protect."""
    monkeypatch.setattr(limits, "SWEEP_S", 1)
    monkeypatch.setattr(limits, "FAILED_AGENT_S", 30)
    async with consul(tmp_path) as (api, _, follower):
        db = {**NODE, "SkipNodeUpdate": True, "Service": {"Service": "db"}}
        await api.put("catalog/register", {**NODE, "AgentTTL": "2s"})
        await api.put("catalog/register", db)
        check = {"CheckID": "up", "TTL": "1h", "DeregisterCriticalServiceAfter": "1m"}
        await api.register("web", Check=check)

        async def has_failed():
            return (await api.get("health/node/n"))[0]["Status"] == "critical"

        await until_async(has_failed)
        await asyncio.sleep(2)
        async with lagging(follower):
            await api.put("catalog/register", {**NODE, "AgentTTL": "1h"})
            await api.put("agent/check/pass/up")
            holder = await session(api, Node="n")
            assert await acquire(api, "primary", holder)
            clock = follower.member.clock
            if not notices:
                monkeypatch.setattr(follower.catalog, "catch_up", skip_once(follower.catalog))
            monkeypatch.setattr(follower.member, "clock", lambda: clock() + 100)
            move_clock(follower.member, 100_000)
            await asyncio.sleep(3)
        await asyncio.sleep(4)
        assert len(await api.get("health/service/db?passing")) == 1
        assert len(await api.get("health/service/web?passing")) == 1
        assert (await api.get("kv/primary"))[0]["Session"] == holder


def skip_once(catalog):
    """Returns a `catch_up` whose first call returns at once, as if the lag began just after it."""
    calls, catch_up = [], catalog.catch_up

    async def once():
        calls.append(None)
        if len(calls) > 1:
            await catch_up()

    return once


@pytest.mark.patches
@on_loop
async def test_failed_agent_is_removed_by_the_earliest_clock(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "SWEEP_S", 1)
    async with consul(tmp_path) as (api, leader, follower):
        await api.put("catalog/register", {**NODE, "AgentTTL": "2s", "Service": {"Service": "db"}})
        await asyncio.sleep(4)
        for member, left in ((leader, 1), (follower, 0)):
            move_clock(member.member, YEAR_MS)
            await asyncio.sleep(3)
            assert len(await api.get("health/service/db")) == left
        assert "n" not in [each["Node"] for each in await api.get("catalog/nodes")]


@pytest.mark.patches
@on_loop
async def test_token_is_deleted_by_the_earliest_clock(tmp_path):
    async with registry_cluster(tmp_path, "a", "b") as cluster:
        leader, follower = (await cluster.leader()).member, (await cluster.follower()).member
        await leader.maintenance.features.demand(TEAMS)
        user = AuthUserAddRequest(name="pay", options={"no_password": True})
        await leader.users.change(AuthChange.USER_ADD, user.SerializeToString(), MEMBER)
        token = ["pay", "pay", b"hash", 3600, leader.wall_ms() + 3_600_000]
        await leader.users.change(AuthChange.TOKEN_CREATE_EXPIRING, msgpack.packb(token), MEMBER)
        for member, left in ((leader, ["pay"]), (follower, [])):
            move_clock(member, YEAR_MS)
            await asyncio.sleep(3)
            assert list(leader.users.state.tokens) == left


@pytest.mark.patches
@on_loop
async def test_fast_clock_deletes_nothing_while_the_other_clocks_do_not_respond(tmp_path):
    async def too_slow(_request):
        await asyncio.sleep(2)

    async with registry_cluster(tmp_path, "a", "b") as cluster:
        member, follower = (await cluster.leader()).member, await cluster.follower()
        await member.maintenance.features.demand(TEAMS)
        user = AuthUserAddRequest(name="pay", options={"no_password": True})
        await member.users.change(AuthChange.USER_ADD, user.SerializeToString(), MEMBER)
        token = ["pay", "pay", b"hash", 3600, member.wall_ms() + 3_600_000]
        await member.users.change(AuthChange.TOKEN_CREATE_EXPIRING, msgpack.packb(token), MEMBER)
        follower.member.cluster.register_rpc("wall_clock", too_slow)
        move_clock(member, YEAR_MS)
        await asyncio.sleep(5)
        assert list(member.users.state.tokens) == ["pay"]


@pytest.mark.patches
@on_loop
async def test_cleanups_spare_rewritten_records(tmp_path):
    async def store_token(expires_ms):
        before = leader.member.users.state.acl.get("token/t")
        change = (
            "token/t",
            before.modified if before else 0,
            record("token/t", expires_ms=expires_ms),
        )
        await leader.member.users.change(AuthChange.ACL, msgpack.packb([change]), MEMBER)

    async def put(key, value):
        request = PutRequest(key=key, value=value).SerializeToString()
        await node.write_async(CommandKind.PUT, request, MEMBER)

    async with consul(tmp_path, secured) as (api, leader, follower):
        node, issued = leader.member, retention.ISSUED_PREFIX + b"web"
        await api.put("kv/key?flags=7", b"v")
        request = DeleteRangeRequest(key=b"/consul/kv/key").SerializeToString()
        await node.write_async(CommandKind.DELETE_RANGE, request, MEMBER)
        await store_token(1)
        await put(issued, b'{"until":"2001-01-01"}')
        request = CompactionRequest(revision=node.revision).SerializeToString()
        await node.write_async(CommandKind.COMPACT, request, MEMBER)
        await asyncio.sleep(1)
        async with lagging(follower):
            await api.put("kv/key?flags=8", b"v")
            await store_token(0)
            await put(issued, b'{"until":"9999-01-01"}')
        lagging_context = api.opened.apis[follower.member.config.name].context
        index = node.users.last_index
        with patch.object(type(node), "is_leader", True):
            await asyncio.gather(
                delete_orphaned_notes(lagging_context.store, b"/consul/kv/"),
                AclStore(lagging_context).delete_expired(2),
                mesh.clean_up(follower.member),
            )
        assert node.users.last_index == index + 3, "each cleanup tried to delete"
        assert (await api.get("kv/key"))[0]["Flags"] == 8
        assert node.users.state.acl.get("token/t")
        assert await mesh.keys(node, issued[:-1]) == {issued}


@pytest.mark.patches
@on_loop
async def test_deposed_leader_expires_and_compacts_nothing(tmp_path):
    """Its Raft timers stand still, so it does not step down."""
    async with registry_cluster(tmp_path, "a", "b", "c", auto_compaction_retention=2) as cluster:
        old, other = await cluster.leader(), await cluster.follower()
        leases = [*await register(old.member, payment(1, ttl_s=8)), await grant(old.member, 8)]
        await put(old.member, b"leased", lease=leases[1])
        observer = Observer(other)
        cluster.nodes.network.isolate(old.member.member_id)
        raft = runtime_of(old.member).core.raft
        tick = type(raft).tick
        with patch.object(type(raft), "tick", lambda each: each is raft or tick(each)):
            await until_async(lambda: other.member.leader_id not in (0, old.member.member_id))
            async with beating(other.member, leases, 1):
                await asyncio.sleep(12)
                assert old.member.is_leader
                revision = await put(other.member, b"recent")
                await put(other.member, b"recent")
                cluster.nodes.network.cuts.clear()
                await until_async(lambda: old.member.revision > revision)
                assert other.member.machine.compact_revision < revision
                await asyncio.sleep(2)
        assert set(observer.events()) <= {"registered"}
        assert (await get(other.member, b"leased")).kvs


@pytest.mark.patches
@on_loop
async def test_replaced_checker_reports_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(registry_limits, "CHECKER_TTL_S", 1)
    async with (
        registry_cluster(tmp_path, "a", "b", "c", check_networks=checks.LOOPBACK) as cluster,
        checks.service() as healthy,
        checks.service() as broken,
    ):
        await checks.ready(cluster)
        leader = await cluster.leader()
        for number in range(12):
            await leader.service.register(checks.checked(healthy.port, number, ttl_s=60))
        await asyncio.sleep(3)
        followers = [each for each in cluster.registries.values() if each is not leader]
        follower = max(followers, key=lambda each: len(each.health_checker._assignments))
        assignments = list(follower.health_checker._assignments.values())
        assert assignments
        observer, broken.status = Observer(leader), 500
        async with lagging(follower):
            follower.health_checker._beat_at = float("inf")
            await until_async(lambda: len(leader.catalog.checkers) == 2)
            for each in assignments:  # From this member, the instances look broken.
                follower.health_checker._stop_checks(each.name)
                each.target = each.target._replace(port=broken.port)
                each.matches = lambda _instance: True
                follower.health_checker._start_checks(each)
            await until_async(lambda: broken.requests > 2 * len(assignments))
        await asyncio.sleep(3)
        assert observer.events() == []


@on_loop
async def test_zookeeper_reaper_spares_nodes_in_use(tmp_path):
    async with zookeeper.serving(tmp_path, "a", "b") as (_, (leader, follower)):
        tree, applier = leader.tree, runtime_of(node_of(follower.tree)).core.applier
        await asyncio.sleep(1)
        await tree.write([Create("/c", flags=CreateMode.CONTAINER), Create("/c/a"), Delete("/c/a")])
        await tree.write([Create("/ttl", flags=CreateMode.TTL, ttl_ms=1)])
        await node_of(follower.tree).linearize()
        applier.pause()
        due = await follower.tree.scan(lambda view: view.reapable(lambda *_: 3600))
        await tree.write(
            [Create("/c/b"), SetData("/ttl", b"new")], time_ms=node_of(tree).wall_ms() + 9
        )
        applier.replace(applier.machine)
        for path, time_ms in due:
            await follower.tree.write([Reap(path)], time_ms=time_ms)
        assert len(due) == 2
        assert await tree.read(lambda view: view.get("/c") and view.get("/ttl"))


@pytest.mark.parametrize("ahead_ms", [0, YEAR_MS, -YEAR_MS])
@on_loop
async def test_ttl_nodes_expire_on_time_after_a_clock_jump(tmp_path, ahead_ms):
    async with zookeeper.serving(tmp_path, "a") as (_, (server,)):
        tree = server.tree
        await asyncio.sleep(1)
        await tree.write([Create("/ttl", flags=CreateMode.TTL, ttl_ms=15_000)])
        move_clock(node_of(tree), ahead_ms)
        await asyncio.sleep(14)
        assert await tree.read(lambda view: view.get("/ttl"))
        await asyncio.sleep(1 + SCAN_INTERVAL_S * (2 if ahead_ms else 1))
        assert not await tree.read(lambda view: view.get("/ttl"))


@on_loop
async def test_owners_of_ttl_nodes_can_reconnect_after_an_outage(tmp_path):
    ttls_ms = {"/alive": 25_000, "/dead": 25_000, "/long": 3_600_000}
    async with zookeeper.serving(tmp_path, "a") as (_, (server,)):
        await asyncio.sleep(1)
        nodes = [Create(path, flags=CreateMode.TTL, ttl_ms=ttl) for path, ttl in ttls_ms.items()]
        await server.tree.write(nodes, time_ms=node_of(server.tree).wall_ms() - YEAR_MS)
    async with zookeeper.serving(tmp_path, "a") as (_, (server,)):
        for left in (ttls_ms, ("/alive", "/long"), ("/alive", "/long"), ("/alive",)):
            await asyncio.sleep(18)
            await server.tree.write([SetData("/alive", b"")])
            found = await server.tree.read(lambda view: set(filter(view.get, ttls_ms)))
            assert found == set(left)


@on_loop
async def test_clock_that_is_ahead_deletes_no_token(tmp_path):
    async with consul(tmp_path, secured) as (api, leader, follower):
        token = json_of(await api.request("PUT", "acl/token", {"ExpirationTTL": "1h"}))
        for member, exists in ((leader, True), (follower, False)):
            move_clock(member.member, YEAR_MS)
            move_clock(leader.member, limits.ACL_SWEEP_MS)
            await api.put("acl/token", {})
            assert bool(leader.member.users.state.acl.get(f"token/{token['AccessorID']}")) == exists


@on_loop
async def test_bridge_does_not_repeat_an_undone_removal(tmp_path):
    async with bridge.members(tmp_path, "a", "b") as (leader, follower):
        path = f"{bridge.BASE}/p1"
        async with leader.bridge():
            await leader.create(path, bridge.SPRING)
            await until_async(leader.ports)
        await leader.write(Delete(path))
        observer = Observer(leader)
        async with lagging(follower), follower.bridge():
            await leader.create(path, bridge.SPRING)
            await asyncio.sleep(1)
        async with follower.bridge():
            await asyncio.sleep(2)
        assert (observer.events(), leader.ports()) == ([], {"p1": 8080})
