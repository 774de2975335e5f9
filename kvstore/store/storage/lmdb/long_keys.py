"""Supports keys of any length, despite LMDB's 511-byte limit, as a trie of 400-byte segments.

A key of up to 400 bytes is stored directly in the table's *root* database. A longer key is split
into full 400-byte segments and a remainder of 1 to 400 bytes. The first segment plus a zero byte
maps to an 8-byte node ID. In the *tail* database, that ID plus the next segment and a zero byte
maps to the next node, and the last ID plus the remainder maps to the value:

    root   k[:400] + 00              → node 1
    tail   node 1 + k[400:800] + 00  → node 2
    tail   node 2 + k[800:]          → value

This preserves key order. A 401-byte pointer sorts directly after the 400-byte key equal to its
segment and before every greater key, which is where all longer keys with that segment belong. No
other stored key has that length, so the length identifies a pointer. The same holds after a node
ID.

A node exists as long as any record starts with its ID. A new ID is the highest ID in use plus one.
The `NODES` record (a one-byte key, which sorts before all IDs) holds the number of nodes. Every
node has exactly one pointer, so a table's records can be counted without a scan.
"""

from __future__ import annotations

from collections.abc import Iterator
from operator import itemgetter
from typing import Final, NamedTuple, Protocol

from kvstore.store.storage.limits import KEY_BYTES_MAX

ID_BYTES: Final = 8
NODES: Final = b"\0"
_ROOT: Final = b""
_MARK: Final = b"\0"
_CHAIN_LEVELS: Final = 128
"""The most levels of the trie that are read and compared together."""
_LOOKUP_LEVELS: Final = 16
"""A lookup tries to skip levels only at multiples of this depth, because a try costs as much as
several single steps."""
_node_id: Final = itemgetter(slice(ID_BYTES))
_pointer_segment: Final = itemgetter(slice(ID_BYTES, -1))


class LongKeyEngine(Protocol):
    """Two ordered databases of raw records. `tail` selects the second.

    Values exclude checksums. The engine adds and verifies them, using the stored key.
    """

    def get(self, tail: bool, key: bytes) -> bytes | None:
        """Returns the value of `key`, or None."""

    def at_or_after(self, tail: bool, key: bytes) -> tuple[bytes, bytes] | None:
        """Returns the first record with a key >= `key`."""

    def records(self, start: bytes, count: int) -> tuple[list[bytes], list[bytes]]:
        """Returns the first `count` keys >= `start` in the second database, and their values."""

    def wrap(self, tail: bool, key: bytes | None) -> tuple[bytes, bytes] | None:
        """Returns the last record with a key < `key`, or the last of all if `key` is None."""

    def put(self, tail: bool, key: bytes, value: bytes) -> None:
        """Writes a record."""

    def delete(self, tail: bool, key: bytes) -> bool:
        """Deletes a record. Returns False if it did not exist."""


class _Bound(NamedTuple):
    """A scan bound at one level of the trie: `key` from offset `at`.

    Slicing instead would copy a 1 MB key once per level.
    """

    key: bytes
    at: int

    @property
    def fragment(self) -> bytes:
        """The segment at this level, plus one byte if the bound continues past it."""
        return self.key[self.at : self.at + KEY_BYTES_MAX + 1]

    def below(self, segment: bytes) -> _Bound | None:
        """Returns the bound one level down, or None if it does not extend into `segment`'s node."""
        fragment = self.fragment
        if len(fragment) <= KEY_BYTES_MAX or not fragment.startswith(segment):
            return None
        return _Bound(self.key, self.at + KEY_BYTES_MAX)


_Level = tuple[bytes, bytes, _Bound | None, int]
"""A parent level saved while the scan descends into a child node: its node, the key at which to
resume, the bound to scan to, and its depth."""


