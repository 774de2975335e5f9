"""A user cannot replace, join, alter or remove the published nodes of another user's service."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from kvstore.extensions.zookeeper.bridge.bridge import Bridge
from kvstore.extensions.zookeeper.server import ZooKeeperServer
from kvstore.model.instances import Instance
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.store.member.users import MEMBER, AuthChange, AuthMethod, Principal
from kvstore.store.statemachine import CommandKind
from kvstore.store.statemachine.znodes.paths import Keys
from kvstore.store.statemachine.znodes.records import (
    EPHEMERAL,
    Counters,
    NodeRecord,
    counters_value,
    node_value,
)
from kvstore.store.statemachine.znodes.types import OPEN_ACL, SUPER, Create, Delete, Reap, SetData
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.support.zookeeper import frames as zk
from tests.support.zookeeper.discovery_nodes import curator
from tests.unit.extensions.zookeeper.bridge.test_bridge import PREFIX, Member, members
from tests.unit.extensions.zookeeper.sessions import FakeClient
from tests.unit.frontends.grpc.test_users_on_members import change

REAL, FORGED = "10.0.0.2", "10.0.0.66"
FORGED_DATA = curator(address=FORGED)
PRIVATE = ((zk.ALL, "ip", "127.0.0.1"),)
SERVICES = pytest.mark.parametrize(
    ("namespace", "directory"), [("prod", "/services/web.prod"), ("default", "/services/web")]
)


def web(namespace: str, id_: str = "web-1", **fields: Any) -> Instance:
    return Instance(namespace, "web", id_, REAL, {"http": 80}, **fields)


def lookalike(id_: str) -> Instance:
    """Returns an instance of `default/web-prod` that asks for the directory of `prod/web`."""
    extra = {"zookeeper": {"name": "web.prod", "id": id_}}
    return Instance("default", "web-prod", id_, FORGED, {"http": 80}, extra=extra)


async def lists(member: Member, directory: str, expected: dict[str, str]) -> None:
    """Waits until a directory has exactly these nodes, with these addresses."""

    async def matches() -> bool:
        names = await member.tree.scan(lambda tree: tree.children(directory))
        data = {name: await member.data(f"{directory}/{name}") or b"{}" for name in names}
        return {name: json.loads(each).get("address") for name, each in data.items()} == expected

    await until_async(matches)


async def grant(member: Member, prefix: bytes, kind: str = "READWRITE") -> None:
    perm = {"key": prefix, "range_end": prefix[:-1] + b"0", "permType": kind}
    await change(member.member, AuthChange.ROLE_GRANT_PERMISSION, MEMBER, name="app", perm=perm)


async def put_key(member: Member, key: bytes, value: bytes) -> None:
    request = PutRequest(key=key, value=value)
    await member.member.write_async(CommandKind.PUT, request.SerializeToString(), MEMBER)


@asynccontextmanager
async def secured(directory: Path) -> AsyncIterator[tuple[Member, FakeClient]]:
    """Yields a member, and a client that can write the tree and read every service."""
    async with members(directory, "a") as (member,):
        for name in ("root", "app"):
            await change(
                member.member, AuthChange.USER_ADD, name=name, options={"no_password": True}
            )
            await change(member.member, AuthChange.ROLE_ADD, name=name)
            await change(member.member, AuthChange.USER_GRANT_ROLE, user=name, role=name)
        await grant(member, PREFIX)
        await grant(member, b"/kvstore/services/", "READ")
        await grant(member, b"/kvstore/services/default/sentinel/")
        await member.service.create_namespace("prod")
        await member.write(Create("/services"))
        await member.member.users.change(AuthChange.ENABLE, b"", None)
        server = ZooKeeperServer(member.context, PREFIX)
        bridge = Bridge(member.context, member.tree, "/services")
        server.write_policy = bridge.ownership
        server.start()
        try:
            async with bridge.running():
                client: Any = FakeClient(server)
                client.principal = Principal(AuthMethod.CERTIFICATE, "app")
                yield member, await client.connect(40_000)
        finally:
            await server.stop()


@on_loop
async def test_a_stored_name_yields_to_a_namespace(tmp_path: Path) -> None:
    async with members(tmp_path, "a") as (member,), member.bridge():
        both = {"web-1": FORGED, "more": FORGED}
        for id_ in both:
            await member.register(lookalike(id_))
        await lists(member, "/services/web.prod", both)
        await member.service.create_namespace("prod")
        await lists(member, "/services/web.prod", {})
        await lists(member, "/services/web-prod", both)
        assert json.loads(await member.data("/services/web-prod/more") or b"")["name"] == "web-prod"
        await member.register(web("prod"))
        await member.register(lookalike("web-1")._replace(version="2"))
        await member.settle()
        await lists(member, "/services/web.prod", {"web-1": REAL})
        await member.service.deregister(web("prod").name)
        await member.service.delete_namespace("prod")
        await lists(member, "/services/web.prod", both)


@SERVICES
@pytest.mark.parametrize("is_super", [False, True])
@on_loop
async def test_the_port_denies_every_change(
    tmp_path: Path, namespace: str, directory: str, is_super: bool
) -> None:
    async with secured(tmp_path) as (member, client):
        if is_super:
            client.session.identities.extend(SUPER)
        await member.register(web(namespace))
        await lists(member, directory, {"web-1": REAL})
        path = f"{directory}/web-1"
        attempts = [
            zk.create(path, FORGED_DATA),
            zk.create(f"{directory}/more", FORGED_DATA, zk.EPHEMERAL),
            zk.create(f"{directory}/", FORGED_DATA, zk.SEQUENTIAL),
            zk.create(f"{path}/child"),
            zk.delete(path),
            zk.set_data(path, FORGED_DATA),
            zk.set_acl(path, zk.OPEN_ACL),
            zk.set_acl(directory, PRIVATE),
            zk.multi([zk.check(path), zk.delete(path), zk.create(path, FORGED_DATA)]),
        ]
        harmless = zk.create("/n-", flags=zk.SEQUENTIAL)
        client.pipeline(*[each for attempt in attempts for each in (harmless, attempt)])
        replies = await client.receive(2 * len(attempts))
        assert [each.error for each in replies] == [0, zk.NO_AUTH] * len(attempts)
        assert (await client.call(zk.create(directory))).error == zk.NODE_EXISTS

        await grant(member, f"/kvstore/services/{namespace}/".encode())
        assert not (await client.call(zk.create(path, FORGED_DATA))).error
        await member.settle()
        await lists(member, directory, {"web-1": FORGED})


@on_loop
async def test_a_directory_without_instances_can_only_be_watched(tmp_path: Path) -> None:
    async with secured(tmp_path) as (member, client):
        directory = "/services/web.prod"
        for request, error in (
            (zk.create(directory, flags=zk.EPHEMERAL), zk.NO_AUTH),
            (zk.create(directory, acl=PRIVATE), zk.NO_AUTH),
            (zk.create(directory), 0),
            (zk.create(f"{directory}/early", FORGED_DATA), zk.NO_AUTH),
            (zk.create("/services/web.other"), 0),
        ):
            assert (await client.call(request)).error == error
        # After a restart, the namespaces are unknown until the catalog has loaded.
        member.catalog._ready.clear()
        client.pipeline(zk.create("/services/web.other/own", FORGED_DATA))
        await asyncio.sleep(1)
        assert not client.frames
        member.catalog._ready.set()
        assert not (await client.receive(1))[0].error


@on_loop
async def test_clients_keep_their_own_services_and_imported_copies(tmp_path: Path) -> None:
    async with secured(tmp_path) as (member, client):
        await member.register(web("default", extra={"imported_from": "zookeeper"}))
        await lists(member, "/services/web", {"web-1": REAL})
        for name in ("web-1", "web-2"):
            assert not (await client.call(zk.create(f"/services/web/{name}", FORGED_DATA))).error
        await member.register(web("default", "web-3"))
        await member.settle()
        await lists(member, "/services/web", {"web-1": FORGED, "web-2": FORGED, "web-3": REAL})
        assert not (await client.call(zk.delete("/services/web/web-2"))).error


@SERVICES
@on_loop
async def test_changes_that_bypass_the_port_are_undone(
    tmp_path: Path, namespace: str, directory: str
) -> None:
    """Older members and the etcd API propose them without a check."""
    async with secured(tmp_path) as (member, _):
        path, expected = f"{directory}/web-1", {"web-1": REAL, "web-2": REAL}
        await member.create(directory)
        await asyncio.gather(*[member.register(web(namespace, id_)) for id_ in expected])
        await lists(member, directory, expected)
        for operations in (
            [Create(path, FORGED_DATA)],
            [SetData(path, FORGED_DATA)],
            [Delete(path)],
            [Create(path, FORGED_DATA), Create(f"{path}/a"), Create(f"{path}/a/b")],
        ):
            await member.write(*operations)
            await lists(member, directory, expected)
        await put_key(member, Keys(PREFIX).node(path), FORGED_DATA)
        await lists(member, directory, expected)


@on_loop
async def test_earlier_nodes_stay_until_the_service_is_published(tmp_path: Path) -> None:
    async with secured(tmp_path) as (member, _):
        directory = "/services/web.prod"
        await member.create(f"{directory}/early", FORGED_DATA)
        await member.settle()
        await lists(member, directory, {"early": FORGED})
        await member.register(web("prod"))
        await lists(member, directory, {"web-1": REAL})
        await member.create(f"{directory}/late", b"{}")
        await lists(member, directory, {"web-1": REAL})


@on_loop
async def test_the_directory_returns_after_an_uncounted_node_is_removed(tmp_path: Path) -> None:
    """Deleting a node from the etcd API lowers the child count, so the container looks empty."""
    async with secured(tmp_path) as (member, _):
        directory = "/services/web.prod"
        await member.register(web("prod"))
        await lists(member, directory, {"web-1": REAL})
        await put_key(member, Keys(PREFIX).node(f"{directory}/more"), FORGED_DATA)
        await lists(member, directory, {"web-1": REAL})
        await member.settle()
        await member.tree.write([Reap(directory)])
        await until_async(lambda: member.tree.read(lambda tree: tree.get(directory)))
        await lists(member, directory, {"web-1": REAL})


@SERVICES
@pytest.mark.parametrize("obstacle", ["invalid child", "ephemeral directory"])
@on_loop
async def test_keys_from_the_etcd_api_cannot_pin_a_forged_node(
    tmp_path: Path, namespace: str, directory: str, obstacle: str
) -> None:
    async with secured(tmp_path) as (member, _):
        keys, path = Keys(PREFIX), f"{directory}/web-1"
        expected = {"web-1": REAL, "web-2": REAL}
        await asyncio.gather(*[member.register(web(namespace, id_)) for id_ in expected])
        await lists(member, directory, expected)
        if obstacle == "invalid child":
            await put_key(member, keys.descendants(path) + b"\x01", b"")
            await put_key(member, keys.counters(path), counters_value(Counters(1, 1, 1)))
        else:
            record = NodeRecord(b"", OPEN_ACL, 1, 1)
            record.kind, record.owner = EPHEMERAL, 5
            await put_key(member, keys.node(directory), node_value(record, 1))
        await put_key(member, keys.node(path), FORGED_DATA)
        await lists(member, directory, expected)


@pytest.mark.patches
@on_loop
async def test_a_multi_examines_the_instances_of_a_service_once(tmp_path: Path) -> None:
    async with secured(tmp_path) as (member, client):
        await member.register(web("default", extra={"imported_from": "zookeeper"}))
        await member.settle()
        request = zk.multi([zk.delete(f"/services/web{'-' * n}/{n}") for n in range(50)])
        registry = member.context.registry
        with patch.object(registry, "service", wraps=registry.service) as service:
            assert not (await client.call(request)).error
        assert service.call_count == 1
