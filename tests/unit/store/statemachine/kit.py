"""A test bench that applies commands to a state machine on either kind of store."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from importlib import import_module
from types import ModuleType
from typing import Any

from kvstore.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from kvstore.store.statemachine import (
    ApplyBatch,
    ApplyResult,
    CommandKind,
    Principal,
    StateMachine,
    StateMachineConfig,
    encode,
    run,
)
from kvstore.store.statemachine.command import encode_as
from kvstore.store.statemachine.compaction.sweep import keep_hash
from kvstore.store.storage.store import Store
from raft.types import ConfChange, Entry, EntryKind

__all__ = ("Bench", "force_key_sweep", "finish", "tiny_slices")

KINDS = {
    PutRequest: CommandKind.PUT,
    DeleteRangeRequest: CommandKind.DELETE_RANGE,
    TxnRequest: CommandKind.TXN,
    CompactionRequest: CommandKind.COMPACT,
    LeaseGrantRequest: CommandKind.LEASE_GRANT,
    LeaseRevokeRequest: CommandKind.LEASE_REVOKE,
}


def finish(batch: ApplyBatch, max_ops: int = 512) -> ApplyBatch:
    """Steps a batch to completion."""
    while not batch.step(max_ops):
        pass
    return batch


Setting = tuple[ModuleType, str]


def _resolve(values: dict[str, int]) -> dict[Setting, int]:
    """Resolves "module.name" keys to (state machine module, name) pairs."""
    parts = ((name.rsplit(".", 1), value) for name, value in values.items())
    return {
        (import_module(f"kvstore.store.statemachine.{module}"), name): value
        for (module, name), value in parts
    }


_TINY = _resolve(
    {
        "reads.key_counts.COUNT_SEGMENT_KEYS": 2,
        "reads.key_counts.SLICE_COUNTED": 2,
        "mvcc.STALE_RUN": 1,
        "reads.ranges.RANGE_CACHE_KEYS": 1,
        "reads.ranges.SLICE_RECORDS": 2,
        "reads.ranges.SLICE_VALUES": 2,
        "txn.SLICE_OPERATIONS": 1,
        "txn.SLICE_VALUES": 1,
        "write_txn.SLICE_DELETES": 1,
        "leases.SLICE_DELETES": 1,
        "consul.locks.SLICE_DELETES": 1,
        "batch.SLICE_BATCH": 1,
        "leases.SLICE_RECORDS": 1,
        "hashing.SLICE_RECORDS": 1,
        "hashing.SLICE_VALUES": 1,
    }
)


_ALONG_KEYS = _resolve(
    {
        "compaction.key_sweep.KEY_SWEEP_LISTED": 3,
        "compaction.key_sweep.KEY_SWEEP_LOOKS": 1,
        "compaction.key_sweep.KEY_SWEEP_REMOVALS": 1,
        "compaction.key_sweep.KEY_SWEEP_VERSIONS": 0,
        "compaction.key_sweep.REMOVAL_LOOKS": 1000,
        "compaction.key_sweep._LIST_ITEMS": 2,
        "compaction.key_sweep._SORTED": 2,
    }
)


@contextmanager
def _changed(values: dict[Setting, int]) -> Iterator[None]:
    """Overrides module constants. `patch` is too slow for thousands of uses in property tests."""
    before = [(module, name, getattr(module, name)) for module, name in values]
    for (module, name), value in values.items():
        setattr(module, name, value)
    try:
        yield
    finally:
        for setting in before:
            setattr(*setting)


def tiny_slices() -> AbstractContextManager[None]:
    """Shrinks slices to one or two records, so that small histories cross every boundary."""
    return _changed(_TINY)


def force_key_sweep() -> AbstractContextManager[None]:
    """Forces the key-order sweep that large stores use, with very small steps."""
    return _changed(_ALONG_KEYS)


class Bench:
    """A state machine with a single-term log that grows with each request."""

    def __init__(self, store: Store, config: StateMachineConfig | None = None) -> None:
        self.store = store
        self.config = config
        self.machine = StateMachine(store, config)
        self.term = 1
        self.principal: Principal | None = None
        """The principal of applied commands; None to leave them unwrapped."""
        self.last: ApplyBatch | None = None

    def reopen(self) -> None:
        """Simulates a restart by opening a new state machine on the same store."""
        self.machine = StateMachine(self.store, self.config)

    def entry(self, request: Any, request_id: int = 1, kind: CommandKind | None = None) -> Entry:
        """Returns the next log entry for a protobuf request, bytes with a kind, or a ConfChange."""
        index = self.machine.applied_index + 1
        if isinstance(request, ConfChange):
            return Entry(index, self.term, EntryKind.CONF_CHANGE, request.encode())
        payload = request if isinstance(request, bytes) else request.SerializeToString()
        kind = kind or KINDS[type(request)]
        if self.principal is None:
            data = encode(kind, request_id, payload)
        else:
            data = encode_as(self.principal.packed, kind, request_id, payload)
        return Entry(index, self.term, EntryKind.NORMAL, data)

    def apply(
        self,
        request: Any,
        kind: CommandKind | None = None,
        *,
        waiting: Container[int] | None = None,
    ) -> ApplyResult:
        """Applies one request as its own batch, which is saved in `last`."""
        self.last = finish(self.machine.begin([self.entry(request, 1, kind)], waiting))
        return self.last.results[0]

    def apply_all(self, requests: Iterable[Any], max_ops: int = 512) -> list[ApplyResult]:
        """Applies requests as one batch."""
        entries = []
        for offset, request in enumerate(requests):
            entry = self.entry(request, offset + 1)
            entries.append(entry._replace(index=entry.index + offset))
        self.last = finish(self.machine.begin(entries), max_ops)
        return self.last.results

    def put(self, key: bytes, value: bytes = b"", **fields: Any) -> ApplyResult:
        return self.apply(PutRequest(key=key, value=value, **fields))

    def delete(self, key: bytes, range_end: bytes = b"", **fields: Any) -> ApplyResult:
        return self.apply(DeleteRangeRequest(key=key, range_end=range_end, **fields))

    def txn(self, request: TxnRequest) -> TxnResponse:
        """Applies a transaction that must succeed. The response has no header."""
        result = self.apply(request)
        assert result.error is None, result.error
        return TxnResponse.FromString(result.body)

    def compact(self, revision: int, *, keep: bool = False) -> ApplyResult:
        """Compacts at `revision`. With `keep`, the hash at that revision is retained."""
        request = CompactionRequest(revision=revision).SerializeToString()
        return self.apply(keep_hash(request) if keep else request, CommandKind.COMPACT)

    def sweep(self, max_revisions: int = 500) -> None:
        while not self.machine.sweep(max_revisions):
            pass

    def range(self, key: bytes, range_end: bytes = b"", **fields: Any) -> RangeResponse:
        """Reads the committed state. The response has no header."""
        with self.machine.view() as view:
            request = RangeRequest(key=key, range_end=range_end, **fields)
            return RangeResponse.FromString(run(view.range(request)).body)

    def pairs(self, revision: int = 0) -> dict[bytes, bytes]:
        """Returns all keys and values at a revision."""
        response = self.range(b"\0", b"\0", revision=revision)
        return {kv.key: kv.value for kv in response.kvs}

    def hash_kv(self, revision: int = 0) -> int:
        with self.machine.view() as view:
            return run(view.hash_kv(revision)).hash

    def hash(self) -> int:
        with self.machine.view() as view:
            return run(view.hash())
