"""Renewals on every API outlast a stall of the member that receives them.

A defragmentation, a snapshot install and a large delete all keep a member from applying entries.
"""

import asyncio
import contextlib
from functools import partial
from itertools import count, cycle

import pytest

from kvstore.errors import EtcdError
from kvstore.extensions.consul import app as consul
from kvstore.extensions.consul import limits as consul_limits
from kvstore.extensions.eureka import app as eureka
from kvstore.extensions.ui.mount import WebUiMount
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.frontends.http.application import Application
from kvstore.frontends.http.router import Router
from kvstore.pb import registry_pb2, rpc_pb2
from kvstore.store.statemachine import MEMBER
from kvstore.store.statemachine.command import CommandKind
from tests.support.event_loops import on_loop
from tests.support.in_process.frontend_users import Users
from tests.support.in_process.frontends import http_frontends
from tests.support.internals import runtime_of
from tests.support.sizes import nightly
from tests.support.time_limits import until_async
from tests.support.zookeeper import frames as zk
from tests.unit.extensions.consul.acl.test_acl import saved, secured
from tests.unit.extensions.consul.api import json_of
from tests.unit.extensions.zookeeper.sessions import FakeClient, node_of, serving
from tests.unit.registry.cluster import Observer, lagging

TTL_S = 2
LEASE = 7
DATA_CENTER = "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo"


@pytest.fixture
def longest_ttl_s(request, monkeypatch):
    """Makes Consul sessions last this long. With the API's minimum TTL, they last for 20 s."""
    ttl_s = request.param // consul_limits.SESSION_TTLS
    monkeypatch.setattr(consul_limits, "SESSION_TTL_MIN_S", ttl_s)
    return request.param


def cluster(directory, make_app, names="ab"):
    """Raft heartbeats are most of the work during a stall, so these members send few."""
    return http_frontends(directory, make_app, *names, settings={"heartbeat_ms": 200})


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

    async def put(self, path, body=None):
        return await self.http("PUT", f"/v1/{path}", body)

    async def registry(self, method, **fields):
        request = getattr(registry_pb2, f"{method}Request")(**fields)
        path = f"/{registry_pb2.DESCRIPTOR.package}.Registry/{method}"
        return await self.calls.call(path, request, self.caller)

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
        await asyncio.sleep(0.6)  # a third of the shortest TTL


async def stall(stalled, leader, renewals, seconds, afterward_s=TTL_S + 1):
    tasks = [asyncio.create_task(repeat(renew)) for renew in renewals]
    core = runtime_of(stalled).core
    core.pause()
    put = rpc_pb2.PutRequest(key=b"unapplied").SerializeToString()
    leader.write(CommandKind.PUT, put, lambda *_: None, MEMBER)
    await asyncio.sleep(seconds)
    core.resume(core.machine)
    runtime_of(stalled).loop.wake()
    await asyncio.sleep(afterward_s)
    for task in tasks:
        assert task.cancel(), task.exception()
    await asyncio.wait(tasks)


# Each of these functions registers one object per kind of heartbeat, and returns functions that
# send these heartbeats through a `Client`. Some change a field each time, and so need a write.


async def consul_renewals(client):
    def ttl(name):
        return {"Name": name, "TTL": "2s", "Status": "passing"}

    def service(name, **fields):
        body = {
            "Name": name,
            "Checks": [{**ttl(name), "CheckID": name + each} for each in "12"],
            **fields,
        }
        return "agent/service/register", body

    node = {"Node": "127.0.0.1", "SkipNodeUpdate": True}
    names = "passes", "flaps", "again", "changes", "catalog", "external", "adds", "removes"
    shortest = {"TTL": f"{consul_limits.SESSION_TTL_MIN_S}s"}
    session = json_of(await client.put("session/create", shortest))["ID"]
    for request in (*map(service, names), *(("agent/check/register", ttl(n)) for n in "abc")):
        assert (await client.put(*request)).status == 200
    numbers, verbs = count(), {name: cycle(("warn", "pass")) for name in ("flaps1", "flaps2", "b")}
    external = {**node, "Check": {"Name": "e", "ServiceID": "external", "Status": "passing"}}

    async def add_and_remove(sender):
        # 404 follows a request that timed out but was applied.
        if (await sender.put("agent/check/deregister/extra")).status in (200, 404):
            await sender.put(
                "agent/check/register", {**ttl("extra"), "TTL": "1h", "ServiceID": "removes"}
            )

    await client.put("agent/check/register", {**ttl("extra"), "TTL": "1h", "ServiceID": "removes"})
    return [
        lambda c: c.put(f"session/renew/{session}"),
        *(lambda c, n=n: c.put(f"agent/check/pass/{n}") for n in ("passes1", "passes2", "a")),
        *(lambda c, n=n: c.put(f"agent/check/{next(verbs[n])}/{n}") for n in verbs),
        lambda c: c.put(*service("again")),
        lambda c: c.put(*service("changes", Tags=[str(next(numbers))])),
        lambda c: c.put("catalog/register", {**node, "Service": {"Service": "catalog"}}),
        lambda c: c.put("catalog/register", external),
        lambda c: c.put("agent/check/register", {**ttl("adds2"), "ServiceID": "adds"}),
        lambda c: c.put("agent/check/register", ttl("c")),
        add_and_remove,
    ]


