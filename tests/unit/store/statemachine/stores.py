"""Opens either kind of store for a state machine."""

from __future__ import annotations

from pathlib import Path

from kvstore.store.statemachine import StateMachine
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.store import Store
from tests.support.memory_store import MemoryStore

__all__ = ("KINDS", "open_store")

KINDS = ("memory", "lmdb")


def open_store(kind: str, path: Path) -> Store:
    """Opens an empty store with the state machine's tables."""
    if kind == "lmdb":
        return LmdbStore(path, StateMachine.TABLES)
    return MemoryStore(StateMachine.TABLES)