class LongKeys:
    """The keys of a table that are longer than KEY_BYTES_MAX."""

    __slots__ = ("_engine",)

    def __init__(self, engine: LongKeyEngine) -> None:
        self._engine = engine

    def get(self, key: bytes) -> bytes | None:
        """Returns the value of a long key, or None."""
        node, at = self._deepest_node(key)
        return self._engine.get(True, node + key[at:]) if len(key) - at <= KEY_BYTES_MAX else None

    def put(self, key: bytes, value: bytes) -> None:
        """Writes a long key, creating nodes as needed."""
        node, at = self._deepest_node(key)
        missing = list(_segments(key, at))
        for next_id, (tail, segment) in enumerate(missing, self._unused_id() if missing else 0):
            child = next_id.to_bytes(ID_BYTES, "big")
            self._engine.put(tail, node + segment + _MARK, child)
            node = child
        self._engine.put(True, node + _remainder(key), value)
        self._add_nodes(len(missing))

    def _deepest_node(self, key: bytes) -> tuple[bytes, int]:
        """Returns the last existing node on a key's path, and the offset of the key's rest."""
        node = _ROOT
        heads: list[bytes] = []
        while (at := len(heads) * KEY_BYTES_MAX) + KEY_BYTES_MAX < len(key):
            heads.append(key[at : at + KEY_BYTES_MAX])
            child = self._engine.get(at > 0, node + heads[-1] + _MARK)
            if child is None:
                break
            node = child
            if not len(heads) % _LOOKUP_LEVELS:
                node = self._descend_chain(node, heads, _Bound(key, at + KEY_BYTES_MAX), None)[0]
        return node, at

    def delete(self, key: bytes) -> bool:
        """Deletes a long key and any nodes that become empty."""
        engine, node = self._engine, _ROOT
        path: list[tuple[bool, bytes, bytes]] = []
        for tail, segment in _segments(key):
            pointer = node + segment + _MARK
            found = engine.get(tail, pointer)
            if found is None:
                return False
            path.append((tail, pointer, found))
            node = found
        if not engine.delete(True, node + _remainder(key)):
            return False
        removed = 0
        for tail, pointer, child in reversed(path):
            left = engine.at_or_after(True, child)
            if left is not None and left[0].startswith(child):
                break
            engine.delete(tail, pointer)
            removed += 1
        self._add_nodes(-removed)
        return True

    def nodes(self) -> int:
        """Returns the number of nodes in the table."""
        found = self._engine.get(True, NODES)
        return 0 if found is None else int.from_bytes(found, "big")

    def ascend(
        self, node: bytes, head: bytes, start: bytes, stop: bytes | None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yields the records with start <= key < stop under the first segment `head`, ascending.

        The traversal is iterative because a 1 MB key is 2,600 levels deep.
        """
        engine = self._engine
        stack: list[_Level] = []
        heads = [head]
        node, lower, upper = self._descend_chain(node, heads, *_bounds(head, start, stop))
        at, bound_pointer = _first_at(node, lower)
        found = engine.at_or_after(True, at)
        while True:
            if found is not None and found[0].startswith(node):
                key, value = found
                rest = key[ID_BYTES:]
                if len(rest) > KEY_BYTES_MAX:
                    # A pointer: descend if the range extends into its node. (If the bound passes
                    # through the segment, the segment is a proper prefix of `fragment` and compares
                    # less.)
                    segment = rest[:KEY_BYTES_MAX]
                    if upper is None or segment < upper.fragment:
                        found = engine.at_or_after(True, key + _MARK)
                        if found is not None and found[0].startswith(node):
                            stack.append((node, found[0], upper, len(heads)))
                        heads.append(segment)
                        upper = upper and upper.below(segment)
                        lower = lower.below(segment) if lower and key == bound_pointer else None
                        node, lower, upper = self._descend_chain(value, heads, lower, upper)
                        at, bound_pointer = _first_at(node, lower)
                        found = engine.at_or_after(True, at)
                        continue
                elif upper is None or rest < upper.fragment:
                    yield b"".join(heads) + rest, value
                    found = engine.at_or_after(True, key + _MARK)
                    continue
            # This node is exhausted. Resume in the nearest parent that has more records.
            if not stack:
                return
            node, at, upper, depth = stack.pop()
            del heads[depth:]
            found, bound_pointer = engine.at_or_after(True, at), None

    def descend(
        self, node: bytes, head: bytes, start: bytes, stop: bytes | None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Like `ascend`, in descending order."""
        engine = self._engine
        stack: list[_Level] = []
        heads = [head]
        node, lower, upper = self._descend_chain(node, heads, *_bounds(head, start, stop))
        at, bound_pointer = _last_below(node, upper)
        while True:
            found = engine.wrap(True, at)
            if found is not None and found[0].startswith(node):
                key, value = found
                rest = key[ID_BYTES:]
                if len(rest) > KEY_BYTES_MAX:
                    # A pointer: descend if the range extends into its node.
                    segment = rest[:KEY_BYTES_MAX]
                    if lower is None or segment >= lower.fragment[:KEY_BYTES_MAX]:
                        stack.append((node, key, lower, len(heads)))
                        heads.append(segment)
                        lower = lower and lower.below(segment)
                        upper = upper.below(segment) if upper and key == bound_pointer else None
                        node, lower, upper = self._descend_chain(value, heads, lower, upper)
                        at, bound_pointer = _last_below(node, upper)
                        continue
                elif lower is None or rest >= lower.fragment:
                    yield b"".join(heads) + rest, value
                    at = key
                    continue
            # This node is exhausted. Resume in the parent, before the pointer.
            if not stack:
                return
            node, at, lower, depth = stack.pop()
            del heads[depth:]
            bound_pointer = None

    def _descend_chain(
        self, node: bytes, heads: list[bytes], lower: _Bound | None, upper: _Bound | None
    ) -> tuple[bytes, _Bound | None, _Bound | None]:
        """Descends many levels at a time, through nodes whose only record points to the next node
        in the database, as most nodes of a key do. Stops before a bound leaves the path.

        Appends the segments to `heads`. Returns the node that it reaches, and the bounds there.
        """
        bounds = [each.key for each in (lower, upper) if each]
        # The first step is short, because a path may branch at every level.
        step, growth = 2, 8
        while True:
            at = len(heads) * KEY_BYTES_MAX
            # Without a bound, the depth so far is the best estimate of what remains.
            left = (min(map(len, bounds)) - at - 1) // KEY_BYTES_MAX if bounds else len(heads) - 1
            if not (levels := min(left, step)):
                return node, lower and _Bound(lower.key, at), upper and _Bound(upper.key, at)
            keys, values = self._engine.records(node, levels + 1)
            segments = list(map(_pointer_segment, keys[:levels]))
            path = b"".join(segments)
            if (
                len(path) == levels * KEY_BYTES_MAX
                and list(map(_node_id, keys)) == [node, *values[:levels]]
                and all(each.startswith(path, at) for each in bounds)
            ):
                heads += segments
                node, step = values[levels - 1], min(step * growth, _CHAIN_LEVELS)
            else:
                step, growth = levels // 4, 1

    def _unused_id(self) -> int:
        last = self._engine.wrap(True, None)
        if last is None or last[0] == NODES:
            return 1
        return int.from_bytes(last[0][:ID_BYTES], "big") + 1

    def _add_nodes(self, difference: int) -> None:
        if difference:
            self._engine.put(True, NODES, (self.nodes() + difference).to_bytes(ID_BYTES, "big"))


def pointer_of(key: bytes) -> bytes:
    """Returns the root database key of the pointer for a long key."""
    return key[:KEY_BYTES_MAX] + _MARK


def _segments(key: bytes, start: int = 0) -> Iterator[tuple[bool, bytes]]:
    """Yields (pointer is in the tail database, segment) for each full segment of a long key."""
    for at in range(start, len(key) - KEY_BYTES_MAX, KEY_BYTES_MAX):
        yield at > 0, key[at : at + KEY_BYTES_MAX]


def _remainder(key: bytes) -> bytes:
    """Returns the 1 to KEY_BYTES_MAX bytes that follow the full segments."""
    return key[(len(key) - 1) // KEY_BYTES_MAX * KEY_BYTES_MAX :]


def _bounds(head: bytes, start: bytes, stop: bytes | None) -> tuple[_Bound | None, _Bound | None]:
    """Returns the bounds below the first segment; None for a bound that does not extend there."""
    return (
        _Bound(start, 0).below(head),
        None if stop is None else _Bound(stop, 0).below(head),
    )


def _first_at(node: bytes, lower: _Bound | None) -> tuple[bytes, bytes | None]:
    """Returns the start key of an ascending scan in a node, and any pointer toward `lower`."""
    if lower is None:
        return node, None
    fragment = lower.fragment
    if len(fragment) <= KEY_BYTES_MAX:
        return node + fragment, None
    pointer = node + pointer_of(fragment)
    return pointer, pointer


def _last_below(node: bytes, upper: _Bound | None) -> tuple[bytes, bytes | None]:
    """Returns the exclusive start of a descending scan in a node, and any pointer to `upper`."""
    if upper is None:
        return (int.from_bytes(node, "big") + 1).to_bytes(ID_BYTES, "big"), None
    fragment = upper.fragment
    if len(fragment) <= KEY_BYTES_MAX:
        return node + fragment, None
    pointer = node + pointer_of(fragment)
    return pointer + _MARK, pointer
