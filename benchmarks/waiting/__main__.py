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
from typing import Final, TypeAlias

from benchmarks import calls as requests
from benchmarks.generator.clocks import cpu_s
from benchmarks.generator.requests import Method
from benchmarks.registry.command import carry_out, parser
from benchmarks.registry.stage import REGISTRY, Notes
from benchmarks.sides import Kind, Side, kinds
from benchmarks.stats import median_interval, ratios
from benchmarks.waiting.bare import bare_cluster, syncing
from benchmarks.waiting.steps import NOTING, passages_of, steps_of, switches
from kvstore.pb import registry_pb2, rpc_pb2, v3lock_pb2

Once: TypeAlias = Callable[[], object]
"""A function that performs one operation and waits for it."""

_KEYS: Final = 1_000
_IN_A_TURN: Final = 100
_TURNS: Final = 20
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
    return lambda: side.ask(side.leader, method.path, messages[next(numbers) % _KEYS])


def _grant(side: Side) -> int:
    method = requests.grant(_TTL_S)
    answer = side.ask(side.leader, method.path, method.message(0))
    return int(rpc_pb2.LeaseGrantResponse.FromString(answer).ID)


def _lock(side: Side) -> Once:
    request = v3lock_pb2.LockRequest(name=b"lock", lease=_grant(side)).SerializeToString()

    def once() -> None:
        answer = side.ask(side.leader, "/v3lockpb.Lock/Lock", request)
        unlock = v3lock_pb2.UnlockRequest(key=v3lock_pb2.LockResponse.FromString(answer).key)
        side.ask(side.leader, "/v3lockpb.Lock/Unlock", unlock.SerializeToString())

    return once


def _register(side: Side) -> Once:
    """Returns a registration: two calls on etcd, one on kvstore."""
    numbers = count()

    def with_etcd() -> None:
        key, value = b"services/%d" % next(numbers), requests.value_of(100)
        request = rpc_pb2.PutRequest(key=key, value=value, lease=_grant(side))
        side.ask(side.leader, "/etcdserverpb.KV/Put", request.SerializeToString())

    def with_ours() -> None:
        number = next(numbers)
        instance = registry_pb2.Instance(
            name=registry_pb2.InstanceName(service=f"service-{number // 20}", id=str(number)),
            address="10.0.0.1",
            ports=[registry_pb2.Port(name="http", number=8080)],
            ttl_s=_TTL_S,
        )
        request = registry_pb2.RegisterRequest(instance=instance)
        side.ask(side.leader, f"{REGISTRY}/Register", request.SerializeToString())

    return with_etcd if side.kind.name == "etcd" else with_ours


_CALLS: Final = {
    "put": _put,
    "compare and swap": _swap,
    "linearizable read": _read,
    "lock and unlock": _lock,
    "register": _register,
}


# ---- measurements --------------------------------------------------------------------------------


def _in_turns(works: Mapping[str, Once], scale: float) -> dict[str, list[float]]:
    """Returns each operation's mean time per round in µs, after one warm-up round."""
    found: dict[str, list[float]] = {name: [] for name in works}
    in_a_turn = max(1, round(_IN_A_TURN * scale))
    for _ in range(_TURNS + 1):
        for name, once in works.items():
            began = time.perf_counter()
            for _ in range(in_a_turn):
                once()
            found[name].append((time.perf_counter() - began) / in_a_turn * 1e6)
    return {name: times[1:] for name, times in found.items()}


def _start(stack: ExitStack, kind: Kind, directory: Path) -> Side:
    side = stack.enter_context(Side.running(kind, directory, 3))
    side.wake()
    side.fill(_KEYS, 100)
    return side


async def calls(scale: float, notes: Notes, directory: Path) -> None:
    """Compares the latency of kvstore and etcd."""
    with ExitStack() as stack:
        sides = [_start(stack, kind, directory) for kind in kinds()]
        notes.tell("compared with", sides[1].kind.version())
        for name, make in _CALLS.items():
            ours, theirs = _in_turns({side.kind.name: make(side) for side in sides}, scale).values()
            ratio = median_interval(ratios(theirs, ours))
            notes.tell(
                f"{name}: kvstore and etcd, µs", [round(median(ours)), round(median(theirs))]
            )
            rounded = [round(each, 2) for each in (ratio.median, ratio.low, ratio.high)]
            notes.tell(f"{name}: speedup and interval", rounded)


async def limit(scale: float, notes: Notes, directory: Path) -> None:
    """Compares a kvstore put with the latency of the disk and network alone."""
    with ExitStack() as stack:
        works = {
            "disk sync": stack.enter_context(syncing(directory / "synced")),
            "network round trip": stack.enter_context(bare_cluster(None, 0)),
            "three processes that only send and sync": stack.enter_context(
                bare_cluster(directory, 2)
            ),
            "kvstore put": _put(_start(stack, kinds()[0], directory)),
        }
        for name, times in _in_turns(works, scale).items():
            notes.tell(f"{name}, µs", round(median(times)))


async def steps(scale: float, notes: Notes, directory: Path) -> None:
    """Sends sequential puts to instrumented members and reports the time of each step."""
    with ExitStack() as stack:
        side = _start(stack, Kind("kvstore", NOTING), directory)
        put, pids = _put(side), side.pids()
        before = [(cpu_s(pid), switches(pid)) for pid in pids]
        puts = []
        for _ in range(max(1, round(_TURNS * _IN_A_TURN * scale))):
            began = time.perf_counter()
            put()
            puts.append((began, time.perf_counter()))
        used_s = [cpu_s(pid) - was for pid, (was, _) in zip(pids, before, strict=True)]
        slept = [switches(pid) - was for pid, (_, was) in zip(pids, before, strict=True)]
        leader, *followers = (passages_of(side.leader.directory, pid) for pid in pids)
    for name, since_s in steps_of(puts, leader, followers).items():
        notes.tell(f"{name} after, µs", round(since_s * 1e6))
    notes.tell("CPU of leader and followers, µs", [round(s / len(puts) * 1e6) for s in used_s])
    notes.tell("wake-ups of leader and followers", [round(each / len(puts), 1) for each in slept])


_MEASUREMENTS: Final = {each.__name__: each for each in (calls, limit, steps)}


def main() -> int:
    options = parser("benchmarks.waiting", __doc__, _MEASUREMENTS).parse_args()
    works = {name: partial(_MEASUREMENTS[name], options.scale) for name in options.only}
    return carry_out(options, works)


if __name__ == "__main__":
    sys.exit(main())
