"""Runs `agent kubernetes` against a real API server and controller manager.

Both sides change at random while a proxy injects errors and the agent restarts. After each round,
both sides must converge to a model. The agent has the permissions of examples/kubernetes. There is
no kubelet, so the test sets the status of pods.
"""

from __future__ import annotations

import random
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pytest
import yaml

from kvstore.client import Client
from kvstore.client.registry import Health, Instance, Selection, Status
from tests.support.builds import ROOT
from tests.support.kubernetes.proxy import FaultyProxy
from tests.support.kubernetes.real import (
    Api,
    collection_path,
    control_plane,
    routes,
    write_kubeconfig,
)
from tests.support.servers import make_cluster
from tests.support.third_party import started
from tests.support.time_limits import until, within_s

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(1_200)]

SERVICES = "/api/v1/namespaces/default/services"
PODS = "/api/v1/namespaces/default/pods"
SLICES = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"
SERVICE_NAME = "kubernetes.io/service-name"
MANAGED_BY = "endpointslice.kubernetes.io/managed-by"
OWNER = {"app.kubernetes.io/managed-by": "kvstore"}
PUBLISHED = ("stable", "orders", "payment", "search")
"""`stable` always has an instance, so its cluster IP must never change."""
NATIVE = {"cart": ["IPv4", "IPv6"], "web": ["IPv6"]}
PORTS = ({"main": 8080}, {"http": 8080}, {"http": 8080, "admin": 9090})
ROUNDS, STEPS = 3, 80


