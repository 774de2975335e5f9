"""The measurements. They run in this order, each on the state that the previous one left."""

from __future__ import annotations

import asyncio
import json
import random
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from time import perf_counter
from types import SimpleNamespace
from typing import Final

from benchmarks.company.client_pool import ClientProcesses, called_services
from benchmarks.company.topology import HOT, Company, apply, instance, narrow_change, route_revision
from benchmarks.registry.background_load import background_calls
from benchmarks.registry.harness import (
    BenchCluster,
    Report,
    cpu_s,
    memory_mb,
    milliseconds,
    percentile,
)
from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.pb import registry_pb2 as pb
from tests.support.mesh.envoys import Envoy

__all__ = ("MEASUREMENTS", "Scenario")

_ENDPOINTS: Final = f"|{HOT}.default".encode()
_REST_S: Final = 10.0
_QUIET_S: Final = 1.0
_GOAL_MS: Final = 500
_PAUSE_S: Final = 0.1
"""The interval between background changes to other services."""
_DEPLOY_CONCURRENCY: Final = 50
_ENVOYS: Final = 3


@dataclass
class Scenario:
    """The cluster, services and clients that a measurement uses."""

    notes: Report
    stage: BenchCluster
    company: Company
    clients: ClientProcesses
    rounds: int
    directory: Path
    spent_s: list[float] = field(default_factory=list)

    @property
    def pids(self) -> list[int]:
        """The process IDs of the running members."""
        return [self.stage.pid(at) for at, each in enumerate(self.stage.servers) if each.running]

    async def call_leader(self, method: str, request: object) -> None:
        """Sends a registry request to the leader."""
        await self.stage.apis[await self.stage.leader()](method, request)

    @contextmanager
    def cost(self, what: str, each: int = 0) -> Iterator[None]:
        """Reports each member's CPU time for the block and, if `each` is set, the time per item."""
        before = [cpu_s(pid) for pid in self.pids]
        yield
        spent = [cpu_s(pid) - was for pid, was in zip(self.pids, before, strict=True)]
        self.notes.record(f"{what}: CPU per member, s", [round(one, 2) for one in spent])
        if each:
            self.notes.record(f"{what}: CPU per client, ms", round(1000 * sum(spent) / each, 3))


async def rest(scenario: Scenario) -> None:
    """Measures the idle cost, with heartbeats as the only load."""
    before = [cpu_s(pid) for pid in scenario.pids]
    began = perf_counter()
    await asyncio.sleep(_REST_S * min(1, scenario.rounds / 10))
    took = perf_counter() - began
    shares = [
        100 * (cpu_s(pid) - was) / took for pid, was in zip(scenario.pids, before, strict=True)
    ]
    scenario.notes.record(
        "idle: CPU per member, % of a core", [round(share, 1) for share in shares]
    )
    scenario.notes.record("idle: memory per member, MB", list(map(memory_mb, scenario.pids)))


@asynccontextmanager
async def background_load(scenario: Scenario) -> AsyncIterator[None]:
    """Runs background load: changes to other services, and puts and gets from other clients."""

    async def change() -> None:
        numbers = range(1, scenario.company.services)
        while True:
            name = instance(random.choice(numbers), 0).name
            for undo in (False, True):
                await scenario.call_leader("Drain", pb.DrainRequest(name=name, undo=undo))
                await asyncio.sleep(_PAUSE_S)

    async with background_calls(
        scenario.stage.servers[await scenario.stage.leader()].endpoint
    ) as load:
        task = asyncio.ensure_future(change())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
    took = [call.took_s for call in load.calls]
    scenario.notes.record(
        "background load: request latency, ms, p99", milliseconds(percentile(took, 99))
    )