async def eureka_renewals(client):
    def register(sender, name, dirty=5):
        instance = {
            "instanceId": name,
            "app": "SHOP",
            "hostName": "10.0.0.1",
            "ipAddr": "10.0.0.1",
            "dataCenterInfo": {"@class": DATA_CENTER, "name": "MyOwn"},
            "leaseInfo": {"durationInSecs": 2},
            "lastDirtyTimestamp": dirty,
            "status": "UP",
        }
        return sender.http("POST", "/eureka/apps/SHOP", {"instance": instance})

    async def override_and_release(sender):
        path = "/eureka/apps/SHOP/released/status?value="
        if (await sender.http("DELETE", path + "UP")).status == 200:
            await sender.http("PUT", path + "DOWN")

    for name in ("beats", "again", "changes", "outdated", "released"):
        assert (await register(client, name)).status == 204
    await client.http("PUT", "/eureka/apps/SHOP/released/status?value=DOWN")
    numbers = count(6)
    return [
        lambda c: c.http("PUT", "/eureka/apps/SHOP/beats"),
        lambda c: register(c, "again"),
        lambda c: register(c, "changes", next(numbers)),
        lambda c: register(c, "outdated", 1),
        override_and_release,
    ]


async def native_renewals(client):
    """The registry's gRPC and HTTP APIs, and etcd's keep-alive."""
    path = "/api/v1/services/web/instances"

    def name(id_):
        return {"namespace": "default", "service": "web", "id": id_}

    def register(sender, id_, version=""):
        instance = {"name": name(id_), "address": "10.0.0.1:80", "ttl_s": 2, "version": version}
        return sender.registry("Register", instance=instance)

    def post(sender, id_, version=""):
        body = {"id": id_, "address": "10.0.0.1:80", "ttl_s": 2, "version": version}
        return sender.http("POST", path, body)

    await client.grant()
    lease = (await register(client, "lease")).instance.lease
    for id_ in ("name", "again", "changes", "reports", "flaps"):
        await register(client, id_)
        assert (await post(client, f"http-{id_}")).status == 201
    numbers = map(str, count())
    statuses, texts = cycle((registry_pb2.DEGRADED, registry_pb2.UP)), cycle(("DEGRADED", "UP"))
    return [
        lambda c: c.keep_alive(),
        lambda c: c.registry("Heartbeat", leases=[lease]),
        lambda c: c.registry("Heartbeat", instances=[name("name")]),
        lambda c: register(c, "again"),
        lambda c: register(c, "changes", next(numbers)),
        lambda c: c.registry("SetStatus", name=name("reports"), reported=registry_pb2.UP),
        lambda c: c.registry("SetStatus", name=name("flaps"), reported=next(statuses)),
        lambda c: c.http("PUT", f"{path}/http-name/heartbeat"),
        lambda c: post(c, "http-again"),
        lambda c: post(c, "http-changes", next(numbers)),
        lambda c: c.http("POST", f"{path}/http-reports/status", {"reported": "UP"}),
        lambda c: c.http("POST", f"{path}/http-flaps/status", {"reported": next(texts)}),
    ]


def make_native_app(context):
    return Application(Router(WebUiMount(context).handlers).handle)


every_api = pytest.mark.parametrize(
    ("make_app", "prepare", "longest_ttl_s"),
    [
        pytest.param(
            consul.make_app, consul_renewals, TTL_S, id="consul", marks=pytest.mark.patches
        ),
        pytest.param(
            consul.make_app, consul_renewals, 20, id="consul-20s", marks=pytest.mark.nightly
        ),
        pytest.param(eureka.make_app, eureka_renewals, TTL_S, id="eureka"),
        pytest.param(make_native_app, native_renewals, TTL_S, id="native"),
    ],
    indirect=["longest_ttl_s"],
)


