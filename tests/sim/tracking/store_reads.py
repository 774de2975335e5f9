"""Reads a process's store synchronously, bypassing the request queue."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kvstore.errors import EtcdError, detach
from kvstore.pb.rpc_pb2 import RangeRequest, RangeResponse
from kvstore.store.statemachine.jobs import run
from tests.linear.history import KV
from tests.sim.tracking.internals import is_readable, peek_view

if TYPE_CHECKING:
    from tests.sim.process import Process

__all__ = ("kv_hash", "pairs_at", "read_error_at", "running", "state_hash")


def running(processes: Any) -> list[Process]:
    """Returns the processes whose stores can be read now."""
    return [p for p in processes.values() if not p.outdated and is_readable(p)]


def _all_at(p: Process, revision: int) -> RangeResponse:
    with peek_view(p.machine) as view:
        result = run(
            view.range(RangeRequest(key=b"\0", range_end=b"\0", revision=max(revision, 0)))
        )
        return RangeResponse.FromString(result.body)


def pairs_at(p: Process, revision: int) -> dict[bytes, KV]:
    """Returns all key-value pairs at a revision. Raises EtcdError if it cannot be read."""
    return {
        kv.key: KV(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)
        for kv in _all_at(p, revision).kvs
    }


def read_error_at(p: Process, revision: int) -> EtcdError | None:
    """Returns the error from reading at a revision, or None if the read succeeds."""
    try:
        _all_at(p, revision)
    except EtcdError as error:
        detach(error)
        return error
    return None


def state_hash(p: Process) -> int:
    """Returns the product's hash of the applied state."""
    with peek_view(p.machine) as view:
        return run(view.hash())


def kv_hash(p: Process, revision: int = 0) -> tuple[int, int, int]:
    """Returns (hash, compact revision, revision), as used in the corruption check."""
    with peek_view(p.machine) as view:
        result = run(view.hash_kv(revision))
        return result.hash, result.compact_revision, result.hash_revision
