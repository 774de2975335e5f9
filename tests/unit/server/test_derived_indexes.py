"""Finds every derived index of a server with all extensions, disturbs it, and compares it with a
fresh one.

The fresh indexes are those of the same server after a restart. A new index needs a row in
`CONTENTS`, and data in `Writer`.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from copy import deepcopy
from functools import partial
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest

from kvstore.base.tasks import cancel_and_wait
from kvstore.extensions.config.history import VERSIONS_ROOT
from kvstore.extensions.consul.catalog.nodes import ConsulNode, NodeCheck, ttl_key
from kvstore.extensions.consul.checks.definitions import CheckDefinition
from kvstore.extensions.consul.model.prepared_queries import QUERIES
from kvstore.extensions.mesh.ext_authz.service import QuotaService
from kvstore.extensions.mesh.manifests.parser import encode as encode_resource
from kvstore.extensions.mesh.quotas.names import client_key, plan_key
from kvstore.extensions.mesh.quotas.records import (
    ApiKey,
    Client,
    encode_client,
    encode_plan,
    make_plan,
)
from kvstore.extensions.mesh.services.policy_watch import MeshPolicyWatch
from kvstore.extensions.mesh.xds.service import DiscoveryService
from kvstore.extensions.zookeeper.tree import Tree
from kvstore.frontends.http.time_slicing import TimeSlice
from kvstore.model.checks.spec import Check, TcpProbe
from kvstore.model.instances import encode
from kvstore.model.names import instance_key, namespace_key, node_key
from kvstore.pb import config_pb2, mesh_pb2, rpc_pb2
from kvstore.registry.selection import EVERYTHING
from kvstore.registry.watch.feeds import ALL_NAMESPACES, Batch
from kvstore.server import daemon
from kvstore.server.config import build_config
from kvstore.server.settings import read_settings
from kvstore.store.member.indexes import indexer as indexer_module
from kvstore.store.member.member import Member
from kvstore.store.statemachine import CommandKind, write_txn
from kvstore.store.statemachine.consul.records import SESSIONS, Session
from kvstore.store.statemachine.znodes.types import Code, Create, Delete, SetData
from tests.support.event_loops import SimulatedHost, on_loop
from tests.support.in_process.apis import context_of
from tests.support.ports import free_ports
from tests.support.time_limits import until_async
from tests.support.zookeeper import frames as zk
from tests.unit.extensions.mesh.builders import document, route
from tests.unit.extensions.zookeeper.sessions import FakeClient, event_of
from tests.unit.registry.cluster import deregister, payment, register
from tests.unit.store.member.nodes import (
    Nodes,
    forget_logs,
    grant,
    open_gap,
    put,
    running,
    slice_finely,
)

pytestmark = [pytest.mark.integration, pytest.mark.patches]

ROOT = Path(__file__).resolve().parents[3]
NAMES = ("a", "b", "c")
SETTLE_S = 2.0
"""Enough time for the background tasks that act on the indexes."""


# ---- clients of the indexers of events -----------------------------------------------------------


class WatchClient:
    """Keeps the instances that a service watch reports."""

    def __init__(self, watching: Any) -> None:
        self.watching = watching
        self.instances: dict[Any, bytes] = {}
        self.revision = 0

    async def follow(self) -> None:
        subscriber = await self.watching.subscribe(
            ALL_NAMESPACES, EVERYTHING, after_revision=self.revision
        )
        try:
            while True:
                self.apply(await subscriber.next())
        finally:
            subscriber.close()

    def apply(self, message: Any) -> None:
        self.revision = message.revision
        if isinstance(message, Batch) and message.is_snapshot:
            self.instances = {each.name: each.value for each in message.entries}
        elif isinstance(message, Batch):
            for event in message.events:
                self.instances.pop(event.entry.name, None)
                if not event.left:
                    self.instances[event.entry.name] = event.entry.value

    async def resume(self) -> dict[Any, bytes]:
        """Reconnects for a moment."""
        following = asyncio.create_task(self.follow())
        await asyncio.sleep(0.1)
        await cancel_and_wait(following)
        return self.instances


class ZooKeeperClient:
    """Keeps the children of /plain, and lists them again only after a disconnection."""

    def __init__(self, server: Any) -> None:
        self.server = server
        self.client: Any = None
        self.paths: set[str] = set()

    async def children(self) -> set[str]:
        if self.client is None or self.client.closed:
            self.client = await FakeClient(self.server).connect(40_000)
            await self.client.call(zk.add_persistent_watch("/plain", recursive=True))
            listing = await self.client.call(zk.get_children("/plain"))
            self.paths = {f"/plain/{name}" for name in listing.texts()}
        for kind, path in map(event_of, await self.client.receive(len(self.client.frames))):
            if kind == zk.CREATED:
                self.paths.add(path)
            elif kind == zk.DELETED:
                self.paths.remove(path)
        return set(self.paths)


# ---- the server ----------------------------------------------------------------------------------


def owner_of(callback: Any) -> Any:
    """Returns the object to whose method an indexer's `apply` leads."""
    while not inspect.ismethod(callback):
        (callback,) = filter(callable, inspect.getclosurevars(callback).nonlocals.values())
    return callback.__self__


