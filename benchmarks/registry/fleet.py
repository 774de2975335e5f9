"""Registers many instances and sends batched heartbeats, as the client library and agents do."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass, field

import grpc
import grpc.aio

from benchmarks.registry.calls import CallFailedError, Calls
from benchmarks.registry.harness import REGISTRY, Api
from kvstore.pb import registry_pb2 as pb

__all__ = ("Fleet", "Host", "instance_of", "instances_of")

_BEATS_PER_TTL = 3
_JITTER = 0.1
_REGISTERING = 10
"""Concurrent registrations per host."""
_RETRY_S = 0.25
_RETRYABLE = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.RESOURCE_EXHAUSTED,
    grpc.StatusCode.DEADLINE_EXCEEDED,
)
"""The status codes that a client retries."""


def instance_of(service: str, id_: str, ttl_s: int, grace_s: int) -> pb.Instance:
    """Returns a typical small instance."""
    return pb.Instance(
        name=pb.InstanceName(service=service, id=id_),
        address="10.0.0.1",
        ports=[pb.Port(name="http", number=8080)],
        zone="west",
        version="1.4",
        ttl_s=ttl_s,
        grace_s=grace_s,
    )


def instances_of(
    services: Sequence[str], per_service: int, ttl_s: int, grace_s: int
) -> list[pb.Instance]:
    """Returns `per_service` instances for each service."""
    return [
        instance_of(service, f"{service}-{number}", ttl_s, grace_s)
        for service in services
        for number in range(per_service)
    ]


@dataclass
class Host:
    """A simulated process with one connection, which sends one heartbeat for all its instances."""

    api: Api
    instances: list[pb.Instance]
    leases: dict[int, str] = field(default_factory=dict)
    """The IDs of the registered instances, by lease."""
    sent: float = 0.0
    """The send time of the last successful heartbeat."""
    responded: float = 0.0
    beats: int = 0
    lost: set[str] = field(default_factory=set)
    """The instances that a heartbeat response reported as no longer registered."""
    late_s: float = 0.0
    """The longest delay of a heartbeat that was caused by this process."""

    async def register(self) -> None:
        waiting = iter(self.instances)

        async def work(calls: Calls) -> None:
            for instance in waiting:
                self.leases[await self._register(calls, instance)] = instance.name.id

        with Calls(self.api.endpoint, f"{REGISTRY}/Register") as calls:
            await asyncio.gather(*(work(calls) for _ in range(_REGISTERING)))

    async def _register(self, calls: Calls, instance: pb.Instance) -> int:
        request = pb.RegisterRequest(instance=instance).SerializeToString()
        while True:
            try:
                response = pb.RegisterResponse.FromString(await calls(request))
            except CallFailedError as error:
                if not error.retryable:
                    raise
                await asyncio.sleep(_RETRY_S)
            else:
                lease: int = response.instance.lease
                return lease

    async def beat(self) -> None:
        leases = dict(self.leases)
        sent = time.monotonic()
        response = await self.api("Heartbeat", pb.HeartbeatRequest(leases=leases))
        self.sent, self.responded = sent, time.monotonic()
        self.beats += 1
        known = zip(leases.values(), response.ttl_s, strict=True)
        self.lost.update(id_ for id_, ttl_s in known if not ttl_s)

    async def send_heartbeats(self, ttl_s: float) -> None:
        """Sends heartbeats for the registered instances until it is canceled."""
        due = time.monotonic() + random.random() * ttl_s / _BEATS_PER_TTL
        while True:
            await asyncio.sleep(due - time.monotonic())
            began = time.monotonic()
            self.late_s = max(self.late_s, began - max(due, self.responded))
            try:
                if self.leases:
                    await self.beat()
            except grpc.aio.AioRpcError as error:
                if error.code() not in _RETRYABLE:
                    raise
                due = time.monotonic() + _RETRY_S
            else:
                interval = ttl_s / _BEATS_PER_TTL * random.uniform(1 - _JITTER, 1 + _JITTER)
                due = began + interval


class Fleet:
    """A set of simulated hosts, spread over the members. Call `close` when done."""

    def __init__(
        self, endpoints: Sequence[str], instances: Sequence[pb.Instance], hosts: int
    ) -> None:
        """Distributes the instances, which must all have the same TTL and grace period."""
        self.ttl_s, self.grace_s = instances[0].ttl_s, instances[0].grace_s
        self.hosts = [
            Host(Api(endpoints[index % len(endpoints)]), list(instances[index::hosts]))
            for index in range(hosts)
        ]
        self.size = len(instances)
        self._heartbeat_tasks: list[asyncio.Task[None]] = []

    async def register_all(self) -> float:
        """Registers all instances concurrently, as after an outage, and returns the time taken.

        Heartbeats start immediately, or the first instances would expire while the last ones wait.
        """
        began = time.monotonic()
        self._heartbeat_tasks = [
            asyncio.ensure_future(host.send_heartbeats(self.ttl_s)) for host in self.hosts
        ]
        await asyncio.gather(*(host.register() for host in self.hosts))
        return time.monotonic() - began

    def check(self) -> None:
        """Raises the exception of any heartbeat task that has failed."""
        for task in self._heartbeat_tasks:
            if task.done() and not task.cancelled():
                task.result()

    async def stop_heartbeats(self) -> None:
        """Sends one final heartbeat from all hosts simultaneously."""
        self.check()
        await self._stop()
        await asyncio.gather(*(host.beat() for host in self.hosts))

    async def _stop(self) -> None:
        for task in self._heartbeat_tasks:
            task.cancel()
        await asyncio.gather(*self._heartbeat_tasks, return_exceptions=True)
        self._heartbeat_tasks.clear()

    @property
    def lost(self) -> set[str]:
        return set().union(*(host.lost for host in self.hosts))

    @property
    def late_s(self) -> float:
        return max(host.late_s for host in self.hosts)

    @property
    def beats(self) -> int:
        return sum(host.beats for host in self.hosts)

    async def close(self) -> None:
        await self._stop()
        await asyncio.gather(*(host.api.close() for host in self.hosts))
