"""Compares the cached responses of every read API with uncached ones, under random changes."""

from __future__ import annotations

import gzip
import json
import random
import socket
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from kvstore.api.context import ExtensionContext
from kvstore.errors import EtcdError
from kvstore.extensions.consul import app as consul_app
from kvstore.extensions.consul import limits as consul_limits
from kvstore.extensions.consul.catalog import service_rows
from kvstore.extensions.consul.model.services import instance_of
from kvstore.extensions.eureka import app as eureka_app
from kvstore.extensions.eureka import lists as eureka_lists
from kvstore.extensions.ui.app import WebUi
from kvstore.frontends.grpc.in_process import CallerInfo
from kvstore.frontends.http.application import Application
from kvstore.frontends.http.server import HttpServer
from kvstore.model import names
from kvstore.model.instances import Instance, Status, encode
from kvstore.pb import registry_pb2 as pb
from kvstore.pb import rpc_pb2
from kvstore.registry.metrics import CatalogCollector
from kvstore.registry.response_cache import CacheSection
from kvstore.registry.service import RegistryService
from tests.support.event_loops import on_loop
from tests.support.in_process.apis import member_of
from tests.support.in_process.frontend_users import Users
from tests.support.in_process.frontends import Frontends, http_frontends
from tests.support.internals import runtime_of

SERVICES = ("web", "db")
NODES = ("n1", "10.0.0.1", "10.0.0.2")
PATHS = (
    "/v1/health/service/web",
    "/v1/health/service/web?passing&stale",
    "/v1/health/service/web?consistent&pretty&near=n1",
    "/v1/health/service/db?tag=A",
    "/v1/health/service/db?node-meta=rack:1&filter=Service.Port==1",
    "/v1/health/checks/web",
    "/v1/health/node/n1",
    "/v1/health/state/critical",
    "/v1/catalog/service/web",
    "/v1/catalog/services",
    "/v1/catalog/services?node-meta=rack:1",
    "/v1/catalog/nodes",
    "/v1/catalog/node/10.0.0.1",
    "/v1/catalog/node-services/n1",
    "/eureka/apps",
    "/eureka/apps/delta",
    "/eureka/apps/WEB",
    "/eureka/apps/WEB/i0",
    "/eureka/instances/i1",
    "/eureka/vips/web",
    "/api/v1/find/web",
    "/api/v1/find/web?as=text",
    "/api/v1/find/db?tags=a",
    "/api/v1/services",
    "/api/v1/services/web",
)
CALLS = (
    ("GetInstances", pb.GetInstancesRequest(service={"service": "web"})),
    ("GetInstances", pb.GetInstancesRequest(service={"service": "db"}, linearizable=True)),
    ("GetInstances", pb.GetInstancesRequest(service={"service": "db"}, selection={"health": 1})),
    ("ListServices", pb.ListServicesRequest()),
    ("ListServices", pb.ListServicesRequest(namespace="default", prefix="web")),
)


def without_cache() -> AbstractContextManager[Any]:
    """Returns a context in which the registry's response cache is neither used nor changed."""

    async def load(_self: Any, _key: Any, _depends_on: Any, build: Any, _size: int = 0) -> Any:
        return (await build())[0]

    def nothing(*_: Any) -> None:
        return None

    return mock.patch.multiple(CacheSection, get=nothing, put=nothing, load=load)


