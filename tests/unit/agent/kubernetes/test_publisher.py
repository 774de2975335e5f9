"""Tests the reconciler and its caches against a fake API server."""

from __future__ import annotations

import asyncio
import random
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest
from aiohttp import web

from kvstore.agent.importer.source import SourceError
from kvstore.agent.kubernetes import work_queue
from kvstore.agent.kubernetes.access import ApiAccess
from kvstore.agent.kubernetes.api import Api
from kvstore.agent.kubernetes.objects import Name, ObjectCache
from kvstore.agent.kubernetes.publisher import SERVICES, SLICES, Publisher
from kvstore.agent.kubernetes.work_queue import BACKOFF_MAX_S, WorkQueue, backoff_s
from kvstore.client.recipes.tree import TreeChange, TreeEvent
from kvstore.client.values import KeyValue
from kvstore.model.instances import Instance, encode
from kvstore.model.names import InstanceName, instance_key
from tests.support.event_loops import on_loop
from tests.support.kubernetes.fake import FakeKubernetes
from tests.support.kubernetes.real import routes
from tests.support.time_limits import until_async


class Kubernetes(FakeKubernetes):
    """A fake whose `intercept` can respond instead of it."""

    intercept: Callable[[web.Request], web.Response | None] = staticmethod(lambda _: None)

    def _rejection(self, request: web.Request) -> web.Response | None:
        return self.intercept(request)

    def addresses(self) -> list[str]:
        slices = self.named("endpointslices").values()
        return sorted(e["addresses"][0] for each in slices for e in each["endpoints"])

    def ports(self) -> dict[str, int]:
        service = self.named("services")["cart"]
        return {each["name"]: each["port"] for each in service["spec"]["ports"]}

    def reached(self, port: int) -> set[tuple[str, int]]:
        """Returns where a call of the Service's port may land."""
        spec = self.named("services")["cart"]["spec"]
        found = routes(spec, list(self.named("endpointslices").values()))
        return {(ip, target) for number, target, ip, _, ready in found if number == port and ready}


@pytest.fixture(autouse=True)
def short_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.agent.kubernetes.work_queue.BACKOFF_MIN_S", 0.01)


async def no_keys(_: Name) -> list[KeyValue]:
    return []


@asynccontextmanager
async def publishing(
    delete_delay_s: float = 0.0, read: Callable[[Name], Awaitable[list[KeyValue]]] = no_keys
) -> AsyncIterator[tuple[Kubernetes, Publisher]]:
    """Yields once the instance `a` of the service `cart` is published."""
    async with Kubernetes().running() as fake:
        api = Api(ApiAccess(fake.url, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), str))
        caches = [ObjectCache(api, path, ["shop"], lambda: None) for path in (SERVICES, SLICES)]
        publisher = Publisher(
            api, caches[0], caches[1], ["shop"], lambda _: False, delete_delay_s, read
        )
        register(publisher, "a", "10.0.0.1")
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(each.run()) for each in (*caches, publisher)]
            try:
                await until_async(fake.addresses)
                yield fake, publisher
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
                await api.close()


def register(publisher: Publisher, id_: str, address: str, **ports: int) -> None:
    instance = Instance("shop", "cart", id_, address, ports or {"http": 80})
    key = instance_key(instance.name)
    pair = KeyValue(key, encode(instance), 1, 1, 1, 0)
    publisher.on_event(TreeEvent(TreeChange.ADDED, 1, key, pair))


def deregister(publisher: Publisher, id_: str) -> None:
    key = instance_key(InstanceName("shop", "cart", id_))
    publisher.on_event(TreeEvent(TreeChange.REMOVED, 1, key))


@on_loop
async def test_service_taken_over_just_before_its_deletion_survives() -> None:
    async with publishing() as (fake, publisher):
        service = fake.named("services")["cart"]
        # No watch event is sent yet, so the cache is stale.
        service["spec"]["selector"] = {"app": "cart"}
        service["metadata"]["resourceVersion"] = "1"
        deregister(publisher, "a")
        await until_async(lambda: fake.requests.count("/api/v1/namespaces/shop/services/cart") >= 2)
        assert (list(fake.named("services")), fake.addresses()) == (["cart"], [])


@on_loop
async def test_takeover_removes_only_the_agents_slices(caplog: pytest.LogCaptureFixture) -> None:
    async with publishing() as (fake, _):
        service = fake.named("services")["cart"]
        labels = service["metadata"]["labels"] | {"kubernetes.io/service-name": "cart"}
        pods = {"addressType": "IPv4", "endpoints": [{"addresses": ["10.9.9.9"]}]}
        await fake.put("endpointslices", "cart-x", {"metadata": {"labels": labels}, **pods})
        await fake.put("services", "cart", service | {"spec": {"selector": {"app": "cart"}}})
        await until_async(lambda: fake.addresses() == ["10.9.9.9"])
    assert caplog.text.count("not managed by this agent") == 1


@on_loop
async def test_failed_write_is_retried_and_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    async with publishing() as (fake, publisher):
        rejected = []

        def reject_service_updates(request: web.Request) -> web.Response | None:
            if request.method != "PUT" or "/services/" not in request.path:
                return None
            rejected.append(request)
            return web.Response(status=500)

        fake.intercept = reject_service_updates
        deregister(publisher, "a")
        register(publisher, "b", "10.0.0.2", http=80, admin=81)
        await until_async(lambda: len(rejected) >= 5 and fake.addresses() == ["10.0.0.2"])
        fake.intercept = lambda _: None
        await until_async(lambda: fake.ports() == {"http": 80, "admin": 81})
    assert caplog.text.count("(500)") == 1