class Scenario:
    """Both sides, the agent, and a model of the expected state."""

    def __init__(self, api: Api, client: Client, command: list[str], logs: Path, seed: int) -> None:
        self.api, self.client, self.command, self.logs = api, client, command, logs
        self.random = random.Random(seed)
        self.instances: dict[tuple[str, str], Instance] = {}
        self.pods: dict[tuple[str, int], bool] = {}
        """Readiness by service and number."""
        self.taken_over: dict[str, str] = {}
        """UIDs of Services that a user has taken over."""
        self.steps: Counter[str] = Counter()
        self.agents = ExitStack()
        self.agent: subprocess.Popen[str] | None = None

    def get(self, path: str) -> dict[str, Any]:
        status, result = self.api.request("GET", path)
        assert status == 200, result
        return {each["metadata"]["name"]: each for each in result["items"]}

    def change(self, method: str, path: str, body: Any = None) -> Any:
        """Changes an object, and returns None if the agent has just deleted or created it."""
        status, result = self.api.request(method, path, body)
        assert status < 300 or status in (404, 409), result
        return result if status < 300 else None

    def start_agent(self) -> None:
        log = self.logs / f"agent-{time.monotonic_ns()}.log"
        self.agent = self.agents.enter_context(started(self.command, log))
        until(lambda: self.client.get_prefix("kvstore/agents/"), "the agent holds its lock")

    def restart_agent(self) -> None:
        assert self.agent is not None
        assert self.agent.poll() is None
        self.random.choice((self.agent.kill, self.agent.terminate))()
        self.agent.wait()
        self.client.delete_prefix("kvstore/agents/")  # instead of waiting for the lock to expire
        if self.random.random() < 0.5:
            for key in list(self.pods):
                self.delete_pod(key)
        self.deregister()
        self.start_agent()

    def step(self) -> None:
        weights = {
            self.register: 30,
            self.deregister: 15,
            self.set_pod: 20,
            self.delete_pod: 8,
            self.tamper_with_slice: 8,
            self.tamper_with_service: 6,
            self.delete_imported_instance: 4,
            self.take_over_or_release: 5,
        }
        (action,) = self.random.choices(list(weights), list(weights.values()))
        self.steps[action.__name__] += 1
        action()

    def register(self, service: str = "") -> None:
        service, number = service or self.random.choice(PUBLISHED), self.random.randint(1, 4)
        instance = self.instances[service, f"i{number}"] = Instance(
            service=service,
            id=f"i{number}",
            address=self.random.choice((f"192.0.2.{number}", f"2001:DB8:0::{number}")),
            ports=self.random.choice(PORTS),
            zone=self.random.choice(("", "a", "b")),
            reported=self.random.choice((Status.UP, Status.UP, Status.DOWN, Status.DRAINING)),
            ttl_s=3_600,
        )
        self.client.registry.register_instance(instance)

    def deregister(self) -> None:
        if keys := [each for each in self.instances if each[0] != "stable"]:
            key = self.random.choice(keys)
            del self.instances[key]
            self.client.registry.deregister(*key)

    def set_pod(self) -> None:
        service, number = self.random.choice(list(NATIVE)), self.random.randint(1, 4)
        name, ready = f"{service}-{number}", self.random.random() < 0.75
        spec = {"nodeName": "node", "containers": [{"name": "c", "image": "none"}]}
        if (service, number) not in self.pods:
            metadata = {"name": name, "labels": {"app": service}}
            self.api.create(PODS, {"metadata": metadata, "spec": spec})
        status = {
            "phase": "Running",
            "podIP": f"10.1.0.{number}",
            "podIPs": [{"ip": f"10.1.0.{number}"}, {"ip": f"fd01::{number}"}],
            "conditions": [{"type": "Ready", "status": str(ready)}],
        }
        assert self.change("PATCH", f"{PODS}/{name}/status", {"status": status})
        self.pods[service, number] = ready

    def delete_pod(self, key: tuple[str, int] | None = None) -> None:
        if self.pods:
            key = key or self.random.choice(list(self.pods))
            del self.pods[key]
            assert self.change("DELETE", f"{PODS}/{key[0]}-{key[1]}?gracePeriodSeconds=0")

    def delete_imported_instance(self) -> None:
        for service, id_ in sorted(self.imported())[:1]:
            self.client.registry.deregister(service, id_)

    def tamper_with_slice(self) -> None:
        if names := sorted(self.get(f"{SLICES}?labelSelector={MANAGED_BY}=kvstore")):
            patch = self.random.choice((None, {"endpoints": []}, {"ports": [{"port": 1}]}))
            self.change(
                "PATCH" if patch else "DELETE", f"{SLICES}/{self.random.choice(names)}", patch
            )

    def tamper_with_service(self) -> None:
        name = self.random.choice(PUBLISHED)
        if name not in self.taken_over:
            patch = {"spec": {"ports": [{"name": "wrong", "port": 1}]}}
            if name == "stable" or self.random.random() < 0.5:
                self.change("PATCH", f"{SERVICES}/{name}", patch)
            else:
                self.change("DELETE", f"{SERVICES}/{name}")

    def take_over_or_release(self) -> None:
        name = self.random.choice(PUBLISHED[1:])
        if uid := self.taken_over.pop(name, None):
            assert self.change("DELETE", f"{SERVICES}/{name}", {"preconditions": {"uid": uid}})
        elif service := self.change(
            "PATCH", f"{SERVICES}/{name}", {"spec": {"selector": {"app": name}}}
        ):
            self.taken_over[name] = service["metadata"]["uid"]

    def imported(self) -> dict[tuple[str, str], str]:
        everything = Selection(health=Health.ALL)
        return {
            (service, each.id): each.address
            for service in NATIVE
            for each in self.client.registry.get_instances(service, selection=everything)
        }

    def check(self) -> None:
        """Asserts that both sides match the model."""
        assert self.imported() == {
            (service, f"{service}-{n}.kubernetes"): (
                f"10.1.0.{n}" if "IPv4" in NATIVE[service] else f"fd01::{n}"
            )
            for (service, n), ready in self.pods.items()
            if ready
        }
        services, slices = self.get(SERVICES), self.get(SLICES).values()
        for name in PUBLISHED:
            instances = [each for key, each in self.instances.items() if key[0] == name]
            ours = [
                each
                for each in slices
                if each["metadata"]["labels"][SERVICE_NAME] == name
                and each["metadata"]["labels"].get(MANAGED_BY) == "kvstore"
            ]
            if name in self.taken_over:
                assert (services[name]["metadata"]["uid"], ours) == (self.taken_over[name], [])
            elif not instances:
                assert (services.get(name), ours) == (None, [])
            else:
                assert name in services
                spec = services[name]["spec"]
                numbers = {number for each in instances for number in each.ports.values()}
                assert {each["port"] for each in spec["ports"]} == numbers
                assert routes(spec, ours) == sorted(
                    (number, number, str(ip_address(i.address)), i.zone, i.reported is Status.UP)
                    for i in instances
                    for number in i.ports.values()
                    if i.reported is not Status.DOWN
                ), name

    def converge(self) -> None:
        deadline = time.monotonic() + within_s(9)
        while True:
            assert self.agent is not None
            assert self.agent.poll() is None
            try:
                return self.check()
            except AssertionError:
                if time.monotonic() > deadline:
                    raise
            time.sleep(0.2)


def prepare(api: Api) -> None:
    """Creates the agent's permissions, the pods' Services, and objects as version 0.1 published."""
    api.create("/api/v1/namespaces", {"metadata": {"name": "kvstore"}})
    for each in yaml.safe_load_all((ROOT / "examples/kubernetes/agent.yaml").read_text()):
        api.create(collection_path(each), each)
    api.create("/api/v1/nodes", {"metadata": {"name": "node"}})
    ports = [{"name": "http", "port": 8080}]
    for name, families in NATIVE.items():
        spec = {"selector": {"app": name}, "ports": ports, "ipFamilies": families}
        spec["ipFamilyPolicy"] = "RequireDualStack" if len(families) == 2 else "SingleStack"
        api.create(SERVICES, {"metadata": {"name": name}, "spec": spec})
    for name in PUBLISHED[:2]:
        metadata = {"name": name, "labels": OWNER, "annotations": {"team": "a"}}
        api.create(SERVICES, {"metadata": metadata, "spec": {"ports": ports}})
        labels = OWNER | {MANAGED_BY: "kvstore", SERVICE_NAME: name}
        metadata = {"name": f"{name}-kvstore-ipv4-0", "labels": labels}
        endpoints = [{"addresses": ["192.0.2.99"], "conditions": {"ready": True}}]
        slice_ = {"addressType": "IPv4", "ports": ports, "endpoints": endpoints}
        api.create(SLICES, {"metadata": metadata, **slice_})


