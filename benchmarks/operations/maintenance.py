"""Measures compaction, paginated reads and backups on a serving cluster.

CPU times are summed over all members.
"""

from __future__ import annotations

import random
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from benchmarks import calls
from benchmarks.background import Background
from benchmarks.generator.clocks import cpu_s
from benchmarks.generator.jobs import Job
from benchmarks.generator.requests import Method, key_of
from benchmarks.generator.steady import END
from benchmarks.operations.sizes import Sizes, steady_puts
from benchmarks.sides import Side, StoreError, generate
from kvstore.pb import rpc_pb2

__all__ = ("backup", "compact", "compaction", "idle_rate", "page", "put_again")

PAGES: Final = 20
PAGE_KEYS: Final = 500
SETTLE_S: Final = 0.3
"""How long to wait after a write for its background work to finish."""
QUIET_S: Final = 1.0
QUIET_SHARE: Final = 0.1
"""Members are idle once they exceed their baseline by less than this fraction of a core."""
_SCATTERS: Final = 16
"""The number of transaction templates, each with a different set of scattered keys."""


def compaction(side: Side, sizes: Sizes) -> dict[str, float]:
    """Measures compaction of new keys, of randomly updated keys, and under write load."""
    side.fill(sizes.keys, sizes.value_bytes)
    idle = idle_rate(side)
    new_s = compact(side, sizes, idle)
    put_again(side, sizes, sizes.keys * sizes.updates, 1)
    again_s = compact(side, sizes, idle)
    put_again(side, sizes, sizes.keys * sizes.updates, 2)
    with Background(steady_puts(side, sizes, sizes.keys)) as writer:
        writer.send("before")
        time.sleep(QUIET_S)
        writer.send("during")
        _request_compaction(side, sizes)
        writer.send("after")
        puts = writer.finish(END)
    return {
        "CPU s, new keys": new_s,
        f"CPU s, {sizes.updates} updates per key": again_s,
        "p99 ms of puts before": puts.extra["p99_before"],
        "p99 ms of puts during": puts.extra["p99_during"],
    }


def page(side: Side, sizes: Sizes) -> dict[str, float]:
    """Measures reading the first page of all keys, with the total count, after a write."""
    side.fill(sizes.keys, sizes.value_bytes)
    # `fill` writes whole batches, so there may be more keys.
    request = rpc_pb2.RangeRequest(key=key_of(0), range_end=key_of(sizes.keys), limit=PAGE_KEYS)
    message = request.SerializeToString()
    took = []
    for number in range(PAGES):
        put = calls.put(sizes.value_bytes).message(number * sizes.keys // PAGES)
        side.call(side.leader, "/etcdserverpb.KV/Put", put)
        time.sleep(SETTLE_S)
        before = _exact_cpu_s(side)
        response = rpc_pb2.RangeResponse.FromString(
            side.call(side.leader, "/etcdserverpb.KV/Range", message)
        )
        took.append(_exact_cpu_s(side) - before)
        if response.count != sizes.keys:
            raise StoreError(
                f"{side.kind.name} reports {response.count:,} keys, expected {sizes.keys:,}"
            )
    return {"CPU ms, median": statistics.median(took) * 1000, "CPU ms, first": took[0] * 1000}


def backup(side: Side, sizes: Sizes) -> dict[str, float]:
    """Measures downloading a backup of the entire store at full speed."""
    side.fill(sizes.keys, sizes.value_bytes)
    job = Job(
        kind="reading",
        ports=[side.leader.client_port],
        connections=1,
        inflight=1,
        seconds=0,
        warmup_s=0,
        pids=side.pids(),
    )
    with Background(job) as reader:
        done = reader.finish("go", within_s=sizes.timeout_s)
    if done.failures or done.received_bytes < sizes.keys * sizes.value_bytes:
        raise StoreError(f"{side.kind.name}: incomplete backup: {done.failures}")
    return {
        "seconds": done.seconds,
        "CPU s": sum(done.server_cpu_s),
        "MB": done.received_bytes / 1_000_000,
    }


def put_again(side: Side, sizes: Sizes, puts: int, seed: int) -> None:
    """Overwrites existing keys `puts` times, in scattered order."""
    count = calls.load_batch(sizes.value_bytes)
    requests = max(puts // count, 1)
    spread = min(requests, sizes.keys // 2)
    pick = random.Random(seed)
    batch = calls.load(sizes.value_bytes)
    for _ in range(-(-requests // spread)):
        methods = [
            Method(
                batch.path,
                batch.parts,
                tuple(pick.sample(range(sizes.keys - spread), count)),
                batch.writes,
            ).to_json()
            for _ in range(_SCATTERS)
        ]
        done = generate(
            Job(
                kind="unary",
                ports=[side.leader.client_port],
                connections=4,
                inflight=16,
                seconds=900,
                warmup_s=0,
                methods=methods,
                keys=spread,
                seed=pick.randrange(1 << 30),
                step=1,
            )
        )
        if done.failures:
            raise StoreError(f"{side.kind.name}: some puts failed: {done.failures}")


def compact(side: Side, sizes: Sizes, idle: float) -> float:
    """Compacts and returns the CPU seconds used above the idle baseline until all are idle."""
    pids = side.pids()
    began, before = time.monotonic(), _sum(pids, cpu_s)
    _request_compaction(side, sizes)
    while True:
        at, used = time.monotonic(), _sum(pids, cpu_s)
        time.sleep(QUIET_S)
        if _sum(pids, cpu_s) - used < (idle + QUIET_SHARE) * QUIET_S:
            return max(used - before - idle * (at - began), 0.0)
        if at - began > sizes.timeout_s:
            raise StoreError(f"{side.kind.name} is still busy after {sizes.timeout_s:.0f} s")


def _request_compaction(side: Side, sizes: Sizes) -> None:
    """Requests a physical compaction and waits for the leader to finish it."""
    request = rpc_pb2.CompactionRequest(revision=side.revision(), physical=True)
    path = "/etcdserverpb.KV/Compact"
    side.call(side.leader, path, request.SerializeToString(), sizes.timeout_s)


def idle_rate(side: Side) -> float:
    """Returns the CPU seconds per second that the members use without load."""
    time.sleep(2 * QUIET_S)
    pids = side.pids()
    before = _sum(pids, cpu_s)
    time.sleep(2 * QUIET_S)
    return (_sum(pids, cpu_s) - before) / (2 * QUIET_S)


def _exact_cpu_s(side: Side) -> float:
    """Returns the members' CPU time from the scheduler, which is finer than `cpu_s`."""
    return _sum(side.pids(), _scheduled_s)


def _scheduled_s(pid: int) -> float:
    nanoseconds = 0
    for task in Path(f"/proc/{pid}/task").iterdir():
        nanoseconds += int((task / "schedstat").read_text().split()[0])
    return nanoseconds / 1e9


def _sum(pids: list[int], of: Callable[[int], float]) -> float:
    return sum(map(of, pids))
