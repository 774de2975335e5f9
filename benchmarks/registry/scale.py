"""Measures the registry at scale: heartbeats, mass expiry and fan-out to subscribers."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from statistics import median
from typing import Any

import grpc.aio

from benchmarks.registry.beside import beside
from benchmarks.registry.crowd import Crowd, instance_of, instances_of
from benchmarks.registry.stage import Api, Notes, Stage, cpu_s, milliseconds, percentile, start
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
_ELSEWHERE = 100
_CHANNELS = 20
_VANISH_TTL_S = 10
_VANISH_GRACE_S = 10


async def heartbeats(notes: Notes, directory: Path, scale: float) -> None:
    """Measures the leader's CPU use for the heartbeats of many instances, in services of 100."""
    for size, ttl_s in ((10_000, 10), (50_000, 30)):
        wanted = int(size * scale)
        async with start(directory / str(size)) as stage:
            await _live(notes, stage, wanted, ttl_s)


async def _live(notes: Notes, stage: Stage, size: int, ttl_s: int) -> None:
    services = [f"service-{number}" for number in range(max(1, size // 100))]
    endpoints = [server.endpoint for server in stage.servers]
    crowd = Crowd(endpoints, instances_of(services, 100, ttl_s, 30), _HOSTS)
    name = f"{crowd.size} instances, TTL {ttl_s} s"
    watcher = await Watcher(stage.apis[0]).ready()
    try:
        before, own = sum(cpu_s(stage.pid(place)) for place in range(3)), time.process_time()
        took = await crowd.arrive()
        rate = round(crowd.size / took)
        if crowd.size < _REGISTRATIONS_S:
            notes.tell(f"{name}: registrations/s", rate)
        else:
            enough = f"at least {_REGISTRATIONS_S}"
            notes.check(f"{name}: registrations/s", rate, rate >= _REGISTRATIONS_S, enough)
        # On a busy host, CPU time is more meaningful than elapsed time.
        used = sum(cpu_s(stage.pid(place)) for place in range(3)) - before
        costs = [round(1000 * each / crowd.size, 2) for each in (used, time.process_time() - own)]
        notes.tell(f"{name}: CPU per registration, members and clients, ms", costs)
        await asyncio.sleep(max(_SETTLING_S, ttl_s / 3))
        leader = await stage.leader()
        idle = [cpu_s(stage.pid(place)) for place in range(3)]
        beats, began = crowd.beats, time.monotonic()
        # Measure at least three rounds of heartbeats.
        await asyncio.sleep(max(_MEASURED_S, ttl_s))
        took = time.monotonic() - began
        shares = [100 * (cpu_s(stage.pid(place)) - idle[place]) / took for place in range(3)]
        crowd.check()
        beats = crowd.beats - beats
        members = (await stage.apis[0]("ListServices", pb.ListServicesRequest())).services
        up = sum(each.by_status["UP"] for each in members)
        each = crowd.size / len(crowd.hosts)
        notes.tell(f"{name}: heartbeats/s", round(each * beats / took))
        notes.tell(f"{name}: RPCs/s with {each:.0f} heartbeats each", round(beats / took))
        notes.judge(f"{name}: leader, % of a core", round(shares[leader], 1), _LEADER_SHARE)
        others = [round(share, 1) for place, share in enumerate(shares) if place != leader]
        notes.tell(f"{name}: followers, % of a core", others)
        # Combine the sources without double counting. A slow watcher may have missed some events.
        known = crowd.lost | watcher.ids("unhealthy", "expired")
        lost = max(len(known), crowd.size - up)
        notes.tell(f"{name}: maximum client-side heartbeat delay, s", round(crowd.late_s, 2))
        notes.check(f"{name}: lost", lost, not lost, "none")
        if leader != await stage.leader():
            notes.check(f"{name}: leader unchanged", "no", holds=False, wanted="yes")
    finally:
        await watcher.close()
        await crowd.close()


async def vanish(notes: Notes, directory: Path, scale: float) -> None:
    """Stops all heartbeats of one service simultaneously, with self-preservation off and on."""
    size = int(10_000 * scale)
    for guarded in (False, True):
        async with start(directory / f"guard-{guarded}") as stage:
            await _vanish(notes, stage, size, guarded=guarded)


async def _vanish(notes: Notes, stage: Stage, size: int, *, guarded: bool) -> None:
    leader = await stage.leader()
    api = stage.apis[leader]
    service = pb.ServiceName(service="many")
    settings = pb.Settings(guard_enabled=guarded)
    await api("SetSettings", pb.SetSettingsRequest(service=service, settings=settings))
    endpoints = [server.endpoint for server in stage.servers]
    everybody = instances_of(["many"], size, _VANISH_TTL_S, _VANISH_GRACE_S)
    crowd = Crowd(endpoints, everybody, _HOSTS)
    watcher = await Watcher(stage.apis[(leader + 1) % 3], "many").ready()
    name = f"{size} expire together, self-preservation {'on' if guarded else 'off'}"
    try:
        await crowd.arrive()
        await watcher.until(lambda: len(watcher.heard) == size, 60)
        async with beside(stage.servers[leader].endpoint) as load:
            await asyncio.sleep(2)
            await crowd.fall_silent()
            if guarded:
                first, last = await _held(notes, name, api, watcher, crowd)
            else:
                first, last = await _removed(notes, name, watcher, crowd)
        everything = [call.took_s for call in load.calls]
        busy = load.between(first, last)
        p99 = milliseconds(percentile(everything, 99))
        notes.judge(f"{name}: p99 of {len(everything)} other calls, ms", p99, 100)
        p99 = milliseconds(percentile(busy, 99))
        notes.judge(f"{name}: p99 of the {len(busy)} during removal, ms", p99, 100)
        notes.tell(f"{name}: slowest call, ms", milliseconds(max(everything)))
    finally:
        await watcher.close()
        await crowd.close()


async def _removed(notes: Notes, name: str, watcher: Watcher, crowd: Crowd) -> tuple[float, float]:
    """Waits until all instances are DOWN and removed. Returns the first and last removal time."""
    ttl, grace = crowd.ttl_s, crowd.grace_s
    await watcher.until(lambda: watcher.count("expired") == crowd.size, ttl + grace + 60)
    for event, after in (("unhealthy", ttl), ("expired", ttl + grace)):
        late = _lateness(watcher, crowd, event, after)
        notes.check(f"{name}: {event}", len(late), len(late) == crowd.size, f"all {crowd.size}")
        notes.judge(f"{name}: last {event} after its deadline, s", round(max(late), 2), 10)
        notes.check(f"{name}: first {event}, s", round(min(late), 2), min(late) >= 0, "never early")
    return _span(watcher, "expired")


def _lateness(watcher: Watcher, crowd: Crowd, event: str, after_s: float) -> list[float]:
    """Returns how long after its deadline each event arrived, timed from the last heartbeat."""
    late = []
    for host in crowd.hosts:
        for instance in host.instances:
            at = watcher.first(instance.name.id, event)
            if at is not None:
                late.append(at - host.sent - after_s)
    return late or [float("inf")]


def _span(watcher: Watcher, event: str) -> tuple[float, float]:
    times = [each.at for some in watcher.heard.values() for each in some if each.event == event]
    return (min(times), max(times)) if times else (0.0, 0.0)


async def _held(
    notes: Notes, name: str, api: Api, watcher: Watcher, crowd: Crowd
) -> tuple[float, float]:
    """Checks the responses during self-preservation, then confirms the removal."""
    silent_at = time.monotonic()
    everybody_stale = await watcher.until(lambda: _stale(watcher) == crowd.size, crowd.ttl_s + 30)
    took = time.monotonic() - silent_at - crowd.ttl_s
    notes.check(f"{name}: reported as stale", _stale(watcher), everybody_stale, "all")
    notes.tell(f"{name}: last reported after the TTL, s", round(took, 2))
    await asyncio.sleep(max(0.0, silent_at + crowd.ttl_s + crowd.grace_s + 5 - time.monotonic()))
    answer = await api("GetInstances", pb.GetInstancesRequest(service=_MANY))
    stale = sum(each.stale and each.routable for each in answer.instances)
    later = f"{name}: 5 s past TTL and grace"
    notes.check(f"{later}, healthy and stale", stale, stale == crowd.size, "all")
    guard = answer.guard
    longest_s = (guard.until_ms - guard.since_ms) / 1000
    held = f"{guard.state}: {guard.held} of {guard.total}, for {longest_s:.0f} s at most"
    notes.tell(f"{name}: self-preservation state", held)
    # Instances that expire before the threshold is reached are DOWN until self-preservation starts.
    notes.tell(f"{name}: briefly marked DOWN first", watcher.count("unhealthy"))
    bad = watcher.count("expired")
    notes.check(f"{name}: removed during self-preservation", bad, not bad, "none")
    began = time.monotonic()
    await api("EndGuard", pb.EndGuardRequest(service=_MANY, confirm=True))
    await watcher.until(lambda: watcher.count("expired") == crowd.size, 60)
    gone = watcher.count("expired")
    down = sum(watcher.first(each, "unhealthy", "confirmed") is not None for each in watcher.heard)
    took = time.monotonic() - began
    notes.check(f"{name}: confirmed, DOWN first", down, down == crowd.size, "all")
    notes.check(f"{name}: confirmed, then removed", gone, gone == crowd.size, "all")
    notes.judge(f"{name}: last removed after confirming, s", round(took, 2), 10)
    return began, time.monotonic()


_MANY = pb.ServiceName(service="many")


def _stale(watcher: Watcher) -> int:
    return sum(some[-1].stale for some in watcher.heard.values())


class _Crier:
    """Counts the updates on many streams and records the time of the last one."""

    def __init__(self) -> None:
        self.arrived = 0
        self.other = 0
        self.last = 0.0
        self.all = asyncio.Event()
        self.wanted = 0

    async def read(self, stream: Any, *, elsewhere: bool) -> None:
        try:
            async for message in stream:
                now = time.monotonic()
                if elsewhere:
                    self.other += not pb.WatchResponse.FromString(message).is_progress
                elif not pb.WatchResponse.FromString(message).is_progress:
                    self._count(now)
        except grpc.aio.AioRpcError:
            pass  # The cluster is shutting down.

    def _count(self, now: float) -> None:
        self.arrived += 1
        self.last = now
        if self.arrived == self.wanted:
            self.all.set()

    async def next(self, count: int) -> None:
        """Waits for the expected updates, then expects `count` more."""
        await asyncio.wait_for(self.all.wait(), 60)
        self.expect(count)

    def expect(self, count: int) -> None:
        self.arrived = 0
        self.wanted = count
        self.all.clear()


async def subscribers(notes: Notes, directory: Path, scale: float) -> None:
    """Measures fan-out to 1,000 subscribers on 20 connections, while 100 watch another service."""
    count = int(_SUBSCRIBERS * scale)
    async with start(directory / "subscribers") as stage:
        leader = stage.apis[await stage.leader()]
        instance = instance_of("payment", "payment-1", 3600, 30)
        await leader("Register", pb.RegisterRequest(instance=instance))
        other = instance_of("cart", "cart-1", 3600, 30)
        await leader("Register", pb.RegisterRequest(instance=other))
        channels = [Api(stage.servers[n % 3].endpoint) for n in range(_CHANNELS)]
        crier = _Crier()
        crier.expect(count)
        tasks = []
        for number in range(count + _ELSEWHERE):
            elsewhere = number >= count
            service = "cart" if elsewhere else "payment"
            stream = channels[number % _CHANNELS].watch(
                pb.WatchRequest(
                    service=pb.ServiceName(service=service), subscriber_id=f"s-{number}"
                )
            )
            tasks.append(asyncio.ensure_future(crier.read(stream, elsewhere=elsewhere)))
        try:
            await crier.next(count)
            await asyncio.sleep(_SETTLING_S)
            assert crier.other == _ELSEWHERE, "every subscriber must have received its snapshot"
            crier.other = 0
            took = []
            for change in range(_CHANGES):
                instance.version = f"2.{change}"
                began = time.monotonic()
                await leader("Register", pb.RegisterRequest(instance=instance))
                await asyncio.wait_for(crier.all.wait(), 60)
                took.append(crier.last - began)
                crier.expect(count)
                await asyncio.sleep(0.2)
            name = f"{count} subscribers, {_CHANGES} changes"
            notes.judge(f"{name}: last notified, median, ms", milliseconds(median(took)), 1000)
            notes.judge(f"{name}: last notified, slowest, ms", milliseconds(max(took)), 1000)
            name = f"{_ELSEWHERE} subscribers of another service: messages"
            notes.check(name, crier.other, not crier.other, "none")
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await asyncio.gather(*(channel.close() for channel in channels))