class Server:
    """Member `a`, with every API that keeps an index."""

    def __init__(self, nodes: Nodes) -> None:
        self.http, self.consul, self.eureka, dns, zookeeper = free_ports(5)
        flags = [
            f"--data-dir={nodes.directory / 'a'}",
            "--listen-client-urls=http://127.0.0.1:0",
            "--listen-peer-urls=http://127.0.0.1:0",
            "--advertise-client-urls=http://127.0.0.1:2379",
            f"--listen-client-http-urls=http://127.0.0.1:{self.http}",
            f"--listen-consul=http://127.0.0.1:{self.consul}",
            f"--listen-eureka=http://127.0.0.1:{self.eureka}",
            f"--listen-dns=127.0.0.1:{dns}",
            f"--listen-zookeeper=127.0.0.1:{zookeeper}",
            "--enable-agentless-checks",
            "--check-allow-cidr=127.0.0.1/32",
        ]

        def make_member(_config: Any, metrics: Any) -> Member:
            config = nodes.config("a", nodes.urls(*NAMES))
            member = Member(config, metrics, network=nodes.network, host=SimulatedHost())
            nodes.by_name["a"] = member
            return member

        self.process = daemon._Server(build_config(read_settings(flags, {})), make_member)
        self.call_policy = b""

    @property
    def indexers(self) -> dict[str, Any]:
        return {each.name: each for each in self.process.member.kv.indexers.running}

    def index(self, name: str) -> Any:
        return owner_of(self.indexers[name]._apply)

    def collector(self, kind: type) -> Any:
        collectors = self.process._metrics.registry._collector_to_names
        return next(each for each in collectors if isinstance(each, kind))

    async def use_lazy_indexes(self, stack: AsyncExitStack) -> None:
        async with aiohttp.ClientSession() as session:
            for port, path in (
                (self.http, "/api/v1/services"),
                (self.http, "/api/v1/config/prefixes"),
                (self.consul, "/v1/kv/?recurse"),
                (self.eureka, "/eureka/apps"),
            ):
                async with session.get(f"http://127.0.0.1:{port}{path}") as response:
                    assert response.status == 200, await response.text()
        await self.collector(DiscoveryService).discovery()
        await self.collector(QuotaService).components()
        self.watch = WatchClient(self.index("recent changes"))
        self.resumed_watch = WatchClient(self.index("recent changes"))
        await self.resumed_watch.resume()
        self.zookeeper = ZooKeeperClient(self.index("zookeeper watches")._listener)
        await self.zookeeper.children()
        for follow in (self.watch.follow, self.follow_call_policy):
            stack.push_async_callback(cancel_and_wait, asyncio.create_task(follow()))

    async def follow_call_policy(self) -> None:
        discovery = self.collector(DiscoveryService)
        policies = MeshPolicyWatch(discovery._access, discovery._registry, discovery._config)
        request = mesh_pb2.FollowRequest(service="payment")
        async for message in policies.watch(request, SimpleNamespace(principal=None)):
            self.call_policy = message

    async def contents(self, nodes: Nodes) -> dict[str, Any]:
        """Returns the content of every index, as the leader and once the cluster is idle."""
        await nodes.have_lead(self.process.member)
        await asyncio.sleep(SETTLE_S)
        await until_async(lambda: all(each.ready for each in self.indexers.values()))
        assert self.indexers.keys() == CONTENTS.keys()
        found = {}
        for name, content_of in CONTENTS.items():
            content = content_of(self.index(name), self)
            found[name] = await content if inspect.isawaitable(content) else content
        return found


