"""Builds a member's data directory and reads it intact, with a flipped bit, or after recovery.

As a script, it reads one JSON command per line and prints one line for each. It forks per command,
because LMDB can crash or loop forever on corrupt pages.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import signal
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

from kvstore.errors import EtcdError
from kvstore.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.data.member_files import MemberFiles
from kvstore.store.member.data.recovery import apply_log, recover
from kvstore.store.member.host import OsHost
from kvstore.store.statemachine import CommandKind, StateMachine, StateView, encode, run
from kvstore.store.statemachine.membership import MemberRecord
from kvstore.store.storage.errors import StorageError
from kvstore.store.storage.layout import Layout
from kvstore.store.storage.wal.log import WalIdentity
from raft.types import Entry, EntryKind, HardState
from tests.sim.prng import Prng
from tests.support.faults.corruption import flip

__all__ = ("NOTICED", "Reading", "build", "read_all")

HASH: Final = "the hash that members compare"
STATE_HASH: Final = "hash of the whole state"
NOTICED: Final = "noticed"

_CPU_LIMIT_S: Final = 10
"""A CPU time limit: an infinite loop exhausts it, but waiting for other processes does not."""
_COMPACTED: Final = 300
_KEYS: Final = 250
_CLUSTER, _MEMBER = 0xC, 0xA

Reading = dict[str, Any]
"""Everything that clients can read or members compare, by name."""


def _config(directory: Path) -> MemberConfig:
    url = ("http://localhost:2380",)
    return MemberConfig(
        name="a",
        data_dir=directory,
        listen_peer_urls=url,
        advertise_peer_urls=url,
        advertise_client_urls=(),
        initial_cluster={},
        wal_segment_bytes=256 * 1024,
        snapshot_catchup_entries=50,
    )


def build(directory: Path) -> None:
    """Creates the data directory of a cleanly stopped member, with records in every table."""
    config = _config(directory)
    files = MemberFiles.lock(config, OsHost())
    files.begin_bootstrap()
    machine = StateMachine(files.open_store(), files.machine_config)
    machine.bootstrap([MemberRecord(_MEMBER, "a")], index=1, term=1)
    files.write_snapshot(_CLUSTER)
    wal = files.create_log(WalIdentity(_CLUSTER, _MEMBER), (1, 1), HardState(1, _MEMBER, 1))
    index = 1
    for number, (kind, request) in enumerate(_requests()):
        index += 1
        data = encode(kind, number + 1, request.SerializeToString())
        entries = [Entry(index, 1, EntryKind.NORMAL, data)]
        wal.write(wal.encode(HardState(1, _MEMBER, index), entries), False)
        batch = machine.begin(entries, ())
        while not batch.step():
            pass
        if number == 600:
            files.write_snapshot(_CLUSTER)
    while not machine.sweep():
        pass
    wal.close()
    files.close(clean=True)


def _requests() -> Iterator[tuple[CommandKind, Any]]:
    prng = Prng(3)
    for lease in range(1, 30):
        yield CommandKind.LEASE_GRANT, LeaseGrantRequest(ID=lease, TTL=1000 + lease)
    for number in range(900):
        key = _key(prng.below(_KEYS))
        size = prng.weighted(((12, 40), (2, 700), (1, 9000)))
        value = (b"value %d of " % number + key[:20] + b" ") * size
        lease = 1 + prng.below(29) if prng.chance(1, 3) else 0
        put = PutRequest(key=key, value=value[:size], lease=lease)
        kind = prng.below(10)
        if kind == 0:
            yield CommandKind.DELETE_RANGE, DeleteRangeRequest(key=key)
        elif kind == 1:
            other = PutRequest(key=_key(prng.below(_KEYS)) + b"/txn", value=b"in same txn")
            parts = [RequestOp(request_put=put), RequestOp(request_put=other)]
            yield CommandKind.TXN, TxnRequest(success=parts)
        else:
            yield CommandKind.PUT, put
        if number == 500:
            yield CommandKind.COMPACT, CompactionRequest(revision=_COMPACTED)


def _key(number: int) -> bytes:
    """Returns a key. Some exceed LMDB's maximum key size."""
    return b"key %03d" % number + (b" long" * 120 if number % 25 == 0 else b"")