@pytest.fixture
def port(tmp_path: Path) -> Iterator[int]:
    with control_plane(tmp_path) as port:
        yield port


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_both_sides_converge(seed: int, port: int, tmp_path: Path) -> None:
    api, proxy = Api(port), FaultyProxy(port, seed)
    prepare(api)
    with (
        make_cluster(tmp_path / "registry") as registry,
        Client(registry.endpoints) as client,
        proxy.running(),
    ):
        config = write_kubeconfig(tmp_path / "config", proxy.url, "agent")
        command = [sys.executable, "-m", "kvstore.cli.main", "agent", "kubernetes"]
        command += [f"--endpoints={registry.endpoints}", f"--kubeconfig={config}"]
        command += ["--register=*", "--publish=default", "--delete-delay=200ms"]
        scenario = Scenario(api, client, command, tmp_path, seed)
        before = scenario.get(SERVICES)["stable"]
        scenario.register("stable")
        with scenario.agents:
            scenario.start_agent()
            scenario.converge()
            for _ in range(ROUNDS):
                proxy.rate = 0.2
                restart_at = scenario.random.randrange(STEPS)
                for step in range(STEPS):
                    scenario.step()
                    if step == restart_at:
                        scenario.restart_agent()
                    time.sleep(scenario.random.uniform(0, 0.2))
                proxy.rate = 0.0
                scenario.converge()

            # A new agent must find nothing to write, except for a service that it has not seen.
            assert scenario.agent is not None
            scenario.agent.terminate()
            assert scenario.agent.wait() == 0
            written = len(proxy.writes)
            marker = Instance(service="marker", id="m", address="192.0.2.1", ports={"http": 1})
            client.registry.register_instance(marker)
            scenario.start_agent()
            until(lambda: "marker-kvstore-ipv4-0" in scenario.get(SLICES), "it is published")
            assert [each for each in proxy.writes[written:] if "marker" not in str(each)] == []
        after = scenario.get(SERVICES)["stable"]
    assert after["spec"]["clusterIP"] == before["spec"]["clusterIP"]
    assert after["metadata"]["uid"] == before["metadata"]["uid"]
    assert after["metadata"]["annotations"] == {"team": "a"}
    for method, path, body, status in proxy.writes:
        assert status < 300 or status in (404, 409), (method, path, body, status)
        if method != "POST":
            conditions = body["preconditions" if method == "DELETE" else "metadata"]
            assert conditions["uid"]
            assert conditions["resourceVersion"]
            assert "-kvstore-" in path or path.rpartition("/")[2] in PUBLISHED
    statuses = Counter((method, status) for method, _, _, status in proxy.writes)
    print(f"steps: {scenario.steps}\nfaults: {proxy.faults}\nwrites: {statuses}")


def test_main_port_is_the_first_that_the_service_declares(port: int, tmp_path: Path) -> None:
    """The controller writes a slice's ports in an order of its own."""
    declared = {
        "shop": {"http": 5000, "metrics": 9100},
        "db": {"postgresql": 5432, "metrics": 9187},
        "cache": {"redis": 6379, "metrics": 9121},
        "java": {"http": 8080, "debug": 5005, "jmx": 9010},
        "rpc": {"grpc": 9000, "admin": 9001},
    }
    api = Api(port)
    prepare(api)
    for number, (name, ports) in enumerate(declared.items(), 1):
        listed = [{"name": each, "port": 1000 + at} for at, each in enumerate(ports)]
        targets = [each | {"targetPort": ports[each["name"]]} for each in listed]
        spec = {"selector": {"app": name}, "ports": targets}
        api.create(SERVICES, {"metadata": {"name": name}, "spec": spec})
        spec = {"nodeName": "node", "containers": [{"name": "c", "image": "none"}]}
        api.create(PODS, {"metadata": {"name": name, "labels": {"app": name}}, "spec": spec})
        status = {"podIP": f"10.1.0.{number}", "conditions": [{"type": "Ready", "status": "True"}]}
        assert api.request("PATCH", f"{PODS}/{name}/status", {"status": status})[0] == 200
    config = write_kubeconfig(tmp_path / "config", f"https://127.0.0.1:{port}", "agent")
    with make_cluster(tmp_path / "registry") as registry, Client(registry.endpoints) as client:
        command = [sys.executable, "-m", "kvstore.cli.main", "agent", "kubernetes", "--register=*"]
        command += [f"--endpoints={registry.endpoints}", f"--kubeconfig={config}"]
        with started(command, tmp_path / "agent.log"):
            found = client.registry.get_instances
            until(lambda: all(list(found(name)) for name in declared), "the pods are registered")
        for name, ports in declared.items():
            (instance,) = found(name)
            assert (instance.port, instance.ports) == (next(iter(ports.values())), ports)
