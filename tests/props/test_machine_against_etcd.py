"""Compares the state machine with a real etcd on the same random history.

Every response (including its header revision), every error, and HashKV at every readable revision
must match. Known differences between etcd 3.4, which Debian ships, and 3.6, which kvstore matches,
are excluded from the traffic and commented where that happens.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from kvstore.base.protobuf_wire import bytes_field, int_field
from kvstore.errors import EtcdError
from kvstore.pb.rpc_pb2 import (
    HashKVRequest,
    RangeRequest,
    TxnRequest,
)
from kvstore.store.statemachine import StateMachine, run
from tests.support.memory_store import MemoryStore
from tests.unit.store.statemachine.etcd import Etcd, etcdctl, running_etcd
from tests.unit.store.statemachine.kit import Bench
from tests.unit.store.statemachine.traffic import Traffic

pytestmark = pytest.mark.compat

GOLDEN = Path(__file__).parents[1] / "golden" / "machine"


@pytest.fixture(scope="module")
def etcd() -> Iterator[Etcd]:
    with running_etcd() as server:
        yield server


class Pair:
    """An etcd server and a state machine that receive the same requests."""

    def __init__(self, etcd: Etcd) -> None:
        self.etcd = etcd
        self.bench = Bench(MemoryStore(StateMachine.TABLES))

    def both(self, request: Any) -> Any:
        """Sends a request to both, compares the results and returns the response."""
        theirs = self.etcd.call(request)
        if isinstance(theirs, tuple) and "duplicate key given" in theirs[1]:
            # Rejected before Raft, so it never reaches the state machine.
            return theirs
        revision, ours = self._ours(request)
        if isinstance(theirs, tuple):
            assert isinstance(ours, EtcdError), (request, theirs, ours)
            assert (int(ours.code), ours.message) == theirs, request
            return theirs
        assert isinstance(ours, bytes), (request, theirs, ours)
        header = bytes_field(1, int_field(3, revision))
        for field in ("cluster_id", "member_id", "raft_term"):
            theirs.header.ClearField(field)
        assert type(theirs).FromString(header + ours) == theirs, request
        assert header + ours == theirs.SerializeToString(), request
        return theirs

    def _ours(self, request: Any) -> tuple[int, bytes | EtcdError]:
        bench = self.bench
        if isinstance(request, RangeRequest) or _only_reads(request):
            with bench.machine.view() as view:
                try:
                    if isinstance(request, RangeRequest):
                        return view.revision, run(view.range(request)).body
                    return view.revision, run(view.read_txn(request))
                except EtcdError as error:
                    return view.revision, error
        result = bench.apply(request)
        return result.revision, result.error or result.body

    def compare_hashes(self) -> None:
        """Compares HashKV at the latest revision and at recent readable ones."""
        machine = self.bench.machine
        # etcd 3.4 rejects the compact revision itself, but 3.6 accepts it.
        lowest = max(machine.compact_revision + 1, machine.revision - 12, 1)
        for revision in (0, *range(lowest, machine.revision + 1)):
            theirs = self.etcd.call(HashKVRequest(revision=revision))
            assert self.bench.hash_kv(revision) == theirs.hash, revision
            assert machine.compact_revision == theirs.compact_revision


def _only_reads(request: Any) -> bool:
    return isinstance(request, TxnRequest) and all(
        op.WhichOneof("request") == "request_range" for op in (*request.success, *request.failure)
    )


@pytest.fixture(scope="module")
def pair(etcd: Etcd) -> Pair:
    return Pair(etcd)


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(1, 12))]
)
def test_random_history_matches_etcd(pair: Pair, seed: int) -> None:
    traffic = Traffic(seed, lambda: pair.bench.machine.revision)
    for step in range(200):
        pair.both(traffic.request())
        if step % 40 == 39:
            pair.compare_hashes()
        if step % 3 == 0:
            pair.bench.machine.sweep(traffic.random.randint(1, 5))
    pair.compare_hashes()


def test_golden_trace_hashes_match_etcdctl() -> None:
    """The hashes in the trace are the ones that etcdctl prints for a real etcd."""
    trace = GOLDEN / "mvcc" / "hash_matches_etcd_for_the_same_history.txt"
    compared = 0
    with running_etcd() as server:

        def ctl(*words: str) -> str:
            return etcdctl("--endpoints", server.address, *words)

        lines = trace.read_text().splitlines()
        for line, next_line in pairwise(lines):
            match line.removeprefix("> ").split():
                case ["put", key, value]:
                    ctl("put", key, value)
                case ["delete", key]:
                    ctl("del", key)
                case ["compact", revision]:
                    ctl("compact", "--physical", revision)
                case ["hash"]:
                    output = json.loads(ctl("endpoint", "hashkv", "-w", "json"))[0]["HashKV"]
                    assert next_line.split()[0] == f"{output['hash']:08x}", next_line
                    assert next_line.endswith(f"compact {output['compact_revision']}")
                    compared += 1
    assert compared == 6
