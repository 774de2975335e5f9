"""Checks that every GET route responds identically with the response caches on and off.

The routes come from the tables of the APIs, so a new route is tested without a change here.
"""

from __future__ import annotations

import gzip
import random
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.extensions.eureka import lists as eureka_lists
from kvstore.extensions.ui.app import BASE, ROUTES
from kvstore.model import names
from kvstore.model.instances import Instance, encode
from kvstore.pb.rpc_pb2 import AuthUserDeleteRequest
from kvstore.registry.service import RegistryService
from tests.support.event_loops import on_loop
from tests.support.sizes import nightly
from tests.unit.frontends.test_cached_responses import Changes, Member, serving, without_cache

STREAMS = ("/v1/snapshot", f"{BASE}/events")
"""Their responses are streamed, and so cannot be recorded."""
EUREKA_ERROR_TIME = re.compile(rb'^\{"timestamp": "[^"]*"')
CONSUL_NAMES = {
    "catalog/node/": ("n1",),
    "catalog/node-services/": ("n1",),
    "health/node/": ("n1",),
    "health/state/": ("any",),
    "kv/": ("web", "?recurse", "?keys", "web?raw", "web?index=1"),
    "session/node/": ("127.0.0.1",),
}
"""What follows a route that ends with a slash, if the name of a service is not enough."""


def api_of(member: Member, name: str) -> Any:
    server = member.frontends.servers["a"] if name == "consul" else member.servers[0]
    return server.app.handler.__self__


def consul_targets(member: Member, session: str) -> Iterator[str]:
    router, suffixes = api_of(member, "consul"), {**CONSUL_NAMES, "session/info/": (session,)}
    for path, methods in (router._exact | router._prefixed).items():
        if "GET" in methods:
            for suffix in suffixes.get(path, ("web",)) if path.endswith("/") else ("",):
                yield f"/v1/{path}{suffix}"


def eureka_targets(member: Member) -> Iterator[str]:
    for segments, methods in api_of(member, "eureka")._routes.items():
        if "GET" in methods:
            first = "i0" if segments[0] == "instances" else "web"
            yield "/eureka/" + "/".join(segments).replace("*", first, 1).replace("*", "i0")


def ui_targets() -> Iterator[str]:
    for route in ROUTES:
        if route.method == "GET":
            yield BASE + re.sub(r"\{\w+\}", "web", route.path.replace("{id}", "i0"))


def cache_hits(member: Member) -> int:
    servers = (member.frontends.servers["a"], *member.servers)
    sections = member.catalog.responses.sections.values()
    return sum(each.site.served for each in servers) + sum(each.hits for each in sections)


async def fetch(member: Member, target: str, token: str, **headers: str) -> tuple[Any, ...]:
    """Returns the status, and everything else of a response that is not about its delivery."""
    if token:
        headers["Authorization"] = f"Bearer {token}"
    api = target.split("/")[1]
    response = await member.frontends.get(
        target, member="a" if api == "v1" else api, headers=headers, allow_redirects=False
    )
    is_zipped = response.headers.get("Content-Encoding") == "gzip"
    fields = sorted(
        each for each in response.headers.items() if each[0] not in ("Date", "Connection")
    )
    body = gzip.decompress(response.body) if is_zipped else response.body
    return response.status, fields, EUREKA_ERROR_TIME.sub(b"", body)


async def compare(member: Member, target: str, token: str) -> bool:
    """Compares a response with one for which all caches are off. Returns whether it was cached."""
    while True:  # a change may be followed by writes in the background
        revision, hits = member.context.store.revision, cache_hits(member)
        response = await fetch(member, target, token)
        is_cached = cache_hits(member) > hits
        with without_cache():
            hits = cache_hits(member)
            expected = await fetch(member, target, token, Connection="close")
            assert cache_hits(member) == hits
        if member.context.store.revision == revision:
            break
    if is_cached:
        assert response == expected, target
    else:  # the same code has built both responses, which may contain the time
        assert response[0] == expected[0], target
    return is_cached


@pytest.mark.integration
@pytest.mark.patches
@pytest.mark.parametrize(("seed", "rounds"), [(0, 1), nightly(1, 6)])
@on_loop
async def test_every_route_responds_identically_without_the_caches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int, rounds: int
) -> None:
    monkeypatch.setattr(eureka_lists, "THROTTLE_FACTOR", 0)
    rng = random.Random(seed)
    async with serving(tmp_path) as member:
        changes = Changes(member, rng)
        monkeypatch.setattr(RegistryService, "has_leader", property(lambda _: changes.has_leader))

        async def write_keys() -> None:
            assert await member.consul(f"kv/web?flags={rng.randrange(1000)}") == 200
            assert await member.consul(f"kv/other{rng.randrange(1000)}") == 200

        async def create_session() -> None:
            assert await member.consul("session/create", {"Checks": []}) == 200

        async def delete_user() -> None:
            request = AuthUserDeleteRequest(name="al")
            await member.call("etcdserverpb.Auth/UserDelete", request, member.root)

        instance = Instance("default", "web", "i0", "10.0.0.1", {"main": 1})
        await member.put(names.instance_key(instance.name), encode(instance))
        await write_keys()
        session = await member.frontends.put("/v1/session/create", json={"Checks": []})
        session_id = re.findall(r"[0-9a-f-]{36}", session.text)[0]
        every = (*consul_targets(member, session_id), *eureka_targets(member), *ui_targets())
        targets = [each for each in every if each not in STREAMS]
        cached = set()
        for target in targets:
            await fetch(member, target, "")
            if await compare(member, target, ""):
                cached.add(target)
        assert {"/v1/kv/web", "/v1/session/list", "/eureka/apps", f"{BASE}/services"} <= cached
        every_change = [*changes.all, write_keys, create_session]
        steps = [
            each for _ in range(rounds) for each in rng.sample(every_change, len(every_change))
        ]
        for change in (*steps, delete_user):
            previous_token = changes.token  # its responses are the ones that have been recorded
            await change()
            for token in dict.fromkeys((previous_token, changes.token)):
                for target in targets:
                    await compare(member, target, token)