async def _propagation_delays(
    scenario: Scenario, kind: str, marker: bytes, change: Callable[[], Awaitable[None]]
) -> list[float]:
    """Makes a change and returns each client's propagation delay."""
    await scenario.clients.command("listen", kind=kind, word=marker.hex())
    began = perf_counter()
    await change()
    return [at - began for at in await scenario.clients.times("notified")]


def _report_delays(scenario: Scenario, what: str, rounds: list[list[float]]) -> None:
    notes, every = scenario.notes, [each for one in rounds for each in one]
    last = [max(one) for one in rounds]
    notes.record(f"{what}: propagation latency, ms, median", milliseconds(percentile(every, 50)))
    notes.check_at_most(
        f"{what}: propagation latency, ms, p99", milliseconds(percentile(every, 99)), _GOAL_MS
    )
    notes.record(
        f"{what}: latency of the last client, ms, median", milliseconds(percentile(last, 50))
    )
    count = {len(one) for one in rounds}
    holds = count == {scenario.clients.count}
    notes.check(f"{what}: clients updated", max(count), holds, f"all {scenario.clients.count}")


async def drains(scenario: Scenario) -> None:
    """Measures the propagation of draining and restoring an instance of the hot service."""
    # An even number of changes leaves the instance restored.
    count = scenario.rounds + scenario.rounds % 2

    async def drain(number: int) -> None:
        name = instance(0, 0).name
        await scenario.call_leader("Drain", pb.DrainRequest(name=name, undo=bool(number % 2)))

    async def rounds() -> list[list[float]]:
        return [
            await _propagation_delays(
                scenario, ResourceType.ENDPOINTS, _ENDPOINTS, lambda n=number: drain(n)
            )
            for number in range(count)
        ]

    with scenario.cost("drains", scenario.clients.count * count):
        _report_delays(scenario, "drains", await rounds())
    async with background_load(scenario):
        found = await rounds()
    _report_delays(scenario, "drains with background load", found)


async def policies(scenario: Scenario) -> None:
    """Measures the propagation of route changes for the hot service."""
    api = scenario.stage.apis[await scenario.stage.leader()]
    found = []
    with scenario.cost("policies", scenario.clients.count * scenario.rounds):
        for number in range(scenario.rounds):
            text, marker = route_revision(number)
            found.append(
                await _propagation_delays(scenario, "", marker, lambda text=text: apply(api, text))
            )
    _report_delays(scenario, "policies", found)


async def narrow(scenario: Scenario) -> None:
    """Measures the cost of policy changes that affect few clients."""
    api = scenario.stage.apis[await scenario.stage.leader()]
    for kind in ("PeerAuthentication", "ServiceEntry"):
        with scenario.cost(kind, scenario.clients.count * scenario.rounds):
            for number in range(scenario.rounds):
                await apply(api, narrow_change(kind, number))
                await _until_idle(scenario)
    await check_consistency(scenario, "narrow")


async def _until_idle(scenario: Scenario) -> None:
    """Waits until the members use less than half a core. A rebuild may send nothing, so clients
    cannot observe its end."""
    while True:
        before = sum(map(cpu_s, scenario.pids))
        await scenario.clients.command("quiet", for_s=_PAUSE_S)
        if sum(map(cpu_s, scenario.pids)) - before < _PAUSE_S / 2:
            return


