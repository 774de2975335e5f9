"""Checks every read endpoint during seeded random writes.

1. A member that has served every read after every write responds like one that has just restarted.
2. A changed body has a higher index on both members, and wakes the blocking query.
3. A key, session or event read without `?stale` has every acknowledged write, even on a member that
   lags.

As in Consul, a check's status does not wake catalog queries. It does change the `ModifyIndex` of
its service or node, so the second rule ignores that field in the catalog.
"""

from __future__ import annotations

import asyncio
import json
import random
import re
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import pytest

from kvstore.extensions.consul.app import make_app
from kvstore.pb import rpc_pb2
from tests.support.event_loops import on_loop
from tests.support.in_process.frontend_users import Users
from tests.support.in_process.frontends import http_frontends
from tests.support.runner.nightly_seeds import fresh
from tests.support.sizes import nightly
from tests.unit.extensions.consul.api import ConsulClient, json_of
from tests.unit.registry.cluster import lagging

LEADER, WARM, RESTARTED = "a", "b", "c"
STEPS_PER_RESTART = 15
AGENT = "127.0.0.1"
NODES = (AGENT, "10.0.0.1", "n1")
SERVICES = ("web", "db", "Web")
IDS = ("one", "two", "One")
STATUSES = ("passing", "warning", "critical")
KEYS = ("k/a", "k/b/c")

KEY_READS = (
    "kv/k/a", "kv/k/a?raw", "kv/k/?recurse", "kv/k/?keys&separator=/", "session/list",
    "session/node/n1", "session/info/{session}", "event/list",
)  # fmt: skip
CATALOG_READS = (
    "catalog/services", "catalog/services?node-meta=rack:1", "catalog/nodes",
    "catalog/nodes?node-meta=rack:1", "catalog/service/web", "catalog/service/db?tag=x",
    *(f"catalog/node/{node}" for node in NODES), f"catalog/node-services/{AGENT}",
    "health/service/web", "health/service/web?passing", "health/service/db?near=n1&pretty",
    "health/service/web?filter=Node.Meta.rack==1", "health/checks/web",
    "health/checks/db?node-meta=rack:1", f"health/node/{AGENT}", "health/node/n1",
    *(f"health/state/{state}" for state in ("any", *STATUSES)),
    "health/state/critical?node-meta=rack:1",
)  # fmt: skip
OTHER_READS = (
    "agent/services", "agent/checks", "agent/service/one", "agent/health/service/id/one",
    "agent/health/service/name/web", "query", "query/q/execute", "query/q/explain", "acl/policies",
    "acl/policy/name/p",
)  # fmt: skip
CONSTANT_READS = (
    "kv", "health/connect/web", "health/ingress/web", "catalog/connect/web", "catalog/datacenters",
    "agent/version", "agent/members", "status/leader", "status/peers", "coordinate/nodes",
    "coordinate/datacenters", "config/service-defaults", "acl/token/self", "acl/replication",
    "acl/auth-methods", "acl/binding-rules", "acl/info/x", "acl/tokens", "acl/roles",
    "acl/role/name/r", "acl/role/x", "acl/token/00000000-0000-0000-0000-000000000002",
    "acl/policy/00000000-0000-0000-0000-000000000001",
)  # fmt: skip
"""The workload does not change these, so they are only compared after a restart."""
MEMBER_READS = (
    "agent/self", "operator/raft/configuration", "operator/autopilot/health", "snapshot",
)  # fmt: skip
"""These describe the member or the moment, so only their status is compared."""


class Read(NamedTuple):
    status: int
    body: bytes
    index: int
    """0 if the response has none."""