class Member:
    """One member with all read APIs."""

    def __init__(self, frontends: Frontends, context: ExtensionContext) -> None:
        self.frontends = frontends
        self.context = context
        self.catalog = frontends.world.registries["a"].catalog
        self.calls = context.serve.rpc_client()
        self.servers: list[HttpServer] = []
        self.root = ""
        """The token for writes."""

    async def read(self, target: Any, token: str = "", **headers: str) -> tuple[Any, ...]:
        """Returns everything that a client sees of a response, except its date."""
        if not isinstance(target, str):
            try:
                return (
                    await self.call(f"kvstore.registry.v1.Registry/{target[0]}", target[1], token),
                )
            except EtcdError as error:
                return (error.message,)
        if token:
            headers["Authorization"] = f"Bearer {token}"
        api = target.split("/")[1]
        response = await self.frontends.get(
            target, member="a" if api == "v1" else api, headers=headers
        )
        if response.status != 200:
            return (response.status,)
        zipped = response.headers.get("Content-Encoding") == "gzip"
        body = gzip.decompress(response.body) if zipped else response.body
        return body, {name: text for name, text in response.headers.items() if name != "Date"}

    async def read_uncached(self, target: Any, token: str) -> tuple[Any, ...]:
        """Reads without using or changing the cache."""
        with without_cache():
            return await self.read(target, token)

    async def call(self, method: str, request: Any, token: str) -> Any:
        caller = CallerInfo({"authorization": token} if token else {}, "", None)
        return await self.calls.call(f"/{method}", request, caller)

    async def consul(self, path: str, body: Any = None) -> int:
        headers = {"X-Consul-Token": self.root}
        return (await self.frontends.put(f"/v1/{path}", json=body, headers=headers)).status

    async def put(self, key: bytes, value: bytes) -> None:
        await self.call("etcdserverpb.KV/Put", rpc_pb2.PutRequest(key=key, value=value), self.root)

    async def delete(self, key: bytes) -> None:
        await self.call(
            "etcdserverpb.KV/DeleteRange", rpc_pb2.DeleteRangeRequest(key=key), self.root
        )


@asynccontextmanager
async def serving(directory: Path) -> AsyncIterator[Member]:
    contexts = []

    def make_app(context: ExtensionContext) -> Application:
        contexts.append(context)
        return consul_app.make_app(context)

    async with http_frontends(directory, make_app) as frontends, AsyncExitStack() as stack:
        member = Member(frontends, contexts[0])
        ui = WebUi(member.context)
        ui_app = Application(ui.handle, cache=member.catalog.responses)
        stack.callback(ui.stop)
        for name, app in (("eureka", eureka_app.make_app(member.context)), ("api", ui_app)):
            server = HttpServer(app, name)
            await server.prepare()
            stack.push_async_callback(server.stop)
            listener = socket.create_server(("127.0.0.1", 0))
            await server.start([listener])
            frontends.urls[name] = f"http://127.0.0.1:{listener.getsockname()[1]}"
            member.servers.append(server)
        yield member


