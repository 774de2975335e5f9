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

from benchmarks.company.audience import Followers, popular
from benchmarks.company.staff import HOT, Company, apply, edition, instance
from benchmarks.registry.beside import beside
from benchmarks.registry.stage import Notes, Stage, cpu_s, memory_mb, milliseconds, percentile
from kvstore.mesh.envoy.resources import ResourceType
from kvstore.pb import registry_pb2 as pb
from tests.support.envoys import Envoy

__all__ = ("MEASUREMENTS", "Scene")

_ENDPOINTS: Final = f"|{HOT}.default".encode()
_REST_S: Final = 10.0
_QUIET_S: Final = 1.0
_GOAL_MS: Final = 500
_PAUSE_S: Final = 0.1
"""The interval between background changes to other services."""
_DEPLOYED_AT_ONCE: Final = 50
_ENVOYS: Final = 3


@dataclass
class Scene:
    """The cluster, services and clients that a measurement uses."""

    notes: Notes
    stage: Stage
    company: Company
    followers: Followers
    rounds: int
    directory: Path
    spent_s: list[float] = field(default_factory=list)

    @property
    def pids(self) -> list[int]:
        """The process IDs of the running members."""
        return [self.stage.pid(at) for at, each in enumerate(self.stage.servers) if each.running]

    async def ask(self, method: str, request: object) -> None:
        """Sends a registry request to the leader."""
        await self.stage.apis[await self.stage.leader()](method, request)

    @contextmanager
    def cost(self, what: str, each: int = 0) -> Iterator[None]:
        """Reports each member's CPU time for the block and, if `each` is set, the time per item."""
        before = [cpu_s(pid) for pid in self.pids]
        yield
        spent = [cpu_s(pid) - was for pid, was in zip(self.pids, before, strict=True)]
        self.notes.tell(f"{what}: CPU per member, s", [round(one, 2) for one in spent])
        if each:
            self.notes.tell(f"{what}: CPU per client, ms", round(1000 * sum(spent) / each, 3))


async def rest(scene: Scene) -> None:
    """Measures the idle cost, with heartbeats as the only load."""
    before = [cpu_s(pid) for pid in scene.pids]
    began = perf_counter()
    await asyncio.sleep(_REST_S * min(1, scene.rounds / 10))
    took = perf_counter() - began
    shares = [100 * (cpu_s(pid) - was) / took for pid, was in zip(scene.pids, before, strict=True)]
    scene.notes.tell("idle: CPU per member, % of a core", [round(share, 1) for share in shares])
    scene.notes.tell("idle: memory per member, MB", list(map(memory_mb, scene.pids)))


@asynccontextmanager
async def bustle(scene: Scene) -> AsyncIterator[None]:
    """Runs background load: changes to other services, and puts and gets from other clients."""

    async def change() -> None:
        numbers = range(1, scene.company.services)
        while True:
            name = instance(random.choice(numbers), 0).name
            for undo in (False, True):
                await scene.ask("Drain", pb.DrainRequest(name=name, undo=undo))
                await asyncio.sleep(_PAUSE_S)

    async with beside(scene.stage.servers[await scene.stage.leader()].endpoint) as load:
        task = asyncio.ensure_future(change())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
    took = [call.took_s for call in load.calls]
    scene.notes.tell(
        "background load: request latency, ms, p99", milliseconds(percentile(took, 99))
    )


async def _told(
    scene: Scene, kind: str, word: bytes, change: Callable[[], Awaitable[None]]
) -> list[float]:
    """Makes a change and returns each client's propagation delay."""
    await scene.followers.ask("listen", kind=kind, word=word.hex())
    began = perf_counter()
    await change()
    return [at - began for at in await scene.followers.times("notified")]


def _tell(scene: Scene, what: str, rounds: list[list[float]]) -> None:
    notes, every = scene.notes, [each for one in rounds for each in one]
    last = [max(one) for one in rounds]
    notes.tell(f"{what}: propagation latency, ms, median", milliseconds(percentile(every, 50)))
    notes.judge(
        f"{what}: propagation latency, ms, p99", milliseconds(percentile(every, 99)), _GOAL_MS
    )
    notes.tell(
        f"{what}: latency of the last client, ms, median", milliseconds(percentile(last, 50))
    )
    count = {len(one) for one in rounds}
    holds = count == {scene.followers.count}
    notes.check(f"{what}: clients updated", max(count), holds, f"all {scene.followers.count}")


