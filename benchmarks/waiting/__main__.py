"""Measures the latency of one sequential client on a three-member cluster.

    python -m benchmarks.waiting                          # about a minute
    KVSTORE_BUILD=compiled python -m benchmarks.waiting --only steps

`calls` alternates between kvstore and etcd in short rounds, so that changes in the host's speed
affect both. `limit` measures the disk and network alone. `steps` traces a put across the members.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path
from statistics import median
from typing import Final

from benchmarks import calls as requests
from benchmarks.generator.clocks import cpu_s
from benchmarks.generator.requests import Method
from benchmarks.registry.command import parser, run_measurements
from benchmarks.registry.harness import REGISTRY, Report
from benchmarks.sides import Kind, Side, kinds
from benchmarks.stats import median_interval, ratios
from benchmarks.waiting.bare import bare_cluster, syncing
from benchmarks.waiting.steps import INSTRUMENTED_COMMAND, steps_of, switches, timestamps_of
from kvstore.pb import registry_pb2, rpc_pb2, v3lock_pb2

type Once = Callable[[], object]
"""A function that performs one operation and waits for it."""

_KEYS: Final = 1_000
_CALLS_PER_ROUND: Final = 100
_ROUNDS: Final = 20
_TTL_S: Final = 3_600


# ---- operations ----------------------------------------------------------------------------------


def _put(side: Side) -> Once:
    return _with_each_key(side, requests.put(100))


def _swap(side: Side) -> Once:
    return _with_each_key(side, requests.compare_and_put(100))


def _read(side: Side) -> Once:
    return _with_each_key(side, requests.range_keys())


def _with_each_key(side: Side, method: Method) -> Once:
    messages, numbers = [method.message(key) for key in range(_KEYS)], count()
    return lambda: side.call(side.leader, method.path, messages[next(numbers) % _KEYS])


def _grant(side: Side) -> int:
    method = requests.grant(_TTL_S)
    response = side.call(side.leader, method.path, method.message(0))
    return int(rpc_pb2.LeaseGrantResponse.FromString(response).ID)


def _lock(side: Side) -> Once:
    request = v3lock_pb2.LockRequest(name=b"lock", lease=_grant(side)).SerializeToString()

    def once() -> None:
        response = side.call(side.leader, "/v3lockpb.Lock/Lock", request)
        unlock = v3lock_pb2.UnlockRequest(key=v3lock_pb2.LockResponse.FromString(response).key)
        side.call(side.leader, "/v3lockpb.Lock/Unlock", unlock.SerializeToString())

    return once


def _register(side: Side) -> Once:
    """Returns a registration: two calls on etcd, one on kvstore."""
    numbers = count()

    def with_etcd() -> None:
        key, value = b"services/%d" % next(numbers), requests.value_of(100)
        request = rpc_pb2.PutRequest(key=key, value=value, lease=_grant(side))
        side.call(side.leader, "/etcdserverpb.KV/Put", request.SerializeToString())

    def with_ours() -> None:
        number = next(numbers)
        instance = registry_pb2.Instance(
            name=registry_pb2.InstanceName(service=f"service-{number // 20}", id=str(number)),
            address="10.0.0.1",
            ports=[registry_pb2.Port(name="http", number=8080)],
            ttl_s=_TTL_S,
        )
        request = registry_pb2.RegisterRequest(instance=instance)
        side.call(side.leader, f"{REGISTRY}/Register", request.SerializeToString())

    return with_etcd if side.kind.name == "etcd" else with_ours


_CALLS: Final = {
    "put": _put,
    "compare and swap": _swap,
    "linearizable read": _read,
    "lock and unlock": _lock,
    "register": _register,
}


# ---- measurements --------------------------------------------------------------------------------


def _alternate(operations: Mapping[str, Once], scale: float) -> dict[str, list[float]]:
    """Returns each operation's mean time per round in µs, after one warm-up round."""
    found: dict[str, list[float]] = {name: [] for name in operations}
    calls_per_round = max(1, round(_CALLS_PER_ROUND * scale))
    for _ in range(_ROUNDS + 1):
        for name, once in operations.items():
            began = time.perf_counter()
            for _ in range(calls_per_round):
                once()
            found[name].append((time.perf_counter() - began) / calls_per_round * 1e6)
    return {name: times[1:] for name, times in found.items()}


def _start(stack: ExitStack, kind: Kind, directory: Path) -> Side:
    side = stack.enter_context(Side.running(kind, directory, 3))
    side.resume()
    side.fill(_KEYS, 100)
    return side


async def calls(scale: float, notes: Report, directory: Path) -> None:
    """Compares the latency of kvstore and etcd."""
    with ExitStack() as stack:
        sides = [_start(stack, kind, directory) for kind in kinds()]
        notes.record("compared with", sides[1].kind.version())
        for name, make in _CALLS.items():
            ours, theirs = _alternate(
                {side.kind.name: make(side) for side in sides}, scale
            ).values()
            ratio = median_interval(ratios(theirs, ours))
            notes.record(
                f"{name}: kvstore and etcd, µs", [round(median(ours)), round(median(theirs))]
            )
            rounded = [round(each, 2) for each in (ratio.median, ratio.low, ratio.high)]
            notes.record(f"{name}: speedup and interval", rounded)


async def limit(scale: float, notes: Report, directory: Path) -> None:
    """Compares a kvstore put with the latency of the disk and network alone."""
    with ExitStack() as stack:
        operations = {
            "disk sync": stack.enter_context(syncing(directory / "synced")),
            "network round trip": stack.enter_context(bare_cluster(None, 0)),
            "three processes that only send and sync": stack.enter_context(
                bare_cluster(directory, 2)
            ),
            "kvstore put": _put(_start(stack, kinds()[0], directory)),
        }
        for name, times in _alternate(operations, scale).items():
            notes.record(f"{name}, µs", round(median(times)))


async def steps(scale: float, notes: Report, directory: Path) -> None:
    """Sends sequential puts to instrumented members and reports the time of each step."""
    with ExitStack() as stack:
        side = _start(stack, Kind("kvstore", INSTRUMENTED_COMMAND), directory)
        put, pids = _put(side), side.pids()
        before = [(cpu_s(pid), switches(pid)) for pid in pids]
        puts = []
        for _ in range(max(1, round(_ROUNDS * _CALLS_PER_ROUND * scale))):
            began = time.perf_counter()
            put()
            puts.append((began, time.perf_counter()))
        used_s = [cpu_s(pid) - was for pid, (was, _) in zip(pids, before, strict=True)]
        slept = [switches(pid) - was for pid, (_, was) in zip(pids, before, strict=True)]
        leader, *followers = (timestamps_of(side.leader.directory, pid) for pid in pids)
    for name, since_s in steps_of(puts, leader, followers).items():
        notes.record(f"{name} after, µs", round(since_s * 1e6))
    notes.record("CPU of leader and followers, µs", [round(s / len(puts) * 1e6) for s in used_s])
    notes.record("wake-ups of leader and followers", [round(each / len(puts), 1) for each in slept])


_MEASUREMENTS: Final = {each.__name__: each for each in (calls, limit, steps)}


def main() -> int:
    options = parser("benchmarks.waiting", __doc__, _MEASUREMENTS).parse_args()
    operations = {name: partial(_MEASUREMENTS[name], options.scale) for name in options.only}
    return run_measurements(options, operations)


if __name__ == "__main__":
    sys.exit(main())
