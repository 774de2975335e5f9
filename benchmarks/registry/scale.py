"""Measures the registry at scale: heartbeats, mass expiry and fan-out to subscribers."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from statistics import median
from typing import Any

import grpc.aio

from benchmarks.registry.background_load import background_calls
from benchmarks.registry.fleet import Fleet, instance_of, instances_of
from benchmarks.registry.harness import (
    Api,
    BenchCluster,
    Report,
    cpu_s,
    milliseconds,
    percentile,
    start,
)
from benchmarks.registry.watcher import Watcher
from kvstore.pb import registry_pb2 as pb

__all__ = ("heartbeats", "subscribers", "vanish")

_MEASURED_S = 30.0
_SETTLING_S = 3.0
_LEADER_SHARE = 25.0
_HOSTS = 100
_REGISTRATIONS_S = 3_000
"""The target registration rate. It applies only if there are at least this many instances."""
_CHANGES = 20
_SUBSCRIBERS = 1000
_OTHER_SUBSCRIBERS = 100
_CHANNELS = 20
_VANISH_TTL_S = 10
_VANISH_GRACE_S = 10


async def heartbeats(notes: Report, directory: Path, scale: float) -> None:
    """Measures the leader's CPU use for the heartbeats of many instances, in services of 100."""
    for size, ttl_s in ((10_000, 10), (50_000, 30)):
        expected = int(size * scale)
        async with start(directory / str(size)) as stage:
            await _live(notes, stage, expected, ttl_s)