async def drains(scene: Scene) -> None:
    """Measures the propagation of draining and restoring an instance of the hot service."""

    async def drain(number: int) -> None:
        name = instance(0, 0).name
        await scene.ask("Drain", pb.DrainRequest(name=name, undo=bool(number % 2)))

    async def rounds() -> list[list[float]]:
        return [
            await _told(scene, ResourceType.ENDPOINTS, _ENDPOINTS, lambda n=number: drain(n))
            for number in range(2 * (scene.rounds // 2))
        ]

    with scene.cost("drains", scene.followers.count * scene.rounds):
        _tell(scene, "drains", await rounds())
    async with bustle(scene):
        found = await rounds()
    _tell(scene, "drains with background load", found)


async def policies(scene: Scene) -> None:
    """Measures the propagation of route changes for the hot service."""
    api = scene.stage.apis[await scene.stage.leader()]
    found = []
    with scene.cost("policies", scene.followers.count * scene.rounds):
        for number in range(scene.rounds):
            text, word = edition(number)
            found.append(await _told(scene, "", word, lambda text=text: apply(api, text)))
    _tell(scene, "policies", found)


async def deployment(scene: Scene) -> None:
    """Measures a rolling deployment of a tenth of all services, including the hot service."""
    tenth = range(max(1, scene.company.services // 10))
    endpoint = scene.stage.servers[await scene.stage.leader()].endpoint
    (before,) = {sum(each["pushes"] for each in await scene.followers.ask("quiet", for_s=0.1))}
    quiet = asyncio.ensure_future(asyncio.sleep(0))
    with scene.cost("deployment"):
        began = perf_counter()
        count = await scene.company.replace(tenth, endpoint, _DEPLOYED_AT_ONCE)
        ended = perf_counter()
        answers = await scene.followers.ask("quiet", for_s=_QUIET_S)
    await quiet
    last = max(each["last"] for each in answers)
    notes = scene.notes
    notes.tell("deployment: instances replaced per second", round(count / (ended - began)))
    notes.tell("deployment: xDS responses", sum(each["pushes"] for each in answers) - before)
    notes.tell("deployment: latency of the last client, ms", milliseconds(max(0.0, last - ended)))
    await agreement(scene, "deployment")


async def agreement(scene: Scene, what: str) -> None:
    """Checks that equivalent clients have the same endpoints, whichever member serves them."""
    found: dict[str, set[str]] = {}
    for answer in await scene.followers.ask("state"):
        for key, versions in answer["versions"].items():
            found.setdefault(key, set()).update(versions)
    differ = [key for key, versions in found.items() if len(versions) > 1]
    scene.notes.check(f"{what}: inconsistent clusters", len(differ), not differ, "none")


async def envoys(scene: Scene) -> None:
    """Checks that real Envoys have the same instances as the registry."""
    wanted = {
        each.address
        for each in (
            await scene.stage.apis[0]("GetInstances", pb.GetInstancesRequest(service=_HOT))
        ).instances
    }
    ports = [each.client_port for each in scene.stage.servers if each.running]
    calls = popular(1, scene.company.services)
    told = {"calls": {name: f"127.1.9.{at}:18080" for at, name in enumerate(calls, 1)}}

    def compare() -> list[set[str]]:
        found = []
        for number in range(_ENVOYS):
            with tempfile.TemporaryDirectory(dir=scene.directory) as directory:
                discovery = SimpleNamespace(ports=[ports[number % len(ports)]])
                envoy = Envoy(Path(directory), discovery, told, f"default/service-1/real-{number}")
                try:
                    statuses = json.loads(envoy.ask("clusters?format=json"))["cluster_statuses"]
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
    right = sum(each == wanted for each in found)
    what = f"Envoys with the registry's {len(wanted)} instances"
    scene.notes.check(what, right, right == _ENVOYS, f"all {_ENVOYS}")


_HOT: Final = pb.ServiceName(service=HOT)


async def death(scene: Scene) -> None:
    """Kills a member and measures how its clients fail over to the others."""
    leader = await scene.stage.leader()
    victim = (leader + 1) % len(scene.stage.servers)
    on = [answer["on"] for answer in await scene.followers.ask("state")]
    port = str(scene.stage.servers[victim].client_port)
    moving = [each.get(port, 0) for each in on]
    async with beside(scene.stage.servers[leader].endpoint) as load:
        began = perf_counter()
        scene.stage.servers[victim].kill()
        with scene.cost("member failure", sum(moving)):
            answers = await scene.followers.ask("moved", count=min(moving))
    notes = scene.notes
    notes.tell("member failure: clients that fail over", sum(moving))
    for what, when in (("endpoints up to date", "current"), ("fully initialized", "at")):
        took = [at - began for answer in answers for at in answer[when]]
        notes.tell(f"member failure: {what}, s, median", round(percentile(took, 50), 2))
        notes.tell(f"member failure: {what}, s, last client", round(max(took), 2))
    notes.tell("member failure: memory of the survivors, MB", list(map(memory_mb, scene.pids)))
    calls = [call.took_s for call in load.calls]
    notes.tell("member failure: request latency, ms, p99", milliseconds(percentile(calls, 99)))
    await agreement(scene, "member failure")


MEASUREMENTS: Final = {
    each.__name__: each for each in (rest, drains, policies, deployment, envoys, death)
}
