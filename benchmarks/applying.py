"""Measures the CPU cost of applying puts, with a commit per batch and with deferred commits.

    python -m benchmarks.applying [--keys 1000000]

Only the state machine runs, without Raft, a log or networking.
"""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.store.node.limits import HELD_ENTRIES
from kvstore.store.statemachine import CommandKind, StateMachine, encode
from kvstore.store.storage.lmdb.store import LmdbStore
from raft.types import Entry, EntryKind
from tests.support.builds import ROOT

VALUE = b"v" * 100
PUTS, ROUNDS = 2_048, 20


def _entries(first: int, keys: Sequence[int]) -> list[Entry]:
    """Returns log entries that put `keys`, starting at the index `first`."""
    return [
        Entry(index, 1, EntryKind.NORMAL, encode(CommandKind.PUT, index, _request(key)))
        for index, key in enumerate(keys, first)
    ]


def _request(key: int) -> bytes:
    return PutRequest(key=b"key%09d" % key, value=VALUE).SerializeToString()


def _apply(
    machine: StateMachine, entries: Sequence[Entry], batch_size: int, *, hold: bool
) -> float:
    """Applies the entries and returns the CPU time per put in microseconds."""
    began = time.process_time()
    for start in range(0, len(entries), batch_size):
        batch = machine.begin(entries[start : start + batch_size], (), hold=hold)
        assert batch.apply(sys.maxsize)
        batch.commit()
        if start % HELD_ENTRIES == 0:
            machine.settle()
    machine.settle()
    return (time.process_time() - began) / len(entries) * 1e6


def _costs(keys: int, batch_size: int, directory: Path, *, hold: bool) -> list[float]:
    """Loads all keys in order, then returns the cost per put of each round of random puts."""
    rng = random.Random(1)
    with tempfile.TemporaryDirectory(dir=directory) as home:
        store = LmdbStore(Path(home) / "store.mdb", StateMachine.TABLES)
        machine = StateMachine(store)
        for first in range(0, keys, PUTS):
            loaded = range(first, min(first + PUTS, keys))
            _apply(machine, _entries(first + 1, loaded), PUTS, hold=False)
        costs = []
        for number in range(ROUNDS):
            drawn = [rng.randrange(keys) for _ in range(PUTS)]
            entries = _entries(keys + number * PUTS + 1, drawn)
            costs.append(_apply(machine, entries, batch_size, hold=hold))
        store.close()
    return costs


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument(
        "--keys", type=int, default=1_000, help="number of keys in the store (default: 1000)"
    )
    keys = parser.parse_args().keys
    directory = ROOT / "build"
    directory.mkdir(exist_ok=True)
    print(f"{'puts per batch':>16} {'committed':>12} {'deferred':>12}   median CPU µs per put")
    for batch_size in (1, 16, 64):
        one, other = (
            median(_costs(keys, batch_size, directory, hold=hold)) for hold in (False, True)
        )
        print(f"{batch_size:>16} {one:>12.1f} {other:>12.1f}", flush=True)


if __name__ == "__main__":
    main()
