"""A fork server that runs members until they crash at armed fault points.

    python -m tests.process.faults.fault_child

Each input line is a job in JSON. A job runs in its own process and reports its actions as JSON
lists. The parent prints the last line of each job, ["ended", exit code].

    {"job": "live",   "directory": D, "faults": "wal.after_write=exit:3", "seed": 1}
    {"job": "join",   …}   two members over TCP; the second receives a snapshot
    {"job": "settle", …}   restarts the member, reads everything and stops cleanly
    {"job": "replay", "directory": D, "seed": 123}   WAL and snapshots only, up to entry 123
"""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import os
import random
import signal
import sys
import traceback
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from kvstore.base import faults
from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.data.member_files import MemberFiles
from kvstore.store.member.data.recovery import recover
from kvstore.store.member.host import OsHost
from kvstore.store.member.member import Member
from kvstore.store.peers.network import TcpNetwork
from kvstore.store.statemachine import CommandKind, StateMachine
from kvstore.store.storage.errors import StorageError
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.server.single_member import NoNetwork
from tests.unit.store.member.nodes import get

KEYS = 24
VALUE_BYTES = 1500
CONCURRENCY = 6
"""Number of concurrent writes."""


def emit(*words: Any) -> None:
    """Writes one line unbuffered, because the next step may kill the process."""
    os.write(1, json.dumps(words).encode() + b"\n")


def config(directory: Path, name: str, cluster: dict[str, str], state: str = "new") -> MemberConfig:
    """Returns a config with small limits, so that segments and snapshots occur within a second."""
    url = (cluster[name],)
    return MemberConfig(
        name=name,
        data_dir=directory / name,
        listen_peer_urls=url,
        advertise_peer_urls=url,
        advertise_client_urls=(f"http://{name}:2379",),
        initial_cluster={member: (url,) for member, url in cluster.items()},
        initial_cluster_state=state,
        heartbeat_ms=20,
        election_ms=200,
        wal_segment_bytes=64 * 1024,
        snapshot_catchup_entries=20,
        compaction_sleep_ms=0.0,
    )


def urls_of(directory: Path) -> dict[str, str]:
    """Returns the peer URLs of the two members of `join`, which are stable across restarts."""
    ports = json.loads((directory / "ports").read_text())
    return {name: f"http://127.0.0.1:{port}" for name, port in ports.items()}


def single_node(directory: Path) -> Member:
    return Member(config(directory, "a", {"a": "http://a:2380"}), network=NoNetwork())


# ---- traffic ----------------------------------------------------------------------------------


class Traffic:
    """Writes unique values and reports each request and its acknowledgment."""

    def __init__(self, node: Member, seed: int) -> None:
        self._node = node
        self._rng = random.Random(seed)
        self._seed = seed
        self._serial = 0

    async def burst(self, count: int) -> None:
        for _ in range(0, count, CONCURRENCY):
            await asyncio.gather(*(self._one() for _ in range(CONCURRENCY)))

    async def _one(self) -> None:
        rng = self._rng
        self._serial += 1
        name = f"{self._seed}-{self._serial}"
        kind = rng.random()
        if kind < 0.75:
            effects: dict[str, str | None] = {self._key(): self._value(name)}
            [(key, value)] = effects.items()
            work = CommandKind.PUT, rpc_pb2.PutRequest(key=key.encode(), value=value.encode())
        elif kind < 0.9:
            effects = {self._key(): None}
            [key] = effects
            work = CommandKind.DELETE_RANGE, rpc_pb2.DeleteRangeRequest(key=key.encode())
        else:
            effects = {self._key(): self._value(f"{name}-{part}") for part in range(3)}
            puts = [
                rpc_pb2.RequestOp(
                    request_put=rpc_pb2.PutRequest(key=key.encode(), value=value.encode())
                )
                for key, value in effects.items()
            ]
            work = CommandKind.TXN, rpc_pb2.TxnRequest(success=puts)
        emit(
            "ask", name, {key: value and value.partition(" ")[0] for key, value in effects.items()}
        )
        try:
            result = await self._node.write_async(work[0], work[1].SerializeToString())
        except EtcdError as error:
            emit("failed", name, error.message)
        else:
            emit("ack", name, result.revision)

    def _key(self) -> str:
        return f"k{self._rng.randrange(KEYS):02}"

    @staticmethod
    def _value(name: str) -> str:
        return f"{name} ".ljust(VALUE_BYTES, "v")


