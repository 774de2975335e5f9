"""`kvstore agent kubernetes` registers pods and publishes registry instances to Kubernetes."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import AsyncClient
from kvstore.client.registry import Health, Instance, Selection, Status
from tests.support.builds import environment
from tests.support.event_loops import in_real_time
from tests.support.kubernetes.fake import FakeKubernetes
from tests.support.servers import Cluster, make_cluster
from tests.support.time_limits import until_async, within_s

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(180)]

ALL = Selection(health=Health.ALL)
SERVICE = {"spec": {"ports": [{"port": 80}]}}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with make_cluster(tmp_path) as cluster:
        yield cluster


def slice_of(service: str, *endpoints: dict[str, Any], **fields: Any) -> dict[str, Any]:
    return {
        "metadata": {"labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": 8080}],
        "endpoints": list(endpoints),
        **fields,
    }


def pod(name: str, address: str, **conditions: bool) -> dict[str, Any]:
    return {
        "addresses": [address],
        "conditions": conditions,
        "zone": "eu-1a",
        "targetRef": {"kind": "Pod", "name": name},
    }


def instance(service: str, id: str, address: str, namespace: str = "shop") -> Instance:
    return Instance(
        service=service,
        namespace=namespace,
        id=id,
        address=address,
        ports={"http": 8080},
        ttl_s=600,
    )


@asynccontextmanager
async def agent(
    cluster: Cluster, api: FakeKubernetes, *words: str, fails_with: int = 0
) -> AsyncIterator[Path]:
    """Runs the agent process and yields the path of its log. Then stops it, unless it must fail."""
    file = Path(cluster.servers[0].directory) / f"kubeconfig-{time.monotonic_ns()}"
    user = {"name": "u", "user": {"token": "secret"}}
    file.write_text(
        json.dumps(
            {
                "current-context": "here",
                "contexts": [{"name": "here", "context": {"cluster": "c", "user": "u"}}],
                "clusters": [{"name": "c", "cluster": {"server": api.url}}],
                "users": [user],
            }
        )
    )
    log = file.with_suffix(".log")
    command = [sys.executable, "-m", "kvstore.cli.main", "agent", "kubernetes"]
    command += [f"--endpoints={cluster.endpoints}", f"--kubeconfig={file}", *words]
    variables = environment(SSL_CERT_FILE=os.devnull)  # the system's CAs are slow to load
    with log.open("wb") as out:
        process = await asyncio.create_subprocess_exec(*command, stderr=out, env=variables)
    try:
        yield log
        if not fails_with:
            process.send_signal(signal.SIGTERM)
        assert await asyncio.wait_for(process.wait(), within_s(20)) == fails_with, log.read_text()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


async def found(client: AsyncClient, service: str) -> dict[str, Status]:
    try:
        response = await client.registry.get_instances(service, namespace="shop", selection=ALL)
    except Exception as error:
        if "namespace" in str(error):
            return {}
        raise
    return {each.id: each.status for each in response}


@in_real_time("starts processes")
async def test_pods_are_registered_while_they_are_ready(cluster: Cluster) -> None:
    api = FakeKubernetes()
    async with api.running(), AsyncClient(cluster.endpoints.split(",")) as client:
        for name in ("cart", "hidden", "other"):
            await api.put("services", name, SERVICE)
        hidden = {**SERVICE, "metadata": {"labels": {"kvstore.register": "false"}}}
        await api.put("services", "hidden", hidden)
        await api.put("pods", "cart-1", {"metadata": {"labels": {"version": "v2"}}})
        both = pod("cart-1", "10.1.0.1"), pod("cart-2", "10.1.0.2", ready=False)
        await api.put("endpointslices", "cart-x", slice_of("cart", *both))
        await api.put("endpointslices", "hidden-x", slice_of("hidden", pod("h", "10.1.0.9")))
        async with agent(cluster, api, "--register=shop", "--cluster=eu") as log:

            async def has(**expected: Status) -> bool:
                ids = {name.replace("_", "-") + ".eu": each for name, each in expected.items()}
                return await found(client, "cart") == ids

            await until_async(lambda: has(cart_1=Status.UP), "one pod is ready")
            (first,) = await client.registry.get_instances("cart", namespace="shop")
            assert (first.address, first.zone, first.version) == ("10.1.0.1", "eu-1a", "v2")
            assert dict(first.ports) == {"http": 8080}
            assert await found(client, "hidden") == {}

            ending = pod("cart-1", "10.1.0.1", ready=False, serving=True, terminating=True)
            both = ending, pod("cart-2", "10.1.0.2")
            await api.put("endpointslices", "cart-x", slice_of("cart", *both))
            await until_async(lambda: has(cart_1=Status.DRAINING, cart_2=Status.UP), "one drains")

            # An API server outage must not remove any instance.
            api.unavailable = True
            await api.compact()
            await until_async(
                lambda: "keeping all imported instances" in log.read_text(), "the outage is logged"
            )
            assert len(await found(client, "cart")) == 2
            api.unavailable = False
            await api.put("endpointslices", "cart-x", slice_of("cart", pod("cart-2", "10.1.0.2")))
            await until_async(
                lambda: has(cart_2=Status.UP), "the agent has listed everything again"
            )
        assert len(await found(client, "cart")) == 1, "instances remain after the agent exits"
        await api.put("endpointslices", "cart-x", slice_of("cart"))
        async with agent(cluster, api, "--register=shop", "--cluster=eu"):
            await until_async(has, "the last pod vanished while no agent was running")


@in_real_time("starts processes")
async def test_registry_instances_are_published_as_endpoint_slices(cluster: Cluster) -> None:
    api = FakeKubernetes()

    def published() -> dict[str, list[str]]:
        """Returns the ready addresses by service."""
        ready: dict[str, list[str]] = {}
        for each in api.named("endpointslices").values():
            name = each["metadata"]["labels"]["kubernetes.io/service-name"]
            for endpoint in each["endpoints"]:
                if endpoint["conditions"]["ready"]:
                    ready.setdefault(name, []).extend(endpoint["addresses"])
        return ready

    async with api.running(), AsyncClient(cluster.endpoints.split(",")) as client:
        registry = client.registry
        await registry.create_namespace("shop")
        for id_, address in (("p1", "10.2.0.1"), ("p2", "10.2.0.2")):
            await registry.register_instance(instance("payment", id_, address))
        await registry.register_instance(instance("taken", "t", "10.2.0.3"))
        await api.put("services", "taken", SERVICE)
        async with agent(cluster, api, "--publish=shop", "--register=shop") as log:
            await until_async(lambda: published() == {"payment": ["10.2.0.1", "10.2.0.2"]}, "both")
            service = api.named("services")["payment"]
            assert service["spec"]["ports"][0]["port"] == 8080
            assert "selector" not in service["spec"]
            skipped = "taken: the Service exists and is not managed"
            await until_async(lambda: skipped in log.read_text(), "the conflict is logged")
            assert api.named("services")["taken"]["spec"] == SERVICE["spec"]

            await registry.drain("payment", "p1", namespace="shop")
            await until_async(lambda: published() == {"payment": ["10.2.0.2"]}, "one drains")
            # Pods imported from this cluster are never published back to it.
            await api.put("services", "cart", SERVICE)
            await api.put("endpointslices", "cart-x", slice_of("cart", pod("cart-1", "10.1.0.1")))
            await until_async(lambda: found(client, "cart"), "a pod is registered")
        await registry.deregister("payment", "p1", namespace="shop")
        await registry.deregister("payment", "p2", namespace="shop")
        async with agent(cluster, api, "--publish=shop", "--delete-delay=100ms"):
            await until_async(
                lambda: "payment" not in api.named("services"), "the published Service is deleted"
            )
        assert set(api.named("services")) == {"taken", "cart"}
        assert set(api.named("endpointslices")) == {"cart-x"}


@in_real_time("starts processes")
async def test_agent_survives_a_registry_outage_and_reports_a_missing_namespace(
    cluster: Cluster,
) -> None:
    api = FakeKubernetes()
    (server,) = cluster.servers
    async with api.running(), AsyncClient(cluster.endpoints.split(",")) as client:
        await client.registry.create_namespace("elsewhere")
        await client.registry.register_instance(instance("far", "f", "10.2.0.9", "elsewhere"))
        await api.put("services", "cart", SERVICE)
        await api.put("endpointslices", "cart-x", slice_of("cart", pod("cart-1", "10.1.0.1")))
        await asyncio.to_thread(server.stop)
        async with agent(cluster, api, "--register=shop", "--publish=elsewhere") as log:
            await until_async(
                lambda: "registry request failed" in log.read_text(), "the outage is logged"
            )
            await asyncio.to_thread(server.start)
            await until_async(lambda: found(client, "cart"), "the agent recovers")
            await until_async(
                lambda: 'namespaces "elsewhere" not found' in log.read_text(),
                "the missing namespace is logged",
            )


@in_real_time("starts processes")
async def test_direct_registration_replaces_a_pod_but_not_its_successor(cluster: Cluster) -> None:
    api = FakeKubernetes()
    async with api.running(), AsyncClient(cluster.endpoints.split(",")) as client:
        await client.registry.create_namespace("shop")
        await client.registry.register_instance(instance("db", "direct", "10.1.0.1"))
        await api.put("services", "db", SERVICE)

        async def step(ids: set[str], *pods: dict[str, Any]) -> None:
            async def has() -> bool:
                return set(await found(client, "db")) == ids

            await api.put("endpointslices", "db-x", slice_of("db", *pods))
            await until_async(has, f"the instances are {ids}")

        async with agent(cluster, api, "--register=shop", "--cluster=eu") as log:
            await step({"direct", "db-1.eu"}, pod("db-0", "10.1.0.1"), pod("db-1", "10.1.0.2"))
            await until_async(
                lambda: "not registering shop/db/db-0.eu" in log.read_text(), "logged"
            )
            await step({"direct"})
            await step({"direct", "db-0.eu"}, pod("db-0", "10.1.0.3"))


@in_real_time("starts processes")
async def test_two_clusters_cannot_share_a_name(cluster: Cluster) -> None:
    first, second = FakeKubernetes(), FakeKubernetes()
    async with first.running(), second.running(), AsyncClient(cluster.endpoints) as client:
        for api, uid in ((first, "first"), (second, "second")):
            await api.put("services", "kubernetes", {"metadata": {"uid": uid}}, "default")
            await api.put("services", "cart", SERVICE)
            await api.put("endpointslices", "cart-x", slice_of("cart", pod(uid, "10.1.0.1")))
        async with agent(cluster, first, "--register=shop"):
            await until_async(lambda: found(client, "cart"), "the first cluster is registered")
            async with agent(cluster, second, "--register=shop", fails_with=2) as log:
                pass
            assert "set --cluster to a unique name" in log.read_text()
            async with agent(cluster, first, "--register=shop") as log:
                await until_async(lambda: "standby" in log.read_text(), "a replica stands by")
        assert list(await found(client, "cart")) == ["first.kubernetes"]
