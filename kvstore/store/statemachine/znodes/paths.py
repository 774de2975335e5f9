"""Node paths and the keys that store them.

    <prefix>nodes/<depth><path>         a node (see `records`)
    <prefix>counters<path>              its child counters, once it has had a child
    <prefix>sessions/<ID>               a session; the only key attached to its lease
    <prefix>ephemerals/<ID><path>       an index of each session's ephemeral nodes
    <prefix>owners/<ID>                 a session that has had ephemeral nodes and is not closed
    <prefix>expiring<path>              an index of container and TTL nodes
    <prefix>writers/<user>              a user whose nodes the registry bridge may not register

The depth makes the children of a node a key range that excludes their descendants.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Final

from kvstore.store.statemachine.tables import prefix_end

# Java sees a character above U+FFFF as two surrogates, which ZooKeeper rejects.
_INVALID: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\uf8ff\ufff0-\U0010ffff]|/\.{0,2}(?:/|\Z)")
_SESSION_ID: Final = re.compile(rb"[0-9a-f]{16}")
_CACHE_BYTES: Final = 4 * 1024**2
_PATH_OVERHEAD_BYTES: Final = 400
"""The capacity of a `Keys` for paths, and the memory that one takes besides its five copies."""


def is_valid(path: str) -> bool:
    """Returns whether ZooKeeper allows a path."""
    if path.isascii() and "/." not in path and "//" not in path and not path.endswith("/"):
        return path.startswith("/") and path.isprintable()  # Much faster than the pattern.
    return path == "/" or (path.startswith("/") and _INVALID.search(path) is None)


def parent_of(path: str) -> str:
    """Returns the path before the last slash."""
    return path.rpartition("/")[0] or "/"


def depth_of(path: str) -> int:
    """Returns the number of names in a path."""
    return 0 if path == "/" else path.count("/")


def decoded_path(encoded: bytes) -> str | None:
    """Decodes the path in a key. Returns None if it is invalid."""
    path = encoded.decode(errors="replace")
    return path if is_valid(path) else None


def parsed_session_id(encoded: bytes) -> int:
    """Decodes the session ID in a key. Returns 0 if it is invalid."""
    if _SESSION_ID.fullmatch(encoded) is None:
        return 0
    return int.from_bytes(bytes.fromhex(encoded.decode()), signed=True)


def range_end_of(prefix: bytes) -> bytes:
    """Returns the `range_end` of the keys with a prefix."""
    return prefix_end(prefix) or b"\x00"


class NodeKeys:
    """What is derived from a valid path."""

    __slots__ = ("counters", "encoded", "node", "parent")

    def __init__(self, keys: Keys, path: str) -> None:
        self.node = keys.node(path)
        self.counters = keys.counters(path)
        self.encoded = path.encode()
        self.parent = parent_of(path)


class Keys:
    """Builds the keys under one prefix."""

    __slots__ = (
        "_cached",
        "_cached_bytes",
        "ephemerals",
        "expiring",
        "nodes",
        "owners",
        "prefix",
        "sessions",
        "writers",
    )

    def __init__(self, prefix: bytes) -> None:
        self.prefix = prefix
        self.nodes = prefix + b"nodes/"
        self.sessions = prefix + b"sessions/"
        self.ephemerals = prefix + b"ephemerals/"
        self.owners = prefix + b"owners/"
        self.expiring = prefix + b"expiring"
        self.writers = prefix + b"writers/"
        self._cached: dict[str, NodeKeys] = {}
        self._cached_bytes = 0

    def find(self, path: str) -> NodeKeys | None:
        """Returns the keys of a path, or None if it is invalid."""
        found = self._cached.get(path)
        if found is None and is_valid(path):
            if self._cached_bytes > _CACHE_BYTES:
                self._cached, self._cached_bytes = {}, 0
            found = self._cached[path] = NodeKeys(self, path)
            self._cached_bytes += 5 * len(found.node) + _PATH_OVERHEAD_BYTES
        return found

    def parent(self, path: str) -> str:
        """Like `parent_of`, which is slower for a cached path."""
        found = self._cached.get(path)
        return parent_of(path) if found is None else found.parent

    def node(self, path: str) -> bytes:
        """Returns the key of a node."""
        return self.nodes + f"{depth_of(path)}{path}".encode("utf-8", "surrogatepass")

    def path_of(self, key: bytes) -> str | None:
        """Returns the path of the node that a key stores, or None."""
        if not key.startswith(self.nodes):
            return None
        path = decoded_path(key[len(self.nodes) :].lstrip(b"0123456789"))
        return path if path is not None and self.node(path) == key else None

    def descendants(self, path: str, levels: int = 1) -> bytes:
        """Returns the prefix of the nodes that are exactly `levels` below a node."""
        return self.nodes + f"{depth_of(path) + levels}{path.rstrip('/')}/".encode()

    def counters(self, path: str) -> bytes:
        """Returns the key of a node's child counters."""
        return self.prefix + b"counters" + path.encode()

    def session(self, session_id: int) -> bytes:
        """Returns the key of a session."""
        return self.sessions + _hex(session_id)

    def owner(self, session_id: int) -> bytes:
        """Returns the key that marks a session as an owner. It outlives the session's lease."""
        return self.owners + _hex(session_id)

    def owned_by(self, session_id: int) -> bytes:
        """Returns the prefix that precedes the paths of a session's ephemeral nodes."""
        return self.ephemerals + _hex(session_id)


shared_keys: Final[Callable[[bytes], Keys]] = lru_cache(maxsize=2)(Keys)
"""Returns the `Keys` of a prefix, with the paths that it has cached."""


def _hex(session_id: int) -> bytes:
    return session_id.to_bytes(8, signed=True).hex().encode()