async def compact(node: Member, revision: int) -> None:
    if revision <= node.machine.compact_revision:
        return
    request = rpc_pb2.CompactionRequest(revision=revision)
    await node.write_async(CommandKind.COMPACT, request.SerializeToString())
    swept: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    node.maintenance.call_after_sweep(lambda: swept.set_result(None))
    await swept


# ---- jobs -------------------------------------------------------------------------------------


async def live(directory: Path, seed: int) -> None:
    """Runs a short member lifecycle: writes, snapshots, compaction, defragmentation, shutdown."""
    node = single_node(directory)
    try:
        await node.start()
    except StorageError as error:
        emit("did not start", type(error).__name__, str(error))
        return
    await run_until_stopped(node, run_workload(node, seed))
    try:
        await node.stop()
    except StorageError as error:
        emit("did not stop cleanly", type(error).__name__, str(error))


async def run_workload(node: Member, seed: int) -> None:
    await until_async(lambda: node.is_leader)
    traffic = Traffic(node, seed)
    for _ in range(3):
        await traffic.burst(30)
        await attempt(runtime_of(node).snapshots.make())
        await traffic.burst(12)
        await attempt(compact(node, node.revision - 10))
        await attempt(node.maintenance.defragment())
    await traffic.burst(6)


async def attempt(work: Awaitable[Any]) -> None:
    try:
        await work
    except (StorageError, EtcdError) as error:
        emit("refused", type(error).__name__, str(error))


async def join(directory: Path, seed: int) -> None:
    """Adds a second member, which receives a snapshot, and then writes through both."""
    urls = urls_of(directory)
    first = Member(config(directory, "a", {"a": urls["a"]}), network=TcpNetwork())
    await first.start()
    await until_async(lambda: first.leader_id)
    if len(first.machine.members) == 1:
        await Traffic(first, seed).burst(30)
        await first.cluster.add([urls["b"]], False)
    second = Member(config(directory, "b", urls, "existing"), network=TcpNetwork())
    await second.start()
    await until_async(lambda: first.leader_id == second.leader_id != 0)
    await until_async(lambda: second.machine.applied_index >= first.machine.applied_index)
    await asyncio.gather(Traffic(first, seed + 1).burst(12), Traffic(second, seed + 2).burst(12))
    await asyncio.gather(first.stop(), second.stop())


async def settle(directory: Path, seed: int) -> None:
    node = single_node(directory)
    await node.start()
    await until_async(lambda: node.is_leader)
    await report(node, "settled", seed)
    await node.stop()


async def settle_both(directory: Path, seed: int) -> None:
    urls = urls_of(directory)
    first = Member(config(directory, "a", {"a": urls["a"]}), network=TcpNetwork())
    await first.start()
    raft = runtime_of(first).core.raft
    # A single member elects itself and applies its whole log, unless the log adds a second member.
    await until_async(
        lambda: (
            len(first.machine.members) > 1
            or (first.is_leader and first.machine.applied_index == raft.last_index)
        )
    )
    nodes = [first]
    if len(first.machine.members) > 1:
        nodes.append(Member(config(directory, "b", urls, "existing"), network=TcpNetwork()))
        await nodes[1].start()
    await until_async(lambda: first.leader_id)
    await report(first, "settled", seed)
    if len(nodes) == 2:
        emit("both", await until_async(lambda: hashes_at_one_index(*nodes)))
    await asyncio.gather(*(node.stop() for node in nodes))