@asynccontextmanager
async def serving(nodes: Nodes) -> AsyncIterator[tuple[Server, AsyncExitStack]]:
    server = Server(nodes)
    try:
        await server.process.start()
        async with AsyncExitStack() as stack:
            yield server, stack
    finally:
        await server.process.stop(grace_s=0.0)


# ---- what each index holds -----------------------------------------------------------------------


def catalog_content(catalog: Any, _server: Server) -> Any:
    content = catalog._content
    return (
        {
            entry.name: (entry.value, entry.revision, entry.lease, entry.created)
            for service in content.services.values()
            for entry in service.entries.values()
        },
        {name: service.size_bytes for name, service in content.services.items()},
        {lease: entry.name for lease, entry in content.by_lease.items() if entry.owned},
        {prefix: (dict(it.by_key), dict(it.by_name)) for prefix, it in content.tables.items()},
        (content.count, content.size_bytes, catalog.service_names(""), catalog.namespaces),
        (dict(content.invalid_keys), content.checkers, sorted(content.keys())),
    )


def consul_services(view: Any, _server: Server) -> Any:
    nodes = {name: sorted(each.name for each in view.on_node(name)) for name in view.node_names()}
    return dict(view._instances), list(view.services()), nodes


async def eureka_content(tracker: Any, _server: Server) -> Any:
    applications = (await tracker.snapshot(TimeSlice())).applications.values()
    return {name: it.entry.value for each in applications for name, it in each.instances.items()}


async def ui_content(service_list: Any, _server: Server) -> Any:
    return [row.text for row in await service_list.rows()]


def bridge_nodes(bridge: Any, _server: Server) -> Any:
    return {name: dict(nodes) for name, nodes in bridge._reconcilers[0]._requested.items()}


CONTENTS: dict[str, Callable[[Any, Server], Any]] = {
    "catalog": catalog_content,
    "config versions": lambda index, _: (deepcopy(index.histories), index.total_bytes),
    "consul keys": lambda index, _: (dict(index._pairs), index.under(b"/consul/"), index._size),
    "consul nodes": lambda keys, _: (dict(keys.nodes), dict(keys._leases)),
    "consul prepared queries": lambda queries, _: dict(queries._queries),
    "consul services": consul_services,
    "consul sessions": lambda checks, _: set(checks._monitors),
    "dns reverse": lambda index, _: {key: set(names) for key, names in index._names.items()},
    "eureka": eureka_content,
    "expiry": lambda expiry, _: dict(expiry._names),
    "gateway plans": lambda sync, _: {name: dict(it) for name, it in vars(sync._index).items()},
    "gateway preload": lambda quotas, _: quotas._preload_task is not None,
    "health checks": lambda checker, _: (set(checker._checked), set(checker._assignments)),
    "lost services": lambda collector, _: {"lost": collector._count_lost()},
    "mesh call policies": lambda _, server: server.call_policy,
    "recent changes": lambda _, server: server.resumed_watch.resume(),
    "ui services": ui_content,
    "vacant services": lambda vacant, _: set(vacant.names),
    "watch feed": lambda _, server: dict(server.watch.instances),
    "xds configuration": lambda xds, _: sorted(map(repr, xds._policies.resources)),
    "xds endpoints": lambda xds, _: set(xds.cache._known_services),
    "zookeeper bridge instances": lambda bridge, _: dict(bridge._publisher._paths),
    "zookeeper bridge nodes": bridge_nodes,
    "zookeeper watches": lambda _, server: server.zookeeper.children(),
}
"""By the name of its indexer, a function that returns an index's content. For an indexer of events,
that is what a client has learned from them."""