class Changes:
    """Random changes to everything that a response depends on. The member may reject some."""

    def __init__(self, member: Member, rng: random.Random) -> None:
        self._member = member
        self._rng = rng
        self._users = Users(member.frontends)
        self._tokens: list[str] = []
        self.token = ""
        """The token for reads."""
        self.has_leader = True
        self.all: list[Callable[[], Awaitable[object]]] = [
            self.register,
            self.register_in_catalog,
            self.register_with_agent,
            self.update_check,
            self.update_node,
            self.maintenance,
            self.deregister,
            self.rewrite,
            self.miss_heartbeats,
            self.write_other_key,
            self.install_snapshot,
            self.change_access,
            self.change_leader,
        ]

    def _any_entry(self) -> Any:
        services = self._member.catalog.services.values()
        return self._rng.choice(
            [each for one in services for each in one.entries.values()] or [None]
        )

    async def register(self) -> None:
        pick = self._rng.choice
        instance = Instance(
            "default",
            pick(SERVICES),
            pick(("i0", "i1")),
            pick(NODES[1:]),
            {"main": pick((1, 2))},
            tags=pick(((), ("a",))),
            weight=pick((0, 1, 1)),
            reported=pick((Status.UP, Status.UP, Status.DOWN)),
        )
        if self._rng.random() < 0.4:  # a node without a record, whose address the instance gives
            data = {"node": "n1", "id": instance.id, "at": f"10.1.0.{pick((1, 2))}"}
            instance = instance._replace(extra={"consul": data})
        await self._member.put(names.instance_key(instance.name), encode(instance))

    async def register_in_catalog(self) -> None:
        pick = self._rng.choice
        name = pick(SERVICES)
        check = {"Name": f"of-{name}", "ServiceID": name, "Output": pick("xy")}
        body = {
            "Node": pick(NODES),
            "Address": "10.2.0.1",
            "Service": {"Service": name, "Port": pick((1, 2)), "Tags": pick(([], ["a"]))},
            "Check": {**check, "Status": pick(("passing", "critical"))},
        }
        assert await self._member.consul("catalog/register", body) == 200

    async def register_with_agent(self) -> None:
        body = {"Name": self._rng.choice(SERVICES), "Check": {"TTL": "600s"}}
        assert await self._member.consul("agent/service/register", body) == 200

    async def update_check(self) -> None:
        pick = self._rng.choice
        await self._member.consul(
            f"agent/check/{pick(('pass', 'fail'))}/service:{pick(SERVICES)}?note={pick('xy')}"
        )

    async def update_node(self) -> None:
        pick = self._rng.choice
        body = {
            "Node": pick(NODES),
            "Address": pick(("10.2.0.1", "10.2.0.2")),
            "NodeMeta": {"rack": pick("12")},
            "Check": {
                "Name": "disk",
                "Status": pick(("passing", "critical")),
                "Output": pick("xy"),
            },
        }
        assert await self._member.consul("catalog/register", body) == 200

    async def maintenance(self) -> None:
        await self._member.consul(f"agent/maintenance?enable={self._rng.choice(('true', 'false'))}")

    async def deregister(self) -> None:
        if self._rng.random() < 0.5:
            await self._member.consul("catalog/deregister", {"Node": self._rng.choice(NODES)})
        elif entry := self._any_entry():
            await self._member.delete(names.instance_key(entry.name))

    async def rewrite(self) -> None:
        """Changes only an instance's revision, or makes its value invalid."""
        if entry := self._any_entry():
            value = entry.value if self._rng.random() < 0.8 else b"{"
            await self._member.put(names.instance_key(entry.name), value)

    async def miss_heartbeats(self) -> None:
        entry = self._any_entry()
        if entry is not None and entry.instance is not None:
            fields = {**json.loads(entry.value), self._rng.choice(("stale", "silent")): True}
            await self._member.put(names.instance_key(entry.name), json.dumps(fields).encode())

    async def write_other_key(self) -> None:
        service = names.ServiceName("default", self._rng.choice(SERVICES))
        invalid = names.service_prefix(service) + b"not/valid"
        key = self._rng.choice((names.self_preservation_key(service), invalid, b"unrelated"))
        if self._rng.random() < 0.6:
            await self._member.put(key, b'{"state":"holding","of":%d}' % self._rng.randrange(9))
        else:
            await self._member.delete(key)

    async def install_snapshot(self) -> None:
        """As with a snapshot, the member does not list the changes."""
        observers = runtime_of(member_of(self._member.context)).core.observers
        subscribers, observers._subscribers = observers._subscribers, []
        await self.register()
        observers._subscribers = subscribers
        observers.changed(None)
        await self._member.catalog.wait_in_sync()

    async def change_access(self) -> None:
        users = self._users
        if not self._tokens:
            await users.add("al", b"/kvstore/services/default/web/")
            await users.enable()
            self._member.root = await users.long_lived_token("root")
            self._tokens = [self._member.root, await users.long_lived_token("al")]
            self.token = self._tokens[1]
        elif self._rng.random() < 0.6:
            self.token = self._rng.choice([*self._tokens, self._member.root, ""])
        else:
            try:
                await users("UserRevokeRole", name="al", role="al")
            except EtcdError:
                await users("UserGrantRole", user="al", role="al")

    async def change_leader(self) -> None:
        self.has_leader = not self.has_leader


async def compare(member: Member, target: Any, token: str) -> None:
    while True:  # a change may be followed by writes in the background
        revision = member.catalog.revision
        cached = await member.read(target, token)
        uncached = await member.read_uncached(target, token)
        if member.catalog.revision == revision:
            assert cached == uncached, target
            return


