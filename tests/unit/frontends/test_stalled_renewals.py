"""Renewals on every API outlast a stall of the member that receives them.

A defragmentation, a snapshot install and a large delete all keep a member from applying entries.
"""

import asyncio
import contextlib

import pytest

from kvstore.errors import EtcdError
from kvstore.frontends.consul import app as consul
from kvstore.frontends.eureka import app as eureka
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.pb import registry_pb2, rpc_pb2
from kvstore.registry.authorization import PRINCIPAL
from kvstore.store.statemachine import MEMBER
from kvstore.store.statemachine.command import CommandKind
from tests.support.frontend_users import Users
from tests.support.frontends import http_frontends
from tests.unit.frontends.consul.api import json_of
from tests.unit.registry.cluster import Observer, payment, register
from tests.unit.store.node.on_loop import on_leaping_loop

STALL_S = 25
"""Longer than the request timeout, and than the 20 s of the shortest Consul session."""
LEASE = 7
DATA_CENTER = "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo"


class Client:
    """Sends requests to one member, with a token if authentication is enabled."""

    def __init__(self, opened, member, token):
        self.calls = InProcessCalls(opened.apis[member].table)
        self.caller = CallerInfo({"authorization": token} if token else {}, "", None)
        self._opened = opened
        self._options = {
            "member": member,
            "headers": {"Authorization": f"Bearer {token}"} if token else {},
        }

    async def http(self, method, path, body=None):
        return await self._opened.request(method, path, json=body, **self._options)

    async def grant(self):
        grant = rpc_pb2.LeaseGrantRequest(ID=LEASE, TTL=2)
        await self.calls.call("/etcdserverpb.Lease/LeaseGrant", grant, self.caller)
        put = rpc_pb2.PutRequest(key=b"lock", lease=LEASE)
        await self.calls.call("/etcdserverpb.KV/Put", put, self.caller)

    async def keep_alive(self):
        async def requests():
            yield rpc_pb2.LeaseKeepAliveRequest(ID=LEASE).SerializeToString()

        method = self.calls.table.get("/etcdserverpb.Lease/LeaseKeepAlive")
        await self.calls.session(method, requests(), self.caller, lambda _: asyncio.sleep(0))


async def repeat(renew):
    """Like most clients, waits for each response before it sends the next renewal."""
    while True:
        with contextlib.suppress(EtcdError):
            await renew()
        await asyncio.sleep(0.3)


async def stall(stalled, leader, renewals, seconds=STALL_S):
    tasks = [asyncio.create_task(repeat(renew)) for renew in renewals]
    core = stalled.running.core
    core.pause()
    put = rpc_pb2.PutRequest(key=b"unapplied").SerializeToString()
    leader.write(CommandKind.PUT, put, lambda *_: None, MEMBER)
    await asyncio.sleep(seconds)
    core.resume(core.machine)
    stalled.running.loop.wake()
    await asyncio.sleep(3)
    for task in tasks:
        assert task.cancel(), task.exception()
    await asyncio.wait(tasks)


async def consul_renewals(client):
    session = json_of(await client.http("PUT", "/v1/session/create", {"TTL": "10s"}))["ID"]
    checks = [{"CheckID": name, "TTL": "2s", "Status": "passing"} for name in "ab"]
    service = {"Name": "web", "Address": "10.0.0.1", "Port": 80, "Checks": checks}
    assert (await client.http("PUT", "/v1/agent/service/register", service)).status == 200
    node_check = {"Name": "c", "TTL": "2s", "Status": "passing"}
    assert (await client.http("PUT", "/v1/agent/check/register", node_check)).status == 200
    paths = [f"/v1/session/renew/{session}", *(f"/v1/agent/check/pass/{name}" for name in "abc")]
    return [lambda path=path: client.http("PUT", path) for path in paths]


async def eureka_renewals(client):
    instance = {
        "instanceId": "a",
        "app": "SHOP",
        "hostName": "10.0.0.1",
        "ipAddr": "10.0.0.1",
        "port": {"$": 80, "@enabled": "true"},
        "dataCenterInfo": {"@class": DATA_CENTER, "name": "MyOwn"},
        "leaseInfo": {"durationInSecs": 2},
        "status": "UP",
    }
    assert (await client.http("POST", "/eureka/apps/SHOP", {"instance": instance})).status == 204
    again = {"instance": {**instance, "instanceId": "b"}}
    assert (await client.http("POST", "/eureka/apps/SHOP", again)).status == 204
    return [
        lambda: client.http("PUT", "/eureka/apps/SHOP/a"),
        lambda: client.http("POST", "/eureka/apps/SHOP", again),
    ]


@pytest.mark.parametrize("authenticated", [False, True])
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize(
    ("app", "http_renewals"), [(consul, consul_renewals), (eureka, eureka_renewals)]
)
@on_leaping_loop
async def test_nothing_expires(tmp_path, app, http_renewals, role, authenticated):
    async with http_frontends(tmp_path, app.make_app, "a", "b", "c") as opened:
        leader = await opened.world.leader()
        stalled = (await getattr(opened.world, role)()).node
        token = ""
        if authenticated:
            users = Users(opened)
            await users.enable()
            token = await users.token("root")
        client = Client(opened, stalled.config.name, token)
        renewals = await http_renewals(client)
        await client.grant()
        instance_leases = await register(leader.node, payment(1, ttl_s=2))
        heartbeat = registry_pb2.HeartbeatRequest(leases=instance_leases)
        path = f"/{registry_pb2.DESCRIPTOR.package}.Registry/Heartbeat"
        renewals += [client.keep_alive, lambda: client.calls.call(path, heartbeat, client.caller)]
        registry = opened.world.registries[stalled.config.name].service
        renewals.append(lambda: registry.register(payment(2, ttl_s=2)))
        PRINCIPAL.set(MEMBER)
        await renewals[-1]()
        await stalled.linearize()
        leases = set(stalled.machine.leases)
        changes = Observer(leader, None)

        await stall(stalled, leader.node, renewals)

        assert set(leader.node.machine.leases) == leases
        assert changes.events() == []


@on_leaping_loop
async def test_a_stalled_follower_does_not_renew_for_an_unauthorized_client(tmp_path):
    async with http_frontends(tmp_path, consul.make_app, "a", "b", "c") as opened:
        leader, stalled = (await opened.world.leader()).node, (await opened.world.follower()).node
        users = Users(opened)
        await users.add("guest", b"guest/")
        await users.enable()
        guest = Client(opened, stalled.config.name, await users.token("guest"))
        await Client(opened, stalled.config.name, await users.token("root")).grant()

        stalling = asyncio.create_task(stall(stalled, leader, [guest.keep_alive], 5))
        await asyncio.sleep(3)
        assert LEASE not in leader.machine.leases
        await stalling


@on_leaping_loop
async def test_a_pending_renewal_of_an_impossible_session_does_not_stop_the_leader(tmp_path):
    """The low 64 bits of a session ID are its lease, and these do not fit a signed lease ID."""
    async with http_frontends(tmp_path, consul.make_app, "a", "b", "c") as opened:
        leader, stalled = (await opened.world.leader()).node, (await opened.world.follower()).node
        users = Users(opened)
        await users.add("guest", b"guest/")
        await users.enable()
        guest = Client(opened, stalled.config.name, await users.token("guest"))
        await stalled.linearize()
        path = "/v1/session/renew/ffffffff-ffff-ffff-ffff-ffffffffffff"

        await stall(stalled, leader, [lambda: guest.http("PUT", path)], 1)

        assert not leader.stopped
        assert (await guest.http("PUT", path)).status == 404