LAZY = {"consul keys", "gateway plans", "mesh call policies", "ui services", "vacant services"}
LAZY |= {"config versions", "watch feed", "xds configuration", "xds endpoints"}
WITHOUT_CONTENT = {"consul preload"}
"""It runs only without Consul's API, and only until the first change."""


# ---- writes --------------------------------------------------------------------------------------


class Writer:
    """Writes something for every index. Round n creates the items with number n, changes those of
    the round before, and deletes the older ones."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self.tree = Tree(context_of(member), b"/zookeeper/")
        (self.closed_port,) = free_ports(1)

    async def prepare(self) -> None:
        self.lease = await grant(self.member, 3600)
        await until_async(lambda: self.tree.enabled)
        for path in ("/plain", "/services", "/services/curator"):
            await self.write_node(Create(path))
        check = NodeCheck(CheckDefinition("up", "up"), "passing", "", 0)
        node = ConsulNode("kept", "10.1.1.1", checks=(check,))
        await put(self.member, node_key(node.name), node.encode())
        await register(self.member, payment(100, ttl_s=3600))

    async def write_node(self, operation: Any) -> None:
        assert (await self.tree.write([operation])).code == Code.OK

    async def delete(self, key: bytes) -> None:
        request = rpc_pb2.DeleteRangeRequest(key=key)
        await self.member.write_async(CommandKind.DELETE_RANGE, request.SerializeToString())

    def keys(self, number: int, version: int) -> Iterator[tuple[bytes, bytes]]:
        name = f"item-{number}"
        instance = payment(10 * number + version, service=name)._replace(id="one")
        yield instance_key(instance.name), encode(instance)
        yield b"/kvstore/services/" + name.encode(), b"an invalid key"
        yield namespace_key(name), b"{}"
        recorded = config_pb2.Version(number=1, size_bytes=10 * number + version)
        yield VERSIONS_ROOT + f"{name}%2F/1".encode(), recorded.SerializeToString()
        yield b"/consul/kv/" + name.encode(), b"%d" % version
        yield node_key(name), json.dumps({"address": f"10.1.0.{version}"}).encode()
        yield ttl_key(name, "check"), b"%d" % (60 + version)
        query = {"ID": name, "Name": name, "Service": {"Service": f"web-{version}"}}
        yield QUERIES + name.encode(), json.dumps(query).encode()
        session = Session(name, name, "kept", 0, "release", "", ("up",), (), (), 0)
        yield SESSIONS + name.encode(), session.stored()
        yield plan_key(name), encode_plan(make_plan(name, {"second": version}))
        api_key = ApiKey(sha256(f"{name} {version}".encode()).digest(), 1)
        yield client_key(name), encode_client(Client(name, name, (api_key,)))
        resource = document("vs", route(f"timeout: {10 * number + version}s"), name, "default")
        yield resource.key, encode_resource(resource)

    def checked(self, number: int) -> Any:
        check = Check(TcpProbe(f"127.0.0.1:{self.closed_port}"), interval_s=3000.0, timeout_s=1.0)
        return payment(number, service="checked", ttl_s=3600, checks=(check,))

    def round(self, number: int) -> Iterator[Awaitable[Any]]:
        member = self.member
        for key, value in self.keys(number, 1):
            yield put(member, key, value, self.lease)
        yield register(member, self.checked(number))
        yield register(member, brief := payment(number, service=f"brief-{number}", ttl_s=3600))
        yield deregister(member, brief.name)
        yield self.write_node(Create(f"/plain/{number}"))
        yield self.write_node(Create(f"/services/curator/{number}", curator(8000)))
        if number >= 1:
            for key, value in self.keys(number - 1, 2):
                yield put(member, key, value, self.lease)
            yield self.write_node(SetData(f"/services/curator/{number - 1}", curator(8001)))
        if number >= 2:
            for key, _ in self.keys(number - 2, 2):
                yield self.delete(key)
            yield deregister(member, self.checked(number - 2).name)
            yield self.write_node(Delete(f"/plain/{number - 2}"))
            yield self.write_node(Delete(f"/services/curator/{number - 2}"))

    async def write(self, number: int) -> None:
        for write in self.round(number):
            await write


def curator(port: int) -> bytes:
    return json.dumps({"address": "10.2.0.1", "port": port}).encode()


# ---- disturbances --------------------------------------------------------------------------------


async def overflow(_nodes: Nodes, _server: Server, writer: Writer, patch: Any) -> None:
    """No commit lists its changes, and no difference is applied at once."""
    patch.setattr(write_txn, "CHANGES_MAX", 0)
    patch.setattr(indexer_module, "OBSERVED_CHANGES_MAX", 0)
    await writer.write(2)


async def snapshot(nodes: Nodes, server: Server, writer: Writer, _patch: Any) -> None:
    """The history is compacted, so that only the differences can be found."""
    await nodes.have_lead(writer.member)
    nodes.network.isolate(server.process.member.member_id)
    await writer.write(2)
    request = rpc_pb2.CompactionRequest(revision=writer.member.revision)
    await writer.member.write_async(CommandKind.COMPACT, request.SerializeToString())
    await forget_logs(writer.member, nodes.by_name["c"])
    nodes.network.cuts.clear()
    await until_async(lambda: server.process.member.revision == writer.member.revision)
    assert nodes.network.snapshots == 1


async def writes_during_a_reload(_nodes: Nodes, server: Server, writer: Writer, patch: Any) -> None:
    """Each write arrives while every index of keys is in the middle of a read."""
    slice_finely(patch)
    member, source = server.process.member, server.process.member.kv._source
    read, is_writing = source.read, False

    def prolonged(start: Any, view: Any) -> Iterator[None]:
        job = start(view)
        for _ in job:
            yield
            break
        while is_writing:
            yield
        yield from job

    patch.setattr(source, "read", lambda start, done: read(partial(prolonged, start), done))
    writer.member = member
    for write in writer.round(2):
        is_writing = True
        open_gap(member)
        await write
        assert not server.indexers["catalog"].ready
        is_writing = False
        await server.indexers["catalog"].wait_ready()


@pytest.mark.parametrize("disturb", [overflow, snapshot, writes_during_a_reload])
@on_loop
async def test_every_index_equals_a_fresh_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, disturb: Any
) -> None:
    async with running(tmp_path) as nodes:
        others = [nodes.start(name, nodes.urls(*NAMES)) for name in NAMES[1:]]
        starting = asyncio.gather(*others)
        async with serving(nodes) as (server, stack):
            await starting
            assert LAZY.isdisjoint(server.indexers)
            writer = Writer(nodes.by_name["b"])
            await writer.prepare()
            await writer.write(0)
            await writer.write(1)
            await server.use_lazy_indexes(stack)
            before = await server.contents(nodes)
            with monkeypatch.context() as patch:
                await disturb(nodes, server, writer, patch)
                disturbed = await server.contents(nodes)
        async with serving(nodes) as (server, stack):
            await server.use_lazy_indexes(stack)
            fresh = await server.contents(nodes)
    for name in CONTENTS:
        assert disturbed[name] == fresh[name], name
    unchanged = {name for name in CONTENTS if before[name] == fresh[name]}
    assert unchanged == {"gateway preload", "lost services"}, "the writes must reach every index"


def test_every_index_in_the_source_is_compared() -> None:
    """This also finds an index that a server starts only under conditions that the test lacks."""
    call = re.compile(r'\.follow(?:_encoded|_table)?\(\s*"([^"]+)"')
    sources = [path.read_text() for path in (ROOT / "kvstore").rglob("*.py")]
    assert {name for text in sources for name in call.findall(text)} == {
        *CONTENTS,
        *WITHOUT_CONTENT,
    }
