"""A client that saves backups through the Snapshot RPC, from any member at any moment.

Only the export of the LMDB file is replaced: a simulated member streams an image of its store's
last commit. Invariant I58 checks the content.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2
from kvstore.store.statemachine import StateMachine
from kvstore.store.statemachine.jobs import run
from kvstore.store.storage.snapshot_stream import SnapshotStream
from tests.linear.history import KV
from tests.sim.host import MemoryImage
from tests.sim.networking.client_network import ServerStream
from tests.sim.tracking.canonical_history import kv_of
from tests.sim.workloads.clients import Clients, Script, Sleep, Wait, run_script
from tests.sim.world import MS
from tests.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from tests.sim.process import Process

__all__ = ("Backup", "start_backups")

_SNAPSHOT: Final = "/etcdserverpb.Maintenance/Snapshot"


@dataclass(frozen=True, slots=True)
class Backup:
    """The content of a successfully saved backup."""

    requested_ns: int
    warning: str
    index: int
    revision: int
    pairs: dict[bytes, KV]
    leases: frozenset[int]


def _stream_image(files: Any) -> SnapshotStream:
    chunks: list[bytes] = []
    with closing(files.store.read()) as txn:
        files.store.copy_into(txn, chunks.append)
    return SnapshotStream(MemoryImage(chunks))


def start_backups(clients: Clients) -> None:
    """Starts the backup client if the seed enables backups."""
    if clients.cluster.params.backups:
        run_script(clients.cluster.world, clients.client_network, _save_repeatedly(clients))


def _save_repeatedly(clients: Clients) -> Script:
    world = clients.cluster.world
    rng = world.prng.fork("backups")
    while not clients.stopped:
        process = clients.random_process(rng)
        if process.serving and not process.outdated:
            yield Wait(partial(_save, clients, process))
        yield Sleep(rng.between(1, 1_500) * MS)


def _save(clients: Clients, process: Process, resume: Callable[[Any], None]) -> None:
    world, running = clients.cluster.world, process.runtime
    assert running is not None, "a serving member must be running"
    files: Any = running.opened.files
    files.stream_backup = lambda _time_marks: _stream_image(files)
    requested_ns, incarnation = world.now_ns, process.incarnation
    responses: list[rpc_pb2.SnapshotResponse] = []

    def received(message: bytes) -> None:
        responses.append(rpc_pb2.SnapshotResponse.FromString(message))

    def ended(error: EtcdError | None) -> None:
        # The checksum follows the last chunk. Without it, the connection was lost.
        complete = len(responses) > 1 and not responses[-2].remaining_bytes
        if error is None and complete and process.incarnation == incarnation:
            backup = _load(requested_ns, responses)
            world.log(f"backup of {process.name} at revision {backup.revision} {backup.warning}")
            world.fire("backup saved with a warning" if backup.warning else "backup saved")
            world.notify("backup_saved", process, backup)
        resume(None)

    ServerStream(clients.client_network, process, _SNAPSHOT, b"", received, ended)


def _load(requested_ns: int, responses: list[rpc_pb2.SnapshotResponse]) -> Backup:
    machine = StateMachine(
        MemoryStore.from_image(StateMachine.TABLES, [r.blob for r in responses[:-1]])
    )
    with machine.view() as view:
        body = run(view.range(rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0"))).body
    kvs = rpc_pb2.RangeResponse.FromString(body).kvs
    return Backup(
        requested_ns,
        responses[-1].warning,
        machine.applied_index,
        machine.revision,
        {kv.key: kv_of(kv.SerializeToString()) for kv in kvs},
        frozenset(machine.leases),
    )