@pytest.mark.integration
@on_loop
@pytest.mark.patches
@pytest.mark.parametrize(
    ("seed", "rounds"),
    [(0, 1), *(pytest.param(n, 12, marks=pytest.mark.slow) for n in range(1, 9))],
)
async def test_cached_responses_equal_uncached(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int, rounds: int
) -> None:
    monkeypatch.setattr(eureka_lists, "THROTTLE_FACTOR", 0)
    monkeypatch.setattr(consul_limits, "INLINE_RENDER_INSTANCES_MAX", 3)
    rng = random.Random(seed)
    async with serving(tmp_path) as member:
        is_small = seed % 4 == 3
        if is_small:
            member.catalog.responses.max_bytes = 250_000  # holds most of one round's responses
        changes = Changes(member, rng)
        monkeypatch.setattr(RegistryService, "has_leader", property(lambda _: changes.has_leader))
        for _ in range(6):
            await changes.register()
        for _ in range(rounds):
            for change in rng.sample(changes.all, len(changes.all)):
                await change()
                for target in (*PATHS, *CALLS):
                    await compare(member, target, changes.token)
        sections = member.catalog.responses.sections
        # Only blocking queries on keys use this section.
        assert [name for name, each in sections.items() if not each.hits] == ["consul_keys"]
        assert bool(member.catalog.responses.evictions) is is_small
        assert all(server.site.served for server in member.servers)


@pytest.mark.patches
@on_loop
async def test_change_rebuilds_only_what_it_affects(tmp_path: Path) -> None:
    async def register(service: str, number: int, port: int) -> None:
        fields = {"Service": service, "ID": f"{service}{number}", "Port": port}
        body = {"Node": f"n{number}", "Address": "10.0.0.1", "Service": fields}
        assert await member.consul("catalog/register", body) == 200

    async def misses_of_reading_web() -> float:
        def misses() -> float:
            samples = [each for family in collector.collect() for each in family.samples]
            counts = [each for each in samples if each.name.endswith("cache_misses_total")]
            return sum(each.value for each in counts if not each.labels["api"].endswith("_port"))

        before = misses()
        for target in (PATHS[1], "/eureka/apps/WEB", "/api/v1/find/web", CALLS[0]):
            await member.read(target)
        return misses() - before

    async with serving(tmp_path) as member:
        collector = CatalogCollector(member.catalog)
        for number in range(3):
            await register("web", number, 1)
        assert await misses_of_reading_web() == 5  # one per API, and Consul's rows
        await register("db", 0, 1)
        await member.put(b"unrelated", b"")
        assert await misses_of_reading_web() == 0
        await register("web", 1, 2)
        with mock.patch.object(service_rows, "json_item", wraps=service_rows.json_item) as render:
            assert await misses_of_reading_web() == 5
        assert render.call_count == 1


@on_loop
async def test_lookups_of_unknown_services_are_not_cached(tmp_path: Path) -> None:
    async with serving(tmp_path) as member:
        for path in ("/v1/health/service", "/v1/catalog/service", "/api/v1/find"):
            await member.read(f"{path}/unknown")
        sections = member.catalog.responses.sections
        assert not any(len(each) for name, each in sections.items() if not name.endswith("_port"))


@on_loop
async def test_cache_size_includes_the_requested_tags(tmp_path: Path) -> None:
    tags = [f"t{number}" for number in range(500)]
    async with serving(tmp_path) as member:
        instance = Instance("default", "web", "i0", "10.0.0.1", {"main": 1})
        await member.put(names.instance_key(instance.name), encode(instance))
        for target in (
            "/v1/health/service/web?tag=" + "&tag=".join(tags),
            "/api/v1/find/web?tags=" + ",".join(tags),
        ):
            member.catalog.responses.clear()
            await member.read(target)
            assert member.catalog.responses.size > sum(map(sys.getsizeof, tags))


@on_loop
async def test_node_address_follows_an_instance_of_another_service(tmp_path: Path) -> None:
    """A node without a record has the address that its first instance gives."""

    async def node_address() -> str:
        body, _ = await member.read("/v1/catalog/service/web")
        return str(json.loads(body)[0]["Address"])

    async with serving(tmp_path) as member:
        db, web = (
            instance_of({"Service": name}, "n1", address)
            for name, address in (("db", "10.1.0.1"), ("web", "10.1.0.2"))
        )
        for instance in (db, web):
            await member.put(names.instance_key(instance.name), encode(instance))
        assert await node_address() == "10.1.0.1"
        await member.delete(names.instance_key(db.name))
        assert await node_address() == "10.1.0.2"
