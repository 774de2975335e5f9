"""Estimates the cost of ZooKeeper writes before they are proposed.

A node's data and its ACL share one value. Setting either copies the other, and every operation may
read both, so the size of a request says little about its cost.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from kvstore.store.statemachine.estimates import Estimate
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.limits import SLICE_BYTES, SLICE_OPERATIONS
from kvstore.store.statemachine.quota import PUT_OVERHEAD_BYTES
from kvstore.store.statemachine.znodes.acls import ACL_ENTRY_WORK
from kvstore.store.statemachine.znodes.paths import Keys
from kvstore.store.statemachine.znodes.records import BUILT_IN, read_node
from kvstore.store.statemachine.znodes.transaction import WRITE_BYTES_MAX
from kvstore.store.statemachine.znodes.types import (
    OPEN_ACL,
    Acl,
    Create,
    Delete,
    Identity,
    Import,
    Operation,
    SetAcl,
    SetData,
)

_GROWTH_BYTES_MAX: Final = 2 * WRITE_BYTES_MAX
"""An entry starts no further write once it has staged WRITE_BYTES_MAX."""
_WORK_BYTES_MAX: Final = 256 * 1024**2
"""More work than this is the same to the member, because such an entry is proposed alone."""
_UNKNOWN_NODE_BYTES: Final = 1024**2
_OPERATION_BYTES: Final = SLICE_BYTES // SLICE_OPERATIONS
_ACL_ENTRY_BYTES: Final = 8


class WriteEstimator:
    """Estimates the cost of the writes of one entry, in the proposer's state."""

    def __init__(
        self,
        keys: Keys,
        identities: Sequence[Identity],
        is_cached: Callable[[bytes], bool],
        peek: Callable[[Sequence[bytes]], list[bytes | None] | None],
    ) -> None:
        """`is_cached` is `StateMachine.is_cached`, which holds only for nodes with a short ACL.
        `peek` returns the stored pairs of keys, or None if the store is not available."""
        self._keys, self._identities = keys, identities
        self._is_cached, self._peek = is_cached, peek
        self._acl_bytes: dict[str, int] = {}
        self._data_bytes: dict[str, int] = {}
        """The largest sizes that a node has in the store or gets from the writes."""
        self._in_memory: set[str] = set()
        """The paths for which `is_cached` was found to hold."""
        self._work_bytes = 0

    def estimate(self, writes: Sequence[Sequence[Operation]]) -> Job[Estimate]:
        """Returns the cost of the writes."""
        growth_bytes = slice_bytes = 0
        for operations in writes:
            for operation in operations:
                if self._work_bytes > _WORK_BYTES_MAX:
                    return Estimate(_GROWTH_BYTES_MAX, 0, self._work_bytes)
                if slice_bytes > SLICE_BYTES:
                    slice_bytes = 0
                    yield
                work_bytes = self._work_bytes
                growth_bytes += self._growth_bytes(operation)
                slice_bytes += self._work_bytes - work_bytes + _OPERATION_BYTES
        return Estimate(min(growth_bytes, _GROWTH_BYTES_MAX), 0, self._work_bytes)

    def _growth_bytes(self, operation: Operation) -> int:
        """Counts what an operation reads, and returns the size of the node that it stores."""
        path = operation.path
        if type(operation) is Create or type(operation) is Delete:
            self._read(self._keys.parent(path), needs_data=False)
        if type(operation) is not Create:
            self._read(path, needs_data=type(operation) is SetAcl)

        data_bytes, acl_bytes = self._data_bytes.get(path, 0), self._acl_bytes.get(path, 0)
        if type(operation) is SetData:
            data_bytes = len(operation.data or b"")
        elif type(operation) is SetAcl:
            acl_bytes = self._size_of(operation.acl)
        elif type(operation) is Create or type(operation) is Import:
            data_bytes, acl_bytes = len(operation.data or b""), self._size_of(operation.acl)
        else:
            return 0
        self._note(path, data_bytes, acl_bytes)
        return PUT_OVERHEAD_BYTES + len(path) + data_bytes + acl_bytes

    def _read(self, path: str, *, needs_data: bool) -> None:
        """Looks up a node, unless applying the operation will not read it from the store."""
        if not needs_data and (path in self._in_memory or path in BUILT_IN):
            return
        found = self._keys.find(path)
        if found is None:
            return
        if not needs_data and self._is_cached(found.node):
            self._in_memory.add(path)
            return
        stored = self._peek((found.node,))
        if stored is None:
            self._work_bytes += _UNKNOWN_NODE_BYTES
            self._note(path, _UNKNOWN_NODE_BYTES, _UNKNOWN_NODE_BYTES)
        elif (node := read_node(path, stored[0])) is not None:
            self._work_bytes += len(stored[0] or b"") + ACL_ENTRY_WORK * len(node.acl)
            self._note(path, len(node.data or b""), self._size_of(node.acl))

    def _note(self, path: str, data_bytes: int, acl_bytes: int) -> None:
        if data_bytes > self._data_bytes.get(path, 0):
            self._data_bytes[path] = data_bytes
        if acl_bytes > self._acl_bytes.get(path, 0):
            self._acl_bytes[path] = acl_bytes

    def _size_of(self, acl: tuple[Acl, ...]) -> int:
        """Returns the stored size of an ACL, in which `auth` stands for all identities."""
        if acl is OPEN_ACL:
            return 0
        size = sum([_ACL_ENTRY_BYTES + len(entry.scheme) + len(entry.id) for entry in acl])
        if expansions := sum([entry.scheme == "auth" for entry in acl]):
            sizes = [
                _ACL_ENTRY_BYTES + len(scheme) + len(name) for scheme, name in self._identities
            ]
            size += expansions * sum(sizes)
        return size