def long_stall_s(node, longest_ttl_s):
    """Returns a duration that exceeds every TTL, and the request timeout plus the usual TTL."""
    return max(longest_ttl_s, node.cluster.timing.request_s + TTL_S) + 2


def unexpired(registry):
    """Returns the leases that have not expired or missed a heartbeat, and have a short TTL."""
    leases = registry.member.machine.leases
    entries = {each: registry.catalog.on_lease(each) for each in leases}
    return {
        lease
        for lease, entry in entries.items()
        if (leases[lease].ttl_s < 3600 if entry is None else not is_expired(entry))
    }


def is_expired(entry):
    return entry is None or entry.instance.silent or entry.instance.stale


@pytest.mark.integration
@pytest.mark.parametrize(
    ("authenticated", "members"),
    [
        (True, "ab"),
        pytest.param(True, "abc", marks=pytest.mark.nightly),
        pytest.param(False, "abc", marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize("role", ["leader", "follower"])
@every_api
@on_loop
async def test_nothing_expires(
    tmp_path, make_app, prepare, longest_ttl_s, role, authenticated, members
):
    async with cluster(tmp_path, make_app, members) as opened:
        leader = await opened.world.leader()
        stalled = (await getattr(opened.world, role)()).member
        token = ""
        if authenticated:
            users = Users(opened)
            await users.enable()
            token = await users.token("root")
        client = Client(opened, stalled.config.name, token)
        renewals = [partial(each, client) for each in await prepare(client)]
        await leader.catalog.catch_up()
        leases = unexpired(leader)
        changes = Observer(leader, None)

        await stall(stalled, leader.member, renewals, long_stall_s(stalled, longest_ttl_s))

        assert [delta.name.id for _, delta in changes.deltas if is_expired(delta.after)] == []
        assert unexpired(leader) == leases


@pytest.mark.integration
@pytest.mark.parametrize(
    "longest_ttl_s", [pytest.param(TTL_S, marks=pytest.mark.patches), nightly(20)], indirect=True
)
@on_loop
async def test_nothing_of_an_acl_token_expires(tmp_path, longest_ttl_s):
    async with secured(tmp_path, "a", "b") as root:
        leader, stalled = (
            await root.opened.world.leader(),
            (await root.opened.world.follower()).member,
        )
        token = await saved(root, "token", Policies=[{"Name": "global-management"}])
        client = Client(root.opened, stalled.config.name, token["SecretID"])
        renewals = [partial(each, client) for each in await consul_renewals(client)]
        await leader.catalog.catch_up()
        leases = unexpired(leader)
        await stall(stalled, leader.member, renewals, long_stall_s(stalled, longest_ttl_s))

        assert unexpired(leader) == leases


@pytest.mark.integration
@pytest.mark.parametrize("sender", ["dead", "unauthorized"])
@every_api
@on_loop
async def test_a_stall_keeps_nothing_else_alive(tmp_path, make_app, prepare, longest_ttl_s, sender):
    """The owner dies during one more heartbeat, or another user keeps sending its heartbeats."""
    async with cluster(tmp_path, make_app) as opened:
        leader, stalled = await opened.world.leader(), (await opened.world.follower()).member
        users = Users(opened)
        await users.add("guest", b"guest/")
        await users.enable()
        name = stalled.config.name
        guest, owner = [Client(opened, name, await users.token(each)) for each in ("guest", "root")]
        renewals = await prepare(owner)
        await leader.catalog.catch_up()
        leases = unexpired(leader)

        async def send(renew):
            if sender == "unauthorized":
                await renew(guest)
                return
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(renew(owner), 1)
            await asyncio.Future()

        last_s = (stalled.cluster.timing.request_s if sender == "dead" else 0) + longest_ttl_s + 2
        senders = [partial(send, each) for each in renewals]
        stalling = asyncio.create_task(stall(stalled, leader.member, senders, last_s + 0.1, 0.5))
        await asyncio.sleep(last_s)
        assert leases
        assert unexpired(leader) == set()
        await stalling


@on_loop
async def test_a_new_instance_does_not_expire_before_its_response(tmp_path):
    async with cluster(tmp_path, make_native_app) as opened:
        leader, follower = await opened.world.leader(), await opened.world.follower()
        client = Client(opened, follower.member.config.name, "")
        instance = {"name": {"service": "web", "id": "new"}, "address": "10.0.0.1:80", "ttl_s": 2}
        changes = Observer(leader, None)
        async with lagging(follower):
            registration = asyncio.create_task(client.registry("Register", instance=instance))
            await asyncio.sleep(4)
        await registration
        assert changes.events() == ["registered"]


@pytest.mark.parametrize("is_new", [True, False])
@on_loop
async def test_an_abandoned_registration_keeps_nothing_alive(tmp_path, is_new):
    async with cluster(tmp_path, make_native_app) as opened:
        leader, follower = await opened.world.leader(), await opened.world.follower()
        client = Client(opened, follower.member.config.name, "")

        def register(name, **more):
            instance = {"name": {"service": name, "id": name}, "address": "10.0.0.1:80", "ttl_s": 2}
            return asyncio.create_task(client.registry("Register", instance=instance | more))

        if not is_new:
            await register("dead")
        changes = Observer(leader, None)
        async with lagging(follower):
            dead, waiting = register("dead", version="2"), register("waiting")
            await asyncio.sleep(0.5)
            dead.cancel()
            await asyncio.sleep(3.5)
            assert [it.name.id for _, it in changes.deltas if is_expired(it.after)] == ["dead"]
        await waiting


@pytest.mark.integration
@pytest.mark.parametrize("position", [0, 1], ids=["leader", "follower"])
@on_loop
async def test_zookeeper_sessions_survive(tmp_path, position):
    async with serving(tmp_path, "a", "b", "c") as (_, servers):
        server, leader = servers[position], node_of(servers[0].tree)
        requests = zk.PING, zk.get_data("/"), zk.sync("/"), zk.set_data("/", b"x")
        clients = [await FakeClient(server).connect(4000) for _ in requests]
        dead = await FakeClient(server).connect(4000)

        async def send(number):
            """Moves to another member when the connection closes, as clients do."""
            client = clients[number]
            if client.closed:
                await FakeClient(server).connect(4000, client.connected)
                clients[number] = await FakeClient(servers[2]).connect(4000, client.connected)
            else:
                client.pipeline(requests[number])

        await stall(
            node_of(server.tree), leader, [partial(send, n) for n in range(len(requests))], 6
        )
        assert set(leader.machine.leases) >= {each.connected.session for each in clients}
        await until_async(lambda: dead.connected.session not in leader.machine.leases, timeout_s=4)


@pytest.mark.parametrize("owner", [True, False])
@on_loop
async def test_a_zookeeper_session_resumes_on_a_lagging_member(tmp_path, owner):
    async with serving(tmp_path, "a", "b", "c") as (_, (first, second, _)):
        leader, behind = node_of(first.tree), node_of(second.tree)
        client = await FakeClient(first).connect(4000)
        await behind.linearize()
        applier = runtime_of(behind).core.applier
        applier.pause()
        await FakeClient(first).connect(40_000)
        client.session.connection_lost()
        session = client.connected if owner else client.connected._replace(password=bytes(16))
        await asyncio.sleep(2)
        resuming = asyncio.create_task(FakeClient(second).connect(4000, session))
        await asyncio.sleep(4.5)
        assert (session.session in leader.machine.leases) == owner
        applier.replace(applier.machine)
        assert ((await resuming).connected == session) == owner


@on_loop
async def test_a_stalled_follower_does_not_renew_for_an_unauthorized_client(tmp_path):
    async with cluster(tmp_path, consul.make_app) as opened:
        leader, stalled = (
            (await opened.world.leader()).member,
            (await opened.world.follower()).member,
        )
        users = Users(opened)
        await users.add("guest", b"guest/")
        await users.enable()
        guest = Client(opened, stalled.config.name, await users.token("guest"))
        await Client(opened, stalled.config.name, await users.token("root")).grant()

        stalling = asyncio.create_task(stall(stalled, leader, [guest.keep_alive], 3.1, 0.5))
        await asyncio.sleep(3)
        assert LEASE not in leader.machine.leases
        await stalling


@pytest.mark.integration
@on_loop
async def test_a_pending_renewal_of_an_impossible_session_does_not_stop_the_leader(tmp_path):
    """The low 64 bits of a session ID are its lease, and these do not fit a signed lease ID."""
    async with cluster(tmp_path, consul.make_app) as opened:
        leader, stalled = (
            (await opened.world.leader()).member,
            (await opened.world.follower()).member,
        )
        users = Users(opened)
        await users.add("guest", b"guest/")
        await users.enable()
        guest = Client(opened, stalled.config.name, await users.token("guest"))
        await stalled.linearize()
        path = "/v1/session/renew/ffffffff-ffff-ffff-ffff-ffffffffffff"

        await stall(stalled, leader, [lambda: guest.http("PUT", path)], 1)

        assert not leader.stopped
        assert (await guest.http("PUT", path)).status == 404
