"""Tests who owns a local agent's node, and what keeps it alive, with in-process agents."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest

from kvstore.extensions.consul.catalog.nodes import SECRET_HEADER, ConsulNode, agent_id
from kvstore.extensions.consul.local_agent.state import LocalCheck, LocalService, LocalState
from kvstore.extensions.consul.local_agent.sync import CatalogSync, Tokens
from kvstore.extensions.consul.snapshot import restore as snapshot_restore
from kvstore.frontends.http.api_base import ApiError
from kvstore.model.checks.scheduler import Scheduler
from kvstore.model.checks.thresholds import ProbeResult, ProbeVerdict
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.extensions.consul.acl.test_acl import node_of, secured, with_token
from tests.unit.extensions.consul.api import json_of, serving
from tests.unit.extensions.consul.snapshot.test_snapshot import new_session, save
from tests.unit.extensions.mesh.services.test_retention import keys

TTL_S = 6
NODE = {"Node": "host", "Address": "10.0.0.1"}
CONSUL_ID = "0b5e7f3a-51c2-9d4e-17aa-3c0f6d2b9e81"


class Host:
    """A host with one service, whose check takes 2 s and needs two equal results."""

    def __init__(self, api, directory, secret="secret", service="web", tokens=("", "")):
        self.api, self.path, self.secret = api, directory / secret, secret
        self.service, self.tokens = service, tokens
        self.verdict, self.restores = ProbeVerdict.PASSING, False

    async def probe(self, _check, _target):
        await asyncio.sleep(2)
        return ProbeResult(self.verdict, "result")

    async def call(self, method, path, token, body=None, *, wait_s=0, secret=""):
        client = self.api(**{"X-Consul-Token": token or "", SECRET_HEADER: secret})
        response = await client.request(method, path, body)
        if response.status != 200:
            raise ApiError(response.status, response.text)
        return json_of(response), response.headers.get("X-Consul-Index", "")

    @asynccontextmanager
    async def running(self, address="10.0.0.1", previous_id="", services=(), checks=()):
        """Runs an agent, which stops without leaving. The definitions are added to its own."""
        scheduler = Scheduler(self)
        self.state = state = LocalState(self.path, scheduler, allows_scripts=False)
        state.node_secret, state.node_id = self.secret, previous_id
        service = {"Service": self.service, "Token": self.tokens[1]}
        check = {"CheckID": "up", "Name": "up", "ServiceID": self.service, "TCP": "localhost:1"}
        check |= {"Interval": 3.0, "SuccessBeforePassing": 2, "FailuresBeforeCritical": 2}
        state.update([LocalService(service), *services], [LocalCheck(check), *checks])
        if self.restores and self.path.exists():
            state.restore(self.path.read_bytes())
        node = ConsulNode("host", address, agent_id("host", self.secret))
        members = Mock(call=self.call, are_down=False)
        sync = CatalogSync(state, members, node, Tokens("", self.tokens[0], ""), TTL_S)
        tasks = [*map(asyncio.create_task, (sync.run(), sync.watch(), sync.send_heartbeats()))]
        try:
            yield sync
            assert not any(each.done() for each in tasks)
        finally:
            for each in tasks:
                each.cancel()
            await asyncio.wait(tasks)
            await scheduler.close()

    async def is_passing(self):
        return bool(await self.api.get(f"health/service/{self.service}?passing"))

    async def stays_passing(self, seconds=2 * TTL_S):
        for _ in range(2 * seconds):
            assert await self.is_passing()
            await asyncio.sleep(0.5)


async def node(api):
    return (await api.get("catalog/node/host"))["Node"]


@pytest.mark.parametrize(("secret", "address"), [("other", "10.0.0.1"), ("secret", "10.0.0.2")])
@on_loop
async def test_a_second_agent_waits_until_the_heartbeats_expire(tmp_path, secret, address):
    async with serving(tmp_path) as api:
        first, second = Host(api, tmp_path), Host(api, tmp_path, secret, "db")
        async with first.running():
            await until_async(first.is_passing)
            async with second.running(address) as rejected:
                with pytest.raises(ApiError, match="reserved by another agent"):
                    await rejected.require_admission()
                await first.stays_passing()
                assert not rejected.has_joined
        async with second.running(address) as successor:
            await until_async(second.is_passing, "the takeover", 3 * TTL_S)
            await successor.require_admission()
            assert await api.get("catalog/services") == {"db": []}
            assert (await node(api))["Address"] == address


@on_loop
async def test_one_of_two_simultaneous_registrations_wins(tmp_path):
    async with serving(tmp_path) as api:
        ids = [agent_id("host", each) for each in "ab"]
        bodies = [{**NODE, "ID": each, "AgentTTL": "1h"} for each in ids]
        done = await asyncio.gather(*(api.request("PUT", "catalog/register", b) for b in bodies))
        statuses = {id_: each.status for id_, each in zip(ids, done, strict=True)}
        assert (statuses.pop((await node(api))["ID"]), *statuses.values()) == (200, 409)


@on_loop
async def test_other_writers_cannot_dislodge_an_agent(tmp_path):
    async with serving(tmp_path) as api, (host := Host(api, tmp_path)).running() as sync:
        await until_async(host.is_passing)
        await api.put("catalog/register", {**NODE, "Address": "10.9.9.9"})
        assert (await api.rejected("catalog/register", {**NODE, "ID": CONSUL_ID}))[0] == 409
        operation = {"Node": {"Verb": "set", "Node": {**NODE, "ID": CONSUL_ID}}}
        assert "reserved" in (await api.request("PUT", "txn", [operation])).text
        await host.stays_passing()
        assert {**NODE, "ID": sync.node.id}.items() <= (await node(api)).items()


@pytest.mark.parametrize("status", ["passing", "critical"])
@on_loop
async def test_an_imported_node_is_taken_over_at_once_with_its_status(tmp_path, status):
    async with serving(tmp_path) as api:
        checks = [{"CheckID": "serfHealth", "Status": "passing"}]
        checks += [{"CheckID": "copy", "ServiceID": "web", "Status": status}]
        copy = {"ID": CONSUL_ID, "Address": "10.9.9.9", "Service": {"Service": "web"}}
        await api.put("catalog/register", {**NODE, **copy, "Checks": checks})
        async with (host := Host(api, tmp_path)).running() as sync:
            await sync.require_admission()
            assert (await node(api))["ID"] == sync.node.id
            for _ in range(6):
                assert await host.is_passing() == (status == "passing")
                await asyncio.sleep(0.5)


def node_check(**fields):
    check = {"CheckID": "disk", "Name": "disk", "ServiceID": "", "TCP": "localhost:1"}
    return LocalCheck(check | {"Interval": 3.0, "SuccessBeforePassing": 2} | fields, True)


@pytest.mark.parametrize("status", ["passing", "warning", "critical"])
@on_loop
async def test_a_node_check_continues_from_the_best_imported_copy(tmp_path, status):
    async with serving(tmp_path) as api:
        for name, each in (("web", status), ("batch", "critical")):
            check = {"CheckID": name, "ServiceID": name, "Status": each}
            await api.put("catalog/register", NODE | {"Service": {"Service": name}, "Check": check})
        async with Host(api, tmp_path).running(checks=[node_check()]) as sync:
            await sync.flush()
            found = {each["CheckID"]: each["Status"] for each in await api.get("health/node/host")}
            assert found == {"serfHealth": "passing", "disk": status, "up": status}


@pytest.mark.parametrize("is_upgraded", [True, False])
@on_loop
async def test_only_its_own_agent_takes_over_a_live_node_of_1_0(tmp_path, is_upgraded):
    async with serving(tmp_path) as api:
        old_id = agent_id("host", "")
        await api.put("catalog/register", {**NODE, "ID": old_id, "AgentTTL": "1h"})
        async with Host(api, tmp_path).running(previous_id=old_id * is_upgraded) as sync:
            await sync.flush()
            assert bool(sync.rejection) != is_upgraded
            assert (await node(api))["ID"] == (sync.node.id if is_upgraded else old_id)


@on_loop
async def test_a_secret_does_not_update_the_check_of_a_service(tmp_path):
    async with serving(tmp_path) as api:
        check = {"CheckID": "serfHealth", "ServiceID": "web", "Status": "critical"}
        body = {"ID": agent_id("host", "secret"), "Service": {"Service": "web"}, "Check": check}
        await api.put("catalog/register", NODE | body)
        assert (await api(**{SECRET_HEADER: "secret"}).rejected("catalog/register", NODE))[0] == 403
        assert not await api.get("health/service/web?passing")


@on_loop
async def test_a_restart_keeps_results_until_new_ones_replace_them(tmp_path):
    async with serving(tmp_path) as api:
        host = Host(api, tmp_path)

        async def has_failed():
            return not await host.is_passing()

        async with host.running():
            await until_async(host.is_passing)
        async with host.running():
            await host.stays_passing()
        host.verdict = ProbeVerdict.CRITICAL
        async with host.running():
            await until_async(has_failed, "the failure is reported", TTL_S)
            host.verdict = ProbeVerdict.PASSING
            await until_async(host.is_passing, "it recovers", 3 * TTL_S)
        await until_async(has_failed, "the node fails", 3 * TTL_S)
        async with host.running() as sync:
            await sync.flush()
            assert await has_failed()  # the old result is outdated


@on_loop
async def test_a_delayed_heartbeat_does_not_revive_outdated_results(tmp_path):
    async with serving(tmp_path) as api:
        host, heartbeats, others = Host(api, tmp_path), asyncio.Event(), asyncio.Event()
        call = host.call

        async def delayed(*args, secret="", **options):
            await (heartbeats if secret else others).wait()
            return await call(*args, secret=secret, **options)

        host.call = delayed
        heartbeats.set()
        others.set()
        async with host.running():
            await until_async(host.is_passing)
            heartbeats.clear()
            others.clear()
            host.verdict = ProbeVerdict.CRITICAL
            await asyncio.sleep(3 * TTL_S)
            heartbeats.set()
            await asyncio.sleep(1)
            assert not await host.is_passing()
            others.set()
            host.verdict = ProbeVerdict.PASSING
            await until_async(host.is_passing, "it recovers", 3 * TTL_S)


async def identity_token(root, **identities):
    return json_of(await root.request("PUT", "acl/token", identities))


@pytest.mark.integration
@pytest.mark.parametrize("method", ["DELETE", "PUT"], ids=["deleted", "without permissions"])
@on_loop
async def test_a_host_outlasts_its_token_and_still_reports_failures(tmp_path, method):
    async with secured(tmp_path) as root:
        own = await identity_token(root, NodeIdentities=[{"NodeName": "host", "Datacenter": "dc1"}])
        app = await identity_token(root, ServiceIdentities=[{"ServiceName": "web"}])
        host = Host(root, tmp_path, tokens=(own["SecretID"], app["SecretID"]))

        async def has_failed():
            return not await host.is_passing()

        async with host.running():
            await until_async(host.is_passing)
            session = await new_session(root, Node="host")
            assert (await root.request(method, f"acl/token/{own['AccessorID']}", {})).status == 200
            await host.stays_passing()
        async with host.running() as sync:
            await host.stays_passing()
            await sync.require_admission()
            maintenance = {"CheckID": "_node_maintenance", "ServiceID": "", "Maintenance": "x"}
            host.state.update(checks=[LocalCheck(maintenance)])
            await until_async(has_failed, "the service is withdrawn", 2)
            host.state.update(without_checks=["_node_maintenance"])
            await until_async(host.is_passing)
            host.verdict = ProbeVerdict.CRITICAL
            await until_async(has_failed, "the failure is reported", 2 * TTL_S)
            assert await root.get(f"session/info/{session}")
            await root.put("catalog/deregister", {"Node": "host"})
            await asyncio.sleep(TTL_S + 32)
            assert await root.get("catalog/nodes") == []
            assert "node:write" in sync.rejection


@pytest.mark.integration
@pytest.mark.parametrize("method", ["DELETE", "PUT"], ids=["deleted", "without permissions"])
@pytest.mark.parametrize("has_failed", [False, True])
@on_loop
async def test_a_restart_without_the_agents_token_revives_nothing(tmp_path, method, has_failed):
    async with secured(tmp_path) as root:
        own = await identity_token(root, NodeIdentities=[{"NodeName": "host", "Datacenter": "dc1"}])
        names = [{"ServiceName": "web"}, {"ServiceName": "old"}]
        token = (await identity_token(root, ServiceIdentities=names))["SecretID"]
        host = Host(root, tmp_path, tokens=(own["SecretID"], token))
        host.restores = True
        old_check = node_check(ServiceID="web")
        old_service = LocalService({"Service": "old", "Token": token}, True)
        async with host.running(services=[old_service], checks=[old_check]):
            await until_async(host.is_passing)
        assert (await root.request(method, f"acl/token/{own['AccessorID']}", {})).status == 200
        if has_failed:
            host.verdict = ProbeVerdict.CRITICAL
            await asyncio.sleep(2 * TTL_S)
        async with host.running() as sync:
            for _ in range(4 * TTL_S):
                assert await host.is_passing() != has_failed
                await asyncio.sleep(0.5)
            found = {each["CheckID"]: each["Status"] for each in await root.get("health/node/host")}
            assert found == {"serfHealth": "passing", "up": "critical" if has_failed else "passing"}
            assert await root.get("catalog/services") == {"web": []}
            assert sync.has_joined
            assert not host.state.removed


@pytest.mark.integration
@pytest.mark.parametrize("is_removed", [False, True], ids=["failed", "removed"])
@on_loop
async def test_a_host_without_any_token_withdraws_only_the_affected_service(tmp_path, is_removed):
    async with secured(tmp_path) as root:
        own = await identity_token(root, NodeIdentities=[{"NodeName": "host", "Datacenter": "dc1"}])
        identities = {"ServiceIdentities": [{"ServiceName": "web"}, {"ServiceName": "db"}]}
        app = await identity_token(root, **identities)
        host = Host(root, tmp_path, tokens=(own["SecretID"], app["SecretID"]))

        async def has_failed():
            return not await host.is_passing()

        async with host.running(
            services=[LocalService({"Service": "db", "Token": app["SecretID"]})]
        ):
            await until_async(host.is_passing)
            session = await new_session(root, Node="host")
            assert (await root.request("DELETE", f"acl/token/{own['AccessorID']}")).status == 200
            await root.put(f"acl/token/{app['AccessorID']}", {})
            await host.stays_passing()
            if is_removed:
                host.state.update(without_services=["web"])
            else:
                host.verdict = ProbeVerdict.CRITICAL
            await until_async(has_failed, "the service is withdrawn", 2 * TTL_S)
            host.verdict = ProbeVerdict.PASSING
            await asyncio.sleep(2 * TTL_S)
            assert await has_failed()
            assert await root.get("health/service/db?passing")
            assert await root.get(f"session/info/{session}")
            if not is_removed:
                await root.put(f"acl/token/{app['AccessorID']}", identities)
                await until_async(host.is_passing, "its token restores it", 60)


@on_loop
async def test_a_secret_withdraws_only_the_services_of_its_node(tmp_path):
    async with secured(tmp_path) as root:
        for name in ("host", "other"):
            body = {**NODE, "Node": name, "ID": agent_id(name, f"of-{name}"), "AgentTTL": "1h"}
            await root.put("catalog/register", body | {"Service": {"Service": "web"}})
        holder = with_token(root, "")(**{SECRET_HEADER: "of-host"})
        for body in (
            {"Node": "other", "ServiceID": "web"},
            {"Node": "unknown", "ServiceID": "web"},
            {"Node": "host", "CheckID": "serfHealth"},
            {"Node": "host", "AntiEntropy": True},
        ):
            assert (await holder.rejected("catalog/deregister", body))[0] == 403
        await holder.put("catalog/deregister", {"Node": "host", "ServiceID": "web"})
        assert [each["Node"] for each in await root.get("catalog/service/web")] == ["other"]
        assert len(await root.get("catalog/nodes")) == 2


@on_loop
async def test_a_secret_registers_nothing_and_is_not_stored(tmp_path):
    async with secured(tmp_path) as root:
        secret, id_ = "the-secret", agent_id("host", "the-secret")
        await root.put("catalog/register", {**NODE, "ID": id_, "AgentTTL": "1h"})
        old = {**NODE, "Node": "old", "ID": agent_id("old", "")}
        await root.put("catalog/register", {**old, "AgentTTL": "1h"})
        anonymous, revision = with_token(root, ""), node_of(root).revision
        holder = anonymous(**{SECRET_HEADER: secret})
        more = {"NodeMeta": {"a": "b"}, "Service": {"Service": "web"}, "AgentTTL": "9h"}
        await holder.put("catalog/register", {**NODE, **more})
        for path, body in (
            ("catalog/register", {**NODE, "Address": "10.9.9.9"}),
            ("catalog/register", old),
            ("catalog/deregister", NODE),
            ("kv/a", None),
        ):
            assert (await holder.rejected(path, body))[0] == 403
        for wrong in ("", id_, "old", "agent old", "é"):
            for body in (NODE, old):
                client = anonymous(**{SECRET_HEADER: wrong})
                response = await client.request("PUT", "catalog/register", body | more)
                assert response.status == 403
        assert node_of(root).revision == revision
        assert len(await keys(node_of(root), b"/")) == 4  # two nodes and their leases
        assert secret not in repr(await root.get("health/node/host")) + repr(await node(root))


@on_loop
async def test_a_restore_leaves_live_hosts_alone_and_restores_the_others(tmp_path):
    async with serving(tmp_path) as api:
        empty = await save(api)
        for name in ("host", "gone"):
            body = {**NODE, "Node": name, "AgentTTL": "1h", "Service": {"Service": f"old-{name}"}}
            await api.put("catalog/register", body)
        older = await save(api)
        for name in ("host", "gone"):
            await api.put("catalog/deregister", {"Node": name})
        async with (host := Host(api, tmp_path)).running("10.0.0.2"):
            await until_async(host.is_passing)
            session = await new_session(api, Node="host", NodeChecks=["serfHealth", "up"])
            before = await api.get("catalog/node/host")
            for snapshot, others in ((empty, {}), (older, {"old-gone": []})):
                await api.put("snapshot", snapshot)
                assert await api.get("catalog/node/host") == before
                assert await api.get("catalog/services") == {"web": [], **others}
            assert await api.get(f"session/info/{session}")


@pytest.mark.patches
@on_loop
async def test_a_restore_spares_a_node_whose_agent_starts_meanwhile(tmp_path, monkeypatch):
    async with serving(tmp_path, "a", "b") as members:
        api, other = members("a"), members("b")
        empty, write = await save(api), snapshot_restore.write
        await api.put("catalog/register", NODE)

        async def start_agent_and_write(store, request):
            await other.put("catalog/register", {**NODE, "AgentTTL": "1h"})
            return await write(store, request)

        monkeypatch.setattr(snapshot_restore, "write", start_agent_and_write)
        await api.put("snapshot", empty)
        assert await api.get("catalog/node/host")