async def _live(notes: Report, stage: BenchCluster, size: int, ttl_s: int) -> None:
    services = [f"service-{number}" for number in range(max(1, size // 100))]
    endpoints = [server.endpoint for server in stage.servers]
    fleet = Fleet(endpoints, instances_of(services, 100, ttl_s, 30), _HOSTS)
    name = f"{fleet.size} instances, TTL {ttl_s} s"
    watcher = await Watcher(stage.apis[0]).ready()
    try:
        before, own = sum(cpu_s(stage.pid(index)) for index in range(3)), time.process_time()
        took = await fleet.register_all()
        rate = round(fleet.size / took)
        if fleet.size < _REGISTRATIONS_S:
            notes.record(f"{name}: registrations/s", rate)
        else:
            enough = f"at least {_REGISTRATIONS_S}"
            notes.check(f"{name}: registrations/s", rate, rate >= _REGISTRATIONS_S, enough)
        # On a busy host, CPU time is more meaningful than elapsed time.
        used = sum(cpu_s(stage.pid(index)) for index in range(3)) - before
        costs = [round(1000 * each / fleet.size, 2) for each in (used, time.process_time() - own)]
        notes.record(f"{name}: CPU per registration, members and clients, ms", costs)
        await asyncio.sleep(max(_SETTLING_S, ttl_s / 3))
        leader = await stage.leader()
        idle = [cpu_s(stage.pid(index)) for index in range(3)]
        beats, began = fleet.beats, time.monotonic()
        # Measure at least three rounds of heartbeats.
        await asyncio.sleep(max(_MEASURED_S, ttl_s))
        took = time.monotonic() - began
        shares = [100 * (cpu_s(stage.pid(index)) - idle[index]) / took for index in range(3)]
        fleet.check()
        beats = fleet.beats - beats
        members = (await stage.apis[0]("ListServices", pb.ListServicesRequest())).services
        up = sum(each.by_status["UP"] for each in members)
        each = fleet.size / len(fleet.hosts)
        notes.record(f"{name}: heartbeats/s", round(each * beats / took))
        notes.record(f"{name}: RPCs/s with {each:.0f} heartbeats each", round(beats / took))
        notes.check_at_most(f"{name}: leader, % of a core", round(shares[leader], 1), _LEADER_SHARE)
        others = [round(share, 1) for index, share in enumerate(shares) if index != leader]
        notes.record(f"{name}: followers, % of a core", others)
        # Combine the sources without double counting. A slow watcher may have missed some events.
        known = fleet.lost | watcher.ids("unhealthy", "expired")
        lost = max(len(known), fleet.size - up)
        notes.record(f"{name}: maximum client-side heartbeat delay, s", round(fleet.late_s, 2))
        notes.check(f"{name}: lost", lost, not lost, "none")
        if leader != await stage.leader():
            notes.check(f"{name}: leader unchanged", "no", holds=False, target="yes")
    finally:
        await watcher.close()
        await fleet.close()


async def vanish(notes: Report, directory: Path, scale: float) -> None:
    """Stops all heartbeats of one service simultaneously, with self-preservation off and on."""
    size = int(10_000 * scale)
    for guarded in (False, True):
        async with start(directory / f"guard-{guarded}") as stage:
            await _vanish(notes, stage, size, guarded=guarded)


async def _vanish(notes: Report, stage: BenchCluster, size: int, *, guarded: bool) -> None:
    leader = await stage.leader()
    api = stage.apis[leader]
    service = pb.ServiceName(service="many")
    settings = pb.Settings(guard_enabled=guarded)
    await api("SetSettings", pb.SetSettingsRequest(service=service, settings=settings))
    endpoints = [server.endpoint for server in stage.servers]
    instances = instances_of(["many"], size, _VANISH_TTL_S, _VANISH_GRACE_S)
    fleet = Fleet(endpoints, instances, _HOSTS)
    watcher = await Watcher(stage.apis[(leader + 1) % 3], "many").ready()
    name = f"{size} expire together, self-preservation {'on' if guarded else 'off'}"
    try:
        await fleet.register_all()
        await watcher.until(lambda: len(watcher.events_by_id) == size, 60)
        async with background_calls(stage.servers[leader].endpoint) as load:
            await asyncio.sleep(2)
            await fleet.stop_heartbeats()
            if guarded:
                first, last = await _held(notes, name, api, watcher, fleet)
            else:
                first, last = await _removed(notes, name, watcher, fleet)
        everything = [call.took_s for call in load.calls]
        busy = load.between(first, last)
        p99 = milliseconds(percentile(everything, 99))
        notes.check_at_most(f"{name}: p99 of {len(everything)} other calls, ms", p99, 100)
        p99 = milliseconds(percentile(busy, 99))
        notes.check_at_most(f"{name}: p99 of the {len(busy)} during removal, ms", p99, 100)
        notes.record(f"{name}: slowest call, ms", milliseconds(max(everything)))
    finally:
        await watcher.close()
        await fleet.close()


async def _removed(notes: Report, name: str, watcher: Watcher, fleet: Fleet) -> tuple[float, float]:
    """Waits until all instances are DOWN and removed. Returns the first and last removal time."""
    ttl, grace = fleet.ttl_s, fleet.grace_s
    await watcher.until(lambda: watcher.count("expired") == fleet.size, ttl + grace + 60)
    for event, after in (("unhealthy", ttl), ("expired", ttl + grace)):
        late = _lateness(watcher, fleet, event, after)
        notes.check(f"{name}: {event}", len(late), len(late) == fleet.size, f"all {fleet.size}")
        notes.check_at_most(f"{name}: last {event} after its deadline, s", round(max(late), 2), 10)
        notes.check(f"{name}: first {event}, s", round(min(late), 2), min(late) >= 0, "never early")
    return _span(watcher, "expired")


def _lateness(watcher: Watcher, fleet: Fleet, event: str, after_s: float) -> list[float]:
    """Returns how long after its deadline each event arrived, timed from the last heartbeat."""
    late = []
    for host in fleet.hosts:
        for instance in host.instances:
            at = watcher.first(instance.name.id, event)
            if at is not None:
                late.append(at - host.sent - after_s)
    return late or [float("inf")]


def _span(watcher: Watcher, event: str) -> tuple[float, float]:
    times = [
        each.at for some in watcher.events_by_id.values() for each in some if each.event == event
    ]
    return (min(times), max(times)) if times else (0.0, 0.0)


async def _held(
    notes: Report, name: str, api: Api, watcher: Watcher, fleet: Fleet
) -> tuple[float, float]:
    """Checks the responses during self-preservation, then confirms the removal."""
    silent_at = time.monotonic()
    all_held = await watcher.until(
        lambda: _stale(watcher) + watcher.count("unhealthy") == fleet.size, fleet.ttl_s + 30
    )
    took = time.monotonic() - silent_at - fleet.ttl_s
    notes.check(f"{name}: reported as stale", _stale(watcher), all_held, "all not DOWN")
    # Instances that expire well before the threshold is reached stay DOWN.
    held_up = fleet.size - watcher.count("unhealthy")
    notes.record(f"{name}: last reported after the TTL, s", round(took, 2))
    await asyncio.sleep(max(0.0, silent_at + fleet.ttl_s + fleet.grace_s + 5 - time.monotonic()))
    response = await api("GetInstances", pb.GetInstancesRequest(service=_MANY))
    stale = sum(each.stale and each.routable for each in response.instances)
    later = f"{name}: 5 s past TTL and grace"
    notes.check(f"{later}, healthy and stale", stale, stale == held_up, "all not DOWN")
    guard = response.guard
    longest_s = (guard.until_ms - guard.since_ms) / 1000
    held = f"{guard.state}: {guard.held} of {guard.total}, for {longest_s:.0f} s at most"
    notes.record(f"{name}: self-preservation state", held)
    notes.record(f"{name}: marked DOWN first", fleet.size - held_up)
    bad = watcher.count("expired")
    notes.check(f"{name}: removed during self-preservation", bad, not bad, "none")
    began = time.monotonic()
    await api("EndGuard", pb.EndGuardRequest(service=_MANY, confirm=True))
    await watcher.until(lambda: watcher.count("expired") == fleet.size, 60)
    gone = watcher.count("expired")
    down = sum(
        watcher.first(each, "unhealthy", "confirmed") is not None for each in watcher.events_by_id
    )
    took = time.monotonic() - began
    notes.check(f"{name}: confirmed, DOWN first", down, down == held_up, "all not DOWN")
    notes.check(f"{name}: confirmed, then removed", gone, gone == fleet.size, "all")
    notes.check_at_most(f"{name}: last removed after confirming, s", round(took, 2), 10)
    return began, time.monotonic()


_MANY = pb.ServiceName(service="many")


def _stale(watcher: Watcher) -> int:
    return sum(some[-1].stale for some in watcher.events_by_id.values())


class _UpdateCounter:
    """Counts the updates on many streams and records the time of the last one."""

    def __init__(self) -> None:
        self.arrived = 0
        self.other = 0
        self.last = 0.0
        self.all = asyncio.Event()
        self.expected = 0

    async def read(self, stream: Any, *, other_service: bool) -> None:
        try:
            async for message in stream:
                now = time.monotonic()
                if other_service:
                    self.other += not pb.WatchResponse.FromString(message).is_progress
                elif not pb.WatchResponse.FromString(message).is_progress:
                    self._count(now)
        except grpc.aio.AioRpcError:
            pass  # The cluster is shutting down.

    def _count(self, now: float) -> None:
        self.arrived += 1
        self.last = now
        if self.arrived == self.expected:
            self.all.set()

    async def next(self, count: int) -> None:
        """Waits for the expected updates, then expects `count` more."""
        await asyncio.wait_for(self.all.wait(), 60)
        self.expect(count)

    def expect(self, count: int) -> None:
        self.arrived = 0
        self.expected = count
        self.all.clear()


async def subscribers(notes: Report, directory: Path, scale: float) -> None:
    """Measures fan-out to 1,000 subscribers on 20 connections, while 100 watch another service."""
    count = int(_SUBSCRIBERS * scale)
    async with start(directory / "subscribers") as stage:
        leader = stage.apis[await stage.leader()]
        instance = instance_of("payment", "payment-1", 3600, 30)
        await leader("Register", pb.RegisterRequest(instance=instance))
        other = instance_of("cart", "cart-1", 3600, 30)
        await leader("Register", pb.RegisterRequest(instance=other))
        channels = [Api(stage.servers[n % 3].endpoint) for n in range(_CHANNELS)]
        counter = _UpdateCounter()
        counter.expect(count)
        tasks = []
        for number in range(count + _OTHER_SUBSCRIBERS):
            other_service = number >= count
            service = "cart" if other_service else "payment"
            stream = channels[number % _CHANNELS].watch(
                pb.WatchRequest(
                    service=pb.ServiceName(service=service), subscriber_id=f"s-{number}"
                )
            )
            tasks.append(asyncio.ensure_future(counter.read(stream, other_service=other_service)))
        try:
            await counter.next(count)
            await asyncio.sleep(_SETTLING_S)
            assert counter.other == _OTHER_SUBSCRIBERS, (
                "every subscriber must have received its snapshot"
            )
            counter.other = 0
            took = []
            for change in range(_CHANGES):
                instance.version = f"2.{change}"
                began = time.monotonic()
                await leader("Register", pb.RegisterRequest(instance=instance))
                await asyncio.wait_for(counter.all.wait(), 60)
                took.append(counter.last - began)
                counter.expect(count)
                await asyncio.sleep(0.2)
            name = f"{count} subscribers, {_CHANGES} changes"
            notes.check_at_most(
                f"{name}: last notified, median, ms", milliseconds(median(took)), 1000
            )
            notes.check_at_most(
                f"{name}: last notified, slowest, ms", milliseconds(max(took)), 1000
            )
            name = f"{_OTHER_SUBSCRIBERS} subscribers of another service: messages"
            notes.check(name, counter.other, not counter.other, "none")
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await asyncio.gather(*(channel.close() for channel in channels))