def read_all(machine: StateMachine) -> Reading:
    """Performs all kinds of client reads at several revisions and computes the member hashes.

    The reads are independent. One that fails on corruption is recorded as NOTICED.
    """
    reading: Reading = {"revision": machine.revision, "compact": machine.compact_revision}
    for name, read in _readings(machine):
        try:
            with machine.view() as view:
                reading[name] = read(view)
        except StorageError:
            reading[name] = NOTICED
        except EtcdError as error:
            reading[name] = f"refused: {error}"
    return json.loads(json.dumps(reading))  # type: ignore[no-any-return]


def _readings(machine: StateMachine) -> Iterator[tuple[str, Callable[[StateView], Any]]]:
    for number in range(_KEYS):
        for key in (_key(number), _key(number) + b"/txn"):
            for revision in (0, _COMPACTED + 100):
                point = RangeRequest(key=key, revision=revision)
                name = f"get of {key[:16]!r}, {len(key)} bytes, at {revision}"
                yield name, lambda view, point=point: _digest(run(view.range(point)).body)
    for revision in (0, _COMPACTED, _COMPACTED + 100, _COMPACTED + 300):
        for count in (False, True):
            span = RangeRequest(key=b"\0", range_end=b"\0", revision=revision, count_only=count)
            name = f"{'count' if count else 'range'} at {revision}"
            yield name, lambda view, span=span: _digest(run(view.range(span)).body)
    for lease in range(1, 30):
        name = f"keys of lease {lease}"
        yield name, lambda view, lease=lease: [key.hex() for key in run(view.lease_keys(lease))]
    stop = machine.revision + 1
    yield "changes", lambda view: _digest(repr(list(view.changes(_COMPACTED + 1, stop))).encode())
    leases = sorted((lease.id, lease.ttl_s) for lease in machine.leases.values())
    yield "leases", lambda view: leases
    yield "members", lambda view: sorted(machine.members)
    yield HASH, lambda view: run(view.hash_kv(0)).hash
    yield STATE_HASH, lambda view: run(view.hash())


def _digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=8).hexdigest()


def _read(directory: Path, bit: int | None = None) -> Reading:
    """Returns what a running member serves after a bit of its store has flipped."""
    files = MemberFiles.lock(_config(directory), OsHost())
    assert files.store_trusted()
    store = files.open_store()
    if bit is not None:
        flip(Layout(directory).store, *divmod(bit, 8))
    try:
        machine = StateMachine(store, files.machine_config)
    except StorageError as error:
        return {"outcome": "refused", "why": f"{type(error).__name__}: {error}"}
    reading = read_all(machine)
    if NOTICED in reading.values():
        files.quarantine_store("corrupt")
    return {"outcome": "read", "reading": reading}


def _restart(directory: Path) -> Reading:
    """Returns what a member serves after a full startup with recovery."""
    config = _config(directory)
    files = MemberFiles.lock(config, OsHost())
    wal, start, machine = recover(files, config)
    left = start.base[0] - machine.applied_index
    apply_log(machine, wal.reader, start.base[0])
    while not machine.sweep():
        pass
    return {"outcome": "read", "reading": read_all(machine), "applied again": left}


def _in_a_child(command: dict[str, Any]) -> Reading:
    """Runs a command in a child process, which may crash."""
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(reading)
        signal.setitimer(signal.ITIMER_PROF, _CPU_LIMIT_S)
        try:
            do = {"read": partial(_read, bit=command["bit"]), "restart": _restart}[command["do"]]
            result = do(Path(command["directory"]))
        except BaseException as error:
            result = {"outcome": "failed", "why": f"{type(error).__name__}: {error}"}
        with os.fdopen(writing, "w") as pipe:
            json.dump(result, pipe)
        os._exit(0)
    os.close(writing)
    with os.fdopen(reading) as pipe:
        text = pipe.read()
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if status == 0 and text:
        return json.loads(text)  # type: ignore[no-any-return]
    if status == -signal.SIGPROF:
        return {"outcome": "hung"}
    return {"outcome": "crashed", "why": signal.Signals(-status).name}


if __name__ == "__main__":
    logging.disable()
    for line in sys.stdin:
        print(json.dumps(_in_a_child(json.loads(line))), flush=True)