class Workload:
    """Random writes through Consul's API, and records as other APIs store them."""

    def __init__(self, seed: int, api: ConsulClient, users: Users) -> None:
        self._rng = random.Random(seed)
        self._api = api
        self._users = users
        self._sessions: list[str] = []
        self.log: list[Any] = []

    async def step(self) -> None:
        kinds = (self._catalog, self._agent, self._stored, self._keys, self._others)
        await self._rng.choices(kinds, (5, 4, 5, 4, 1))[0]()

    async def _send(self, *choices: tuple[Any, ...]) -> Any:
        """Sends one of the writes, which may be rejected because its object does not exist."""
        self.log.append(write := self._rng.choice(choices))
        response = await self._api.request(*write)
        assert response.status in (200, 400, 404, 409, 500), (write, response.text)
        return json_of(response) if response.status == 200 and response.body else None

    async def _catalog(self) -> None:
        pick = self._rng.choice
        name, id_ = pick(NODES), pick(IDS)
        node = {"Node": name, "Address": pick(("10.0.0.1", "10.0.0.2"))}
        service = {"ID": id_, "Service": pick(SERVICES), "Tags": pick(([], ["x"]))}
        check = {"CheckID": pick(IDS), "Status": pick(STATUSES), "Output": pick("ab")}
        both = {"Service": service, "Check": {**check, "ServiceID": id_}}
        txn = [
            {"Node": {"Verb": "set", "Node": node}},
            {"Service": {"Verb": "set", "Node": name, "Service": service}},
        ]
        await self._send(
            ("PUT", "catalog/register", {**node, "NodeMeta": {"rack": pick("12")}}),
            ("PUT", "catalog/register", {**node, **both, "SkipNodeUpdate": True}),
            ("PUT", "catalog/register", {**node, "Check": check, "SkipNodeUpdate": True}),
            ("PUT", "catalog/deregister", {"Node": name, pick(("ServiceID", "CheckID")): id_}),
            ("PUT", "catalog/deregister", {"Node": name}),
            ("PUT", "txn", txn),
        )

    async def _agent(self) -> None:
        pick = self._rng.choice
        id_, enable = pick(IDS), pick(("true", "false"))
        check = {"TTL": "24h", "Status": pick(STATUSES)}
        service = {"ID": id_, "Name": pick(SERVICES), "Tags": pick(([], ["x"]))}
        await self._send(
            ("PUT", "agent/service/register", service),
            ("PUT", "agent/service/register", {**service, "Check": {**check, "CheckID": id_}}),
            ("PUT", f"agent/service/deregister/{id_}"),
            ("PUT", "agent/check/register", {**check, "Name": id_}),
            ("PUT", f"agent/check/{pick(('pass', 'fail', 'deregister'))}/{id_}"),
            ("PUT", f"agent/service/maintenance/{id_}?enable={enable}"),
            ("PUT", f"agent/maintenance?enable={enable}"),
        )

    async def _stored(self) -> None:
        pick = self._rng.choice
        key = f"/kvstore/services/default/{pick(('web', 'db'))}/{pick(IDS[:2])}"
        instance = {
            "address": pick((AGENT, "10.0.0.1", "10.0.0.2")),
            "ports": {"http": 80},
            "status": pick(("UP", "DOWN", "DOWN", "DRAINING")),
            "weight": pick((0, 1, 1)),
            **pick(({}, {}, {"consul": {"node": "n1"}})),
        }
        key, value = pick(
            (
                *[(key, json.dumps(instance))] * 6,
                (key, pick((None, "invalid"))),
                (f"/kvstore/consul/catalog/nodes/{pick(NODES)}", None),
            )
        )
        self.log.append((key, value))
        if value is None:
            method, request = "DeleteRange", rpc_pb2.DeleteRangeRequest(key=key.encode())
        else:
            method, request = "Put", rpc_pb2.PutRequest(key=key.encode(), value=value.encode())
        await self._users._call(f"/etcdserverpb.KV/{method}", request.SerializeToString())

    async def _keys(self) -> None:
        pick = self._rng.choice
        key, value = pick(KEYS), str(len(self.log)).encode()
        if not self._sessions:
            body = {"Node": pick(NODES), "Checks": [], "LockDelay": 0}
            body["Behavior"] = pick(("release", "delete"))
            if created := await self._send(("PUT", "session/create", body)):
                self._sessions.append(created["ID"])
            return
        await self._send(
            ("PUT", f"kv/{key}?flags={pick('01')}", value),
            ("PUT", f"kv/{key}?acquire={self._sessions[0]}", value),
            ("PUT", f"kv/{key}?{pick(('acquire', 'release'))}={self._sessions[0]}", value),
            ("DELETE", pick((f"kv/{key}", "kv/k/?recurse"))),
            ("PUT", f"session/destroy/{self._sessions[0]}"),
            ("PUT", "event/fire/deploy", value),
        )
        if "destroy" in self.log[-1][1]:
            self._sessions.clear()

    async def _others(self) -> None:
        query = {"Name": self._rng.choice("qr"), "Service": {"Service": "web"}}
        if self._api._headers and self._rng.random() < 0.5:
            await self._send(("PUT", "acl/policy", {"Name": self._rng.choice("pqrs")}))
        else:
            await self._send(("POST", "query", query))