async def report(node: Member, word: str, seed: int) -> None:
    """Writes one more key to prove that the member works, and reports all data and hashes."""
    everything = await get(node, b"\0", range_end=b"\0")
    pairs = {
        kv.key.decode(): (kv.value.decode().partition(" ")[0], kv.mod_revision)
        for kv in everything.kvs
    }
    revision = node.revision
    put = rpc_pb2.PutRequest(key=b"last", value=b"%d" % seed)
    await node.write_async(CommandKind.PUT, put.SerializeToString())
    emit(word, {"pairs": pairs, "revision": revision, "hashes": await hashes(node)})


async def hashes(node: Member) -> list[int]:
    """Returns the history and state hashes, with the applied index at which they were taken."""
    while True:
        index = node.machine.applied_index
        result = await node.maintenance.hashes.at(0)
        taken = [
            result.hash,
            result.compact_revision,
            await node.maintenance.hashes.of_state(),
            node.revision,
            index,
        ]
        if node.machine.applied_index == index:
            return taken


async def hashes_at_one_index(one: Member, other: Member) -> list[list[int]] | None:
    """Returns None while the applied indexes differ, as when members are publishing attributes."""
    both = [await hashes(one), await hashes(other)]
    return both if both[0][-1] == both[1][-1] else None


def replay(directory: Path, index: int) -> None:
    """Recovers from the WAL and snapshots alone and applies the entries up to `index`."""
    own = config(directory.parent, directory.name, {directory.name: "http://a:2380"})
    files = MemberFiles.lock(own, OsHost())
    wal, start, machine = recover(files, own)
    entries = wal.reader.read(machine.applied_index + 1, index, sys.maxsize)
    assert start.hard_state.commit >= index
    while entries:
        batch = machine.begin(entries[:7], ())
        del entries[:7]
        while not batch.step():
            pass
    emit("replayed", machine_hashes(machine))
    wal.close()
    files.close()


def machine_hashes(machine: StateMachine) -> list[int]:
    view = machine.view()

    def finish(job: Any) -> Any:
        try:
            while True:
                next(job)
        except StopIteration as stop:
            return stop.value

    result = finish(view.hash_kv(0))
    state = finish(view.hash())
    view.close()
    return [result.hash, result.compact_revision, state, machine.revision, machine.applied_index]


async def run_until_stopped(node: Member, work: Awaitable[None]) -> None:
    """Runs `work` until it finishes or the member stops, and reports the reason for a stop."""
    working = asyncio.ensure_future(work)
    ending = asyncio.ensure_future(node.wait_stopped())
    await asyncio.wait((working, ending), return_when=asyncio.FIRST_COMPLETED)
    if ending.done():
        reason = ending.result()
        emit("stopped itself", reason.kind.name, reason.message)
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)
        return
    ending.cancel()
    await working


LIMIT_S = 40
"""A job that takes longer is killed by SIGALRM and fails."""

JOBS: dict[str, Callable[[Path, int], Any]] = {
    "live": live,
    "join": join,
    "settle": settle,
    "settle both": settle_both,
}


def run(job: dict[str, Any]) -> None:
    signal.alarm(LIMIT_S)
    directory = Path(job["directory"])
    logging.disable(logging.CRITICAL)
    if job["job"] == "replay":
        replay(directory, job["seed"])
        return
    if job.get("faults"):
        faults.arm(faults.parse(job["faults"]))
    else:
        faults.install(lambda name: None)  # only counts the fault points reached
    asyncio.run(JOBS[job["job"]](directory, job.get("seed", 0)))
    emit("passed", {name: count for name, count in faults.passed.items() if count})


def main() -> None:
    gc.freeze()  # or every job would copy the pages of all modules
    gc.set_threshold(50_000)
    for line in sys.stdin:
        child = os.fork()
        if child == 0:
            code = 1
            try:
                run(json.loads(line))
                code = 0
            except BaseException:
                emit("error", traceback.format_exc())
            finally:
                os._exit(code)
        _, status = os.waitpid(child, 0)
        emit("ended", os.waitstatus_to_exitcode(status))


if __name__ == "__main__":
    main()