@on_loop
async def test_service_survives_a_restart_of_its_only_instance() -> None:
    async with publishing(delete_delay_s=1_000) as (fake, publisher):
        before = fake.named("services")["cart"]
        deregister(publisher, "a")
        await until_async(lambda: not fake.addresses())
        register(publisher, "b", "10.0.0.2")
        await until_async(fake.addresses)
        assert fake.named("services")["cart"] == before


@pytest.mark.parametrize("seed", range(3))
@on_loop
async def test_no_call_fails_while_instances_restart_on_other_ports(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Calls the Service before each request to the API server, and so after each write."""
    monkeypatch.setattr("kvstore.agent.kubernetes.api.REQUEST_BURST", 10_000)
    chance, calls = random.Random(seed), Counter[str]()
    numbers = iter(chance.sample(range(20_000, 30_000), 100))
    live = {"a": ("10.0.0.1", 80), "b": ("10.0.0.1", 9002), "c": ("10.0.0.3", 9002)}
    async with publishing(delete_delay_s=1_000) as (fake, publisher):

        def call(_: object = None) -> None:
            reached = fake.reached(80)
            calls["sent"] += 1
            calls["failed"] += not reached & set(live.values())
            calls["misplaced"] += len(reached - http)

        async def settled() -> None:
            await until_async(lambda: fake.reached(80) == set(live.values()))
            call()

        http = set(live.values())
        for id_ in "bc":
            register(publisher, id_, live[id_][0], http=9002, admin=9100)
        await settled()
        fake.intercept = call
        for _ in range(15):
            id_ = chance.choice("abc")
            address, _ = live.pop(id_)
            deregister(publisher, id_)
            await settled()
            live[id_] = address, next(numbers)
            http.add(live[id_])
            admin = {"admin": next(numbers)} if chance.random() < 0.3 else {}
            register(publisher, id_, address, http=live[id_][1], **admin)
            await settled()
            assert fake.ports() == {"http": 80, "admin": 9100}
    assert calls["sent"] >= 60
    assert (calls["failed"], calls["misplaced"]) == (0, 0)


@on_loop
async def test_port_without_instances_is_removed_after_the_delay() -> None:
    async with publishing(delete_delay_s=0.3) as (fake, publisher):
        register(publisher, "b", "10.0.0.2", http=80, admin=81)
        await until_async(lambda: "admin" in fake.ports())
        clock = asyncio.get_running_loop().time
        deregistered_at = clock()
        deregister(publisher, "b")
        await until_async(lambda: fake.ports() == {"http": 80})
        assert clock() - deregistered_at >= 0.29


@on_loop
async def test_port_number_that_a_user_chose_is_kept() -> None:
    async with publishing() as (fake, publisher):
        service = fake.named("services")["cart"]
        ports = [{"name": "http", "port": 8000}]
        await fake.put("services", "cart", service | {"spec": service["spec"] | {"ports": ports}})
        register(publisher, "b", "10.0.0.2", http=81)
        await until_async(lambda: fake.reached(8000) == {("10.0.0.1", 80), ("10.0.0.2", 81)})


@on_loop
async def test_service_is_deleted_only_if_the_registry_confirms_that_it_is_empty() -> None:
    unseen = Instance("shop", "cart", "b", "10.0.0.2", {"http": 80})
    pair = KeyValue(instance_key(unseen.name), encode(unseen), 1, 1, 1, 0)
    reads = []

    async def read(name: Name) -> list[KeyValue]:
        reads.append(name)
        assert len(reads) > 3 or "cart" in fake.named("services")
        publisher.dirty.set()
        if len(reads) == 1:
            raise SourceError("unreachable")
        return [pair] if len(reads) == 2 else []

    async with publishing(read=read) as (fake, publisher):
        deregister(publisher, "a")
        await until_async(lambda: len(reads) >= 3)
        await until_async(lambda: not fake.named("services"))


@on_loop
async def test_registry_that_is_empty_at_startup_deletes_nothing(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with Kubernetes().running() as fake:
        labels = {"app.kubernetes.io/managed-by": "kvstore"}
        await fake.put("services", "old", {"metadata": {"labels": labels}, "spec": {}})
        api = Api(ApiAccess(fake.url, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), str))
        caches = [ObjectCache(api, path, ["shop"], lambda: None) for path in (SERVICES, SLICES)]
        publisher = Publisher(api, caches[0], caches[1], ["shop"], lambda _: False)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(each.run()) for each in (*caches, publisher)]
            try:
                await until_async(lambda: "keeping shop/old" in caplog.text)
                assert list(fake.named("services")) == ["old"]
                register(publisher, "a", "10.0.0.1")
                await until_async(lambda: list(fake.named("services")) == ["cart"])
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
                await api.close()


@on_loop
async def test_watches_that_end_early_back_off() -> None:
    async with publishing() as (fake, _):
        times = []

        def end_watches(request: web.Request) -> web.Response | None:
            if "watch" not in request.query or "services" not in request.path:
                return None
            times.append(asyncio.get_running_loop().time())
            return web.Response()

        fake.intercept = end_watches
        await fake.compact()
        await until_async(lambda: len(times) >= 5)
    assert times[4] - times[3] >= 8 * work_queue.BACKOFF_MIN_S


@on_loop
async def test_queue_gives_a_key_to_one_worker_at_a_time() -> None:
    queue: WorkQueue[str] = WorkQueue()
    for key in "aab":
        queue.add(key)
    assert await queue.get() == "a"
    for key in "ac":
        queue.add(key)
    assert [await queue.get(), await queue.get()] == ["b", "c"]
    queue.done("a")
    assert await queue.get() == "a"
    assert backoff_s(10_000) <= BACKOFF_MAX_S