def with_query(path: str, query: str) -> str:
    return f"{path}{'&' if '?' in path else '?'}{query}"


def watched(path: str, read: Read) -> tuple[int, bytes]:
    """Returns what must not change without a higher index."""
    if path.startswith(("catalog/", "health/", "query/")):
        return read.status, re.sub(rb'"(ModifyIndex|Index)": ?\d+', b"", read.body)
    return read.status, read.body


class Reader:
    """One client, which remembers each response and blocks on it."""

    def __init__(self, api: ConsulClient, session: aiohttp.ClientSession, token: str) -> None:
        self._urls = api.opened.urls
        self._session = session
        self._headers = {"Accept-Encoding": "identity", "X-Consul-Token": token}
        self._last: dict[str, Read] = {}
        self._outdated: dict[str, int] = {}
        """The highest index that each path had with a body other than the current one."""
        self.blocked: dict[str, asyncio.Task[Read]] = {}
        self.changed: set[str] = set()

    async def get(self, member: str, path: str) -> Read:
        url = f"{self._urls[member]}/v1/{path}"
        async with self._session.get(url, headers=self._headers, allow_redirects=False) as response:
            body = await response.read()
        if "/execute" in path and response.status == 200:  # the order is random
            fields = json.loads(body)
            body = json.dumps({**fields, "Nodes": sorted(fields["Nodes"], key=str)}).encode()
        return Read(response.status, body, int(response.headers.get("X-Consul-Index", 0)))

    async def check_keys(self, paths: list[str]) -> None:
        """Sends the reads together, so that all of them reach the member while it lags."""
        paths = [*paths, *(with_query(path, "index=1&wait=1ms") for path in paths)]
        found = await asyncio.gather(*(self.get(WARM, path) for path in paths))
        expected = [await self.get(LEADER, path) for path in paths[: len(paths) // 2]]
        for path, read, current in zip(paths, found, expected * 2, strict=True):
            assert read[:2] == current[:2], f"{path} is stale"

    async def check_indexes(self, paths: list[str]) -> None:
        for path in paths:
            now, then = await self.get(WARM, path), self._last.get(path)
            self._last[path] = now
            if then and then.index and now.index and watched(path, then) != watched(path, now):
                self.changed.add(path)
                self._outdated[path] = then.index
                assert now.index > then.index, f"{path} changed from {then} to {now}"
                assert (await asyncio.wait([self.blocked[path]], timeout=5))[0], f"{path} waits"
            if now.index and (then is None or now.index != then.index):
                if path in self.blocked:
                    self.blocked[path].cancel()
                blocking = with_query(path, f"index={now.index}&wait=10m")
                self.blocked[path] = asyncio.create_task(self.get(WARM, blocking))

    async def compare(self, paths: list[str]) -> None:
        for path in (*paths, *CONSTANT_READS, *MEMBER_READS):
            warm, restarted = await self.get(WARM, path), await self.get(RESTARTED, path)
            fields = 1 if path in MEMBER_READS else 2
            assert warm[:fields] == restarted[:fields], f"{path} differs after a restart"
            if restarted.index:
                assert restarted.index > self._outdated.get(path, 0), f"{path} has an old index"


async def tokens_for(identity: str, api: ConsulClient, users: Users) -> tuple[str, str]:
    """Returns the tokens of the writer and the reader."""
    if identity == "anonymous":
        return "", ""
    await users.add("al", b"/kvstore/services/default/web/", b"/consul/kv/k/")
    await users.enable()
    root = await users.long_lived_token("root")
    if identity == "user":
        return root, await users.long_lived_token("al")
    rules = 'acl = "read"\n' + "".join(
        f'{resource} {{ policy = "read" }}\n'
        for resource in (
            'service "web"', 'service "Web"', 'node_prefix "1"', 'key_prefix "k/"',
            'session_prefix ""', 'event_prefix ""', 'query_prefix ""',
        )
    )  # fmt: skip
    admin = api("", **{"X-Consul-Token": root})
    await admin.put("acl/policy", {"Name": "reader", "Rules": rules})
    token = await admin.request("PUT", "acl/token", {"Policies": [{"Name": "reader"}]})
    return root, json_of(token)["SecretID"]


IDENTITIES = ("anonymous", "user", "acl token")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("identity", "seed", "steps"),
    [
        ("anonymous", 0, 30),
        ("user", 1, 30),
        ("acl token", 2, 15),
        nightly("anonymous", 3, 30),
        *(nightly(IDENTITIES[seed % 3], seed, 300) for seed in fresh(9, first=4)),
    ],
)
@on_loop
async def test_random_writes(tmp_path: Path, identity: str, seed: int, steps: int) -> None:
    async with (
        http_frontends(tmp_path, make_app, LEADER, WARM, RESTARTED) as frontends,
        aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0), timeout=aiohttp.ClientTimeout()
        ) as session,
    ):
        world, api, users = frontends.world, ConsulClient(frontends, LEADER), Users(frontends)
        await world.nodes.have_lead(world.nodes.by_name[LEADER])
        root, token = await tokens_for(identity, api, users)
        api = api("", **{"X-Consul-Token": root}) if root else api
        created = await api.request("PUT", "session/create", {"Checks": []})
        key_reads = [path.format(session=json_of(created)["ID"]) for path in KEY_READS]
        paths = [*key_reads, *CATALOG_READS, *OTHER_READS]
        workload, reader = Workload(seed, api, users), Reader(api, session, token)
        try:
            for step in range(1, steps + 1):
                async with lagging(world.registries[WARM]):
                    await workload.step()
                await reader.check_keys(key_reads)
                await world.registries[WARM].catalog.catch_up()
                await reader.check_indexes(paths)
                if step % STEPS_PER_RESTART == 0:
                    await world.registries[RESTARTED].catalog.catch_up()
                    await frontends.restart(RESTARTED)
                    await world.registries[RESTARTED].catalog.catch_up()
                    await reader.compare(paths)
        except AssertionError as error:
            error.add_note(f"last writes: {workload.log[-5:]}")
            raise
        finally:
            for task in reader.blocked.values():
                task.cancel()
            await asyncio.gather(*reader.blocked.values(), return_exceptions=True)
        assert len(reader.changed) >= 8, "the workload changed too little"


@on_loop
async def test_every_read_endpoint_is_covered(tmp_path: Path) -> None:
    apps = []

    def recorded_app(context: Any) -> Any:
        apps.append(make_app(context))
        return apps[0]

    async with http_frontends(tmp_path, recorded_app):
        router = apps[0].handler.__self__
    paths = (*KEY_READS, *CATALOG_READS, *OTHER_READS, *CONSTANT_READS, *MEMBER_READS)
    covered = [router._find(path.partition("?")[0])[0] for path in paths]
    routes = {**router._exact, **router._prefixed}
    missing = [path for path, each in routes.items() if "GET" in each and each not in covered]
    assert not missing