async def deployment(scenario: Scenario) -> None:
    """Measures a rolling deployment of a tenth of all services, including the hot service."""
    tenth = range(max(1, scenario.company.services // 10))
    endpoint = scenario.stage.servers[await scenario.stage.leader()].endpoint
    (before,) = {sum(each["pushes"] for each in await scenario.clients.command("quiet", for_s=0.1))}
    quiet = asyncio.ensure_future(asyncio.sleep(0))
    with scenario.cost("deployment"):
        began = perf_counter()
        count = await scenario.company.replace(tenth, endpoint, _DEPLOY_CONCURRENCY)
        ended = perf_counter()
        responses = await scenario.clients.command("quiet", for_s=_QUIET_S)
    await quiet
    last = max(each["last"] for each in responses)
    notes = scenario.notes
    notes.record("deployment: instances replaced per second", round(count / (ended - began)))
    notes.record("deployment: xDS responses", sum(each["pushes"] for each in responses) - before)
    notes.record("deployment: latency of the last client, ms", milliseconds(max(0.0, last - ended)))
    await check_consistency(scenario, "deployment")


async def check_consistency(scenario: Scenario, what: str) -> None:
    """Checks that equivalent clients have the same endpoints, whichever member serves them."""
    found: dict[str, set[str]] = {}
    for response in await scenario.clients.command("state"):
        for key, versions in response["versions"].items():
            found.setdefault(key, set()).update(versions)
    differ = [key for key, versions in found.items() if len(versions) > 1]
    scenario.notes.check(f"{what}: inconsistent clusters", len(differ), not differ, "none")


async def envoys(scenario: Scenario) -> None:
    """Checks that real Envoys have the same instances as the registry."""
    expected = {
        each.address
        for each in (
            await scenario.stage.apis[0]("GetInstances", pb.GetInstancesRequest(service=_HOT))
        ).instances
    }
    ports = [each.client_port for each in scenario.stage.servers if each.running]
    calls = called_services(1, scenario.company.services)
    metadata = {"calls": {name: f"127.1.9.{at}:18080" for at, name in enumerate(calls, 1)}}

    def compare() -> list[set[str]]:
        found = []
        for number in range(_ENVOYS):
            with tempfile.TemporaryDirectory(dir=scenario.directory) as directory:
                discovery = SimpleNamespace(ports=[ports[number % len(ports)]])
                envoy = Envoy(
                    Path(directory), discovery, metadata, f"default/service-1/real-{number}"
                )
                try:
                    statuses = json.loads(envoy.admin_get("clusters?format=json"))[
                        "cluster_statuses"
                    ]
                finally:
                    envoy.stop()
            found.append(
                {
                    host["address"]["socket_address"]["address"]
                    for each in statuses
                    if f"|{HOT}.default" in each["name"]
                    for host in each["host_statuses"]
                }
            )
        return found

    found = await asyncio.to_thread(compare)
    right = sum(each == expected for each in found)
    what = f"Envoys with the registry's {len(expected)} instances"
    scenario.notes.check(what, right, right == _ENVOYS, f"all {_ENVOYS}")


_HOT: Final = pb.ServiceName(service=HOT)


async def death(scenario: Scenario) -> None:
    """Kills a member and measures how its clients fail over to the others."""
    leader = await scenario.stage.leader()
    victim = (leader + 1) % len(scenario.stage.servers)
    on = [response["on"] for response in await scenario.clients.command("state")]
    port = str(scenario.stage.servers[victim].client_port)
    moving = [each.get(port, 0) for each in on]
    async with background_calls(scenario.stage.servers[leader].endpoint) as load:
        began = perf_counter()
        scenario.stage.servers[victim].kill()
        with scenario.cost("member failure", sum(moving)):
            responses = await scenario.clients.command("moved", count=min(moving))
    notes = scenario.notes
    notes.record("member failure: clients that fail over", sum(moving))
    for what, when in (("endpoints up to date", "current"), ("fully initialized", "at")):
        took = [at - began for response in responses for at in response[when]]
        notes.record(f"member failure: {what}, s, median", round(percentile(took, 50), 2))
        notes.record(f"member failure: {what}, s, last client", round(max(took), 2))
    notes.record("member failure: memory of the survivors, MB", list(map(memory_mb, scenario.pids)))
    calls = [call.took_s for call in load.calls]
    notes.record("member failure: request latency, ms, p99", milliseconds(percentile(calls, 99)))
    await check_consistency(scenario, "member failure")


MEASUREMENTS: Final = {
    each.__name__: each for each in (rest, drains, policies, narrow, deployment, envoys, death)
}
