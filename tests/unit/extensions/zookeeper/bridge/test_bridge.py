"""The registry bridge, on in-process members."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from kvstore.errors import NO_SPACE
from kvstore.extensions.zookeeper.bridge.bridge import Bridge
from kvstore.extensions.zookeeper.bridge.ownership import Ownership
from kvstore.extensions.zookeeper.tree import Tree
from kvstore.model.instances import Instance, Status
from kvstore.model.names import InstanceName
from kvstore.registry.authorization import PRINCIPAL
from kvstore.registry.registry import Registry
from kvstore.store.member.users import MEMBER, AuthChange
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.znodes.payloads import open_session_payload
from kvstore.store.statemachine.znodes.types import (
    PUBLISHED_ACL,
    SUPER,
    Acl,
    Code,
    Create,
    CreateMode,
    Delete,
    Operation,
    SetData,
)
from tests.support.event_loops import on_loop
from tests.support.in_process.apis import context_of
from tests.support.time_limits import until_async
from tests.support.zookeeper.discovery_nodes import DUBBO_APPLICATION, SPRING, curator, dubbo_url
from tests.unit.frontends.grpc.test_users_on_members import change
from tests.unit.registry.cluster import PAYMENT, payment, registry_cluster

PREFIX = b"/zookeeper/"
SESSION = 7
BASE = "/services/payment"


class Member:
    """A member with a tree, on which a test can start and stop the bridge."""

    def __init__(self, registry: Registry) -> None:
        self.member, self.catalog, self.service = (
            registry.member,
            registry.catalog,
            registry.service,
        )
        self.context = context_of(self.member, self.service)
        self.tree = Tree(self.context, PREFIX)
        self._sentinels = 0

    def bridge(self) -> Any:
        return Bridge(self.context, self.tree, "/services").running()

    async def write(self, *operations: Operation) -> None:
        assert (await self.tree.write(operations, SESSION)).code == Code.OK

    async def create(self, path: str, data: bytes = b"") -> None:
        """Creates an ephemeral node and its parents."""
        parts = path.split("/")
        for depth in range(2, len(parts)):
            await self.tree.write([Create("/".join(parts[:depth]))])
        await self.write(Create(path, data, flags=CreateMode.EPHEMERAL))

    async def register(self, instance: Instance) -> None:
        await self.service.register(instance, persistent=True)

    def ports(self) -> dict[str, int]:
        return {each.name.id: each.valid_instance.port for each in self.catalog.entries(PAYMENT)}

    async def data(self, path: str) -> bytes | None:
        node = await self.tree.read(lambda tree: tree.get(path))
        return node and node.data

    async def has_nodes(self, *names: str) -> None:
        async def matches() -> bool:
            return await self.tree.scan(lambda tree: tree.children(BASE)) == sorted(names)

        await until_async(matches)

    async def settle(self) -> None:
        """Waits until later changes have crossed the bridge in both directions."""
        for _ in range(2):
            self._sentinels += 1
            name = InstanceName("default", "sentinel", f"n{self._sentinels}")
            await self.create(f"/services/sentinel/{name.id}", curator())
            await self.register(payment(self._sentinels, service="sentinel"))
            await until_async(lambda name=name: self.catalog.entry(name))
            await until_async(lambda: self.data(f"/services/sentinel/sentinel-{self._sentinels}"))


@asynccontextmanager
async def members(directory: Path, *names: str) -> AsyncIterator[list[Member]]:
    """Yields the members, the leader first."""
    PRINCIPAL.set(MEMBER)
    async with registry_cluster(directory, *names) as cluster, AsyncExitStack() as stack:
        leader = await cluster.leader()
        found = [
            Member(r) for r in sorted(cluster.registries.values(), key=lambda r: r is not leader)
        ]
        for member in found:
            member.tree.start()
            stack.push_async_callback(member.tree.stop)
        await found[0].tree.ready()
        payload = open_session_payload(PREFIX, SESSION, 600_000, 600, b"")
        await leader.member.write_async(CommandKind.ZNODES, payload, MEMBER)
        yield found


@on_loop
async def test_instance_follows_its_node(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with members(tmp_path, "a") as (member,), member.bridge():
        await member.create(f"{BASE}/bad", b"{")
        await member.create(f"{BASE}/p1", SPRING)
        await until_async(lambda: member.ports() == {"p1": 8080})
        name = InstanceName(*PAYMENT, "p1")
        await member.service.override(name, Status.DRAINING)
        await member.write(SetData(f"{BASE}/p1", curator(81)), SetData(f"{BASE}/bad", b"["))
        await until_async(lambda: member.ports() == {"p1": 81})
        assert member.catalog.entries(PAYMENT)[0].valid_instance.status is Status.DRAINING
        await member.service.deregister(name)
        await until_async(lambda: member.ports() == {"p1": 81})
        await member.tree.close_session(SESSION)
        await until_async(lambda: not member.ports())
        await member.has_nodes()
    assert caplog.text.count("cannot register") == 1


@on_loop
async def test_dubbo_provider_is_one_instance_and_hides_other_kinds(tmp_path: Path) -> None:
    async with members(tmp_path, "a") as (member,), member.bridge():
        paths = [f"/dubbo/shop.{name}/providers/{dubbo_url()}" for name in ("Payment", "Refund")]
        for path in paths:
            await member.create(path)
        await member.register(payment(1))
        await member.has_nodes("payment-1")
        await member.create(f"{BASE}/10.0.0.1:20880", DUBBO_APPLICATION)
        await member.has_nodes("10.0.0.1:20880")
        await member.write(Delete(f"{BASE}/10.0.0.1:20880"), Delete(paths[0]))
        await member.has_nodes("payment-1")
        assert member.ports() == {"10.0.0.1:20880": 20880, "payment-1": 8080}
        await member.write(Delete(paths[1]))
        await until_async(lambda: member.ports() == {"payment-1": 8080})


@on_loop
async def test_only_routable_instances_are_published(tmp_path: Path) -> None:
    async with members(tmp_path, "a") as (member,), member.bridge():
        await member.register(payment(1, weight=0))
        await member.has_nodes("payment-1")
        await member.register(payment(2))
        await member.has_nodes("payment-2")
        await member.write(Delete(f"{BASE}/payment-2"))
        await member.has_nodes("payment-2")
        assert json.loads(await member.data(f"{BASE}/payment-2") or b"")["address"] == "10.0.0.3"
        await member.service.drain(PAYMENT, "payment-2")
        await member.has_nodes("payment-1")
        await member.service.deregister(payment(1).name)
        await member.has_nodes()


@on_loop
async def test_node_replaces_only_an_imported_instance(tmp_path: Path) -> None:
    async with members(tmp_path, "a") as (member,), member.bridge():
        await member.register(payment(1))
        await member.register(payment(2, extra={"imported_from": "zookeeper"}))
        await member.has_nodes("payment-1", "payment-2")
        await member.create(f"{BASE}/payment-1", curator(1))
        await member.create(f"{BASE}/payment-2", curator(2))
        await member.settle()
        assert member.ports() == {"payment-1": 8080, "payment-2": 2}
        assert await member.data(f"{BASE}/payment-1") == curator(1)
        await member.tree.close_session(SESSION)
        await until_async(lambda: member.ports() == {"payment-1": 8080})
        await member.has_nodes("payment-1")


@on_loop
async def test_ephemeral_parent_blocks_only_its_own_service(tmp_path: Path) -> None:
    async with members(tmp_path, "a") as (member,):
        await member.create(BASE)
        await member.register(payment(1))
        async with member.bridge():
            await member.settle()
            await member.write(Delete(BASE))
            await member.has_nodes("payment-1")


@on_loop
async def test_created_parent_is_no_more_open_than_the_services_path(tmp_path: Path) -> None:
    acl = (Acl(1, "world", "anyone"), Acl(31, "ip", "10.0.0.1"))
    async with members(tmp_path, "a") as (member,), member.bridge():
        await member.write(Create("/services", acl=acl))
        await member.register(payment(1))
        await member.has_nodes("payment-1")
        assert await member.tree.read(lambda tree: tree.read_acl(BASE, SUPER).acl) == acl


@on_loop
async def test_copy_of_a_published_acl_does_not_mark_a_node(tmp_path: Path) -> None:
    async with members(tmp_path, "a") as (member,), member.bridge():
        await member.write(Create("/services"), Create(BASE))
        await member.write(Create(f"{BASE}/own", curator(81), PUBLISHED_ACL))
        await member.settle()
        await member.has_nodes("own")
        assert member.ports() == {"own": 81}


@on_loop
async def test_followers_repair_what_changed_without_a_bridge(tmp_path: Path) -> None:
    async with members(tmp_path, "a", "b", "c") as (leader, second, third):
        async with leader.bridge():
            await leader.create(f"{BASE}/old", curator())
            await leader.register(payment(1))
            await leader.settle()
        await leader.write(Delete(f"{BASE}/old"))
        await leader.create(f"{BASE}/new", curator(1))
        await leader.service.deregister(payment(1).name)
        await leader.register(payment(2))
        async with second.bridge(), third.bridge():
            await until_async(lambda: leader.ports() == {"new": 1, "payment-2": 8080})
            await leader.has_nodes("new", "payment-2")


@on_loop
async def test_bridge_has_only_the_permissions_of_the_tree_users(tmp_path: Path) -> None:
    async with members(tmp_path, "a") as (member,), member.bridge():

        async def grant(prefix: bytes) -> None:
            perm = {"key": prefix, "range_end": prefix[:-1] + b"0", "permType": "READWRITE"}
            await change(
                member.member, AuthChange.ROLE_GRANT_PERMISSION, MEMBER, name="app", perm=perm
            )

        await member.register(payment(1))
        await member.has_nodes("payment-1")
        for name in ("root", "app"):
            await change(
                member.member, AuthChange.USER_ADD, name=name, options={"no_password": True}
            )
            await change(member.member, AuthChange.ROLE_ADD, name=name)
            await change(member.member, AuthChange.USER_GRANT_ROLE, user=name, role=name)
        await grant(PREFIX)
        await grant(b"/kvstore/services/default/sentinel/")
        await member.member.users.change(AuthChange.ENABLE, b"", None)
        await member.has_nodes()
        await member.create(f"{BASE}/p1", curator())
        await member.settle()
        assert member.ports() == {"payment-1": 8080}
        await grant(b"/kvstore/services/default/payment/")
        await member.has_nodes("p1", "payment-1")
        await until_async(lambda: "p1" in member.ports())


@pytest.mark.parametrize("is_running", [True, False], ids=["running", "restarted"])
@on_loop
async def test_removing_a_user_does_not_register_the_nodes_that_it_may_have_written(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, is_running: bool
) -> None:
    async with members(tmp_path, "a") as (member,), AsyncExitStack() as bridge:

        def records() -> list[bytes | None] | None:
            return member.context.store.peek([member.tree.keys.writers + b"app"])

        for name in ("root", "app"):
            await change(
                member.member, AuthChange.USER_ADD, name=name, options={"no_password": True}
            )
            await change(member.member, AuthChange.ROLE_ADD, name=name)
            await change(member.member, AuthChange.USER_GRANT_ROLE, user=name, role=name)
        for prefix in (PREFIX, b"/kvstore/services/default/sentinel/"):
            perm = {"key": prefix, "range_end": prefix[:-1] + b"0", "permType": "READWRITE"}
            await change(member.member, AuthChange.ROLE_GRANT_PERMISSION, name="app", perm=perm)
        await member.member.users.change(AuthChange.ENABLE, b"", None)
        await bridge.enter_async_context(member.bridge())
        await member.create(f"{BASE}/forged", curator(66))
        await member.create(f"{BASE}/early", curator(1))
        await member.settle()

        if not is_running:
            await bridge.aclose()
        await change(member.member, AuthChange.USER_DELETE, MEMBER, name="app")
        if not is_running:
            await bridge.enter_async_context(member.bridge())
        await member.create(f"{BASE}/late", curator(2))
        await member.settle()
        assert member.ports() == {"late": 2}
        assert "it dates from when user 'app' could write nodes" in caplog.text

        await bridge.aclose()
        await bridge.enter_async_context(member.bridge())
        await member.write(SetData(f"{BASE}/early", curator(1)))
        permitted = InstanceName("default", "sentinel", "n1")
        await member.service.deregister(permitted)
        await member.settle()
        assert member.ports() == {"early": 1, "late": 2}
        assert member.catalog.entry(permitted)

        assert records() != [None]
        await member.tree.close_session(SESSION)
        await until_async(lambda: records() == [None])


@on_loop
async def test_names_of_former_services_are_not_checked(tmp_path):
    async with members(tmp_path, "a") as (member,), member.bridge():
        for number in range(3):
            extra = {"zookeeper": {"name": f"job.{number}", "id": "i"}}
            job = Instance("default", f"job-{number}", "i", "10.0.0.1", {"http": 80}, extra=extra)
            await member.register(job)
            await until_async(lambda number=number: member.data(f"/services/job.{number}/i"))
            await member.service.deregister(job.name)
        await member.settle()
        with patch.object(Ownership, "namespaced", return_value=None) as namespaced:
            await member.settle()
        assert not [call for call in namespaced.call_args_list if call.args[0].startswith("job")]


@pytest.mark.parametrize("error", [NO_SPACE, RuntimeError("injected")])
@pytest.mark.patches
@on_loop
async def test_failed_pass_is_repeated_without_another_change(tmp_path, error):
    async with members(tmp_path, "a") as (member,), member.bridge():
        await member.settle()
        with patch.object(member.tree, "write", side_effect=error) as write:
            await member.register(payment(1))
            await until_async(lambda: write.called)
        await member.has_nodes("payment-1")
