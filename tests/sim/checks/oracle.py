"""The oracle, which checks every client response against the committed history.

It is modeled on openraft's fuzzer. A response must contain no phantom values, the latest version of
each key (predecessor chain) and no absent keys (absence floor), and a write must appear at its
reported revision (durability). Within a session, revisions are monotonic and a client reads its own
writes. Each request appears in the log at most once.

No search is needed, because etcd responses carry their revision. The oracle trusts the order of the
history, which `tests.linear` checks independently from the clients' observations.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from raft.types import Entry
from tests.linear.history import (
    KV,
    Delete,
    Operation,
    Outcome,
    Put,
    Range,
    Response,
    Txn,
    covers,
)
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import canonical_history_of
from tests.sim.tracking.written_values import values_written

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("Oracle",)


class Oracle(Invariant):
    """Checks each response once some process has applied its revision."""

    number = "oracle"
    title = "Every response is consistent with the committed history."
    source = "openraft tests-turmoil"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)
        self._written: set[bytes] = set()
        self._session: dict[int, int] = {}
        """The highest revision that each client has received in a linearizable response."""
        self._waiting: list[Operation] = []
        self._request_indexes: dict[int, int] = {}
        """The log index of each request ID."""
        self.checked = 0
        """The number of responses checked. A seed with few of them proves little."""

    # ---- the log ---------------------------------------------------------------------------

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        for item in self._canon.read(p, entries, results):
            request_id = item.canon.request_id
            if item.first and request_id:
                first = self._request_indexes.setdefault(request_id, item.entry.index)
                if first != item.entry.index:
                    raise self.violated(
                        f"request {request_id:x} appears in the log at both {first} and "
                        f"{item.entry.index}"
                    )
        if self._waiting:
            waiting, self._waiting = self._waiting, []
            for op in waiting:
                self._check_or_defer(op)

    # ---- the clients -----------------------------------------------------------------------

    def invoked(self, op: Operation) -> None:
        self._written.update(value for _, value in values_written(op.request))

    def completed(self, op: Operation) -> None:
        request = op.request
        if op.outcome is not Outcome.OK or not isinstance(request, Put | Range | Delete | Txn):
            return
        if not (isinstance(request, Range) and request.serializable):
            before = self._session.get(op.client, 0)
            if op.response.revision < before:
                raise self.violated(
                    f"client {op.client} was at revision {before}, but received revision "
                    f"{op.response.revision}: {request!r:.200}"
                )
            self._session[op.client] = op.response.revision
        self._check_or_defer(op)

    def phase_ended(self, name: str) -> None:
        if name == "safety" or not self._waiting:
            return
        op = self._waiting[0]
        raise self.violated(
            f"{len(self._waiting)} responses have revisions that were never applied, starting "
            f"with revision {op.response.revision} for client {op.client}; the history ends at "
            f"{self._canon.last_revision}"
        )

    # ---- checks

    def _check_or_defer(self, op: Operation) -> None:
        if op.response.revision > self._canon.last_revision:
            self._waiting.append(op)
            return
        self.checked += 1
        request, response = op.request, op.response
        if isinstance(request, Range):
            self._check_read(op, request, response, response.revision)
        elif isinstance(request, Put):
            self._check_puts(op, [request], response.revision)
        elif isinstance(request, Delete):
            self._check_delete(op, request, response)
        else:
            self._check_txn(op, request, response)

    def _check_read(self, op: Operation, request: Range, response: Response, revision: int) -> None:
        revision = request.revision or revision
        expected = list(self._pairs(request.key, request.end, revision))
        if request.count_only:
            if response.count != len(expected):
                raise self.violated(
                    f"client {op.client} counted {response.count} in {request!r} at revision "
                    f"{revision}, expected {len(expected)}"
                )
            return
        if request.limit:
            expected = expected[: request.limit]
        actual = list(response.kvs)
        if actual != expected:
            raise self.violated(
                f"client {op.client} read {request!r} at revision {revision}: "
                f"{self._describe_mismatch(actual, expected)}"
            )

    def _describe_mismatch(self, actual: list[KV], expected: list[KV]) -> str:
        for kv in actual:
            if kv not in expected:
                if kv.value not in self._written:
                    return f"{kv} is a phantom that no client wrote"
                return f"{kv} was not there; the history has {expected[:4]}"
        missing = [kv for kv in expected if kv not in actual]
        return f"{missing[:3]} is missing" if missing else "the order is wrong"

    def _pairs(self, key: bytes, end: bytes | None, revision: int) -> Iterator[KV]:
        canon = self._canon
        keys = [key] if end is None else sorted(k for k in canon.timeline if covers(key, end, k))
        for each in keys:
            kv = canon.state_of_key(each, revision)
            if kv is not None:
                yield kv

    def _check_puts(self, op: Operation, puts: Sequence[Put], revision: int) -> None:
        events = self._canon.events.get(revision, ())
        for put in puts:
            if not any(
                event.kind == "put" and event.kv.key == put.key and event.kv.value == put.value
                for event in events
            ):
                raise self.violated(
                    f"client {op.client} received confirmation that {put!r:.200} took effect at "
                    f"revision {revision}, but the history has {events[:3]}"
                )

    def _check_delete(self, op: Operation, request: Delete, response: Response) -> None:
        happened = sum(
            event.kind == "delete" and covers(request.key, request.end, event.kv.key)
            for event in self._canon.events.get(response.revision, ())
        )
        left = list(self._pairs(request.key, request.end, response.revision))
        # A delete that matched no keys returns the revision of an earlier request.
        if left or (response.deleted and happened != response.deleted):
            raise self.violated(
                f"client {op.client} deleted {response.deleted} of {request!r} at revision "
                f"{response.revision}; the history has {happened} deletions there, and leaves "
                f"{left}"
            )

    def _check_txn(self, op: Operation, request: Txn, response: Response) -> None:
        branch = request.success if response.succeeded else request.failure
        if all(isinstance(part, Range) for part in branch):
            for part, part_response in zip(branch, response.parts, strict=False):
                assert isinstance(part, Range)
                self._check_read(op, part, part_response, response.revision)
            return
        deletes = any(isinstance(part, Delete | Txn) for part in branch)
        if not deletes:
            self._check_puts(
                op, [part for part in branch if isinstance(part, Put)], response.revision
            )
        for part_response in response.parts:
            for kv in part_response.kvs:
                expected = self._canon.state_of_key(kv.key, kv.mod)
                # A pair that the transaction itself overwrote does not appear in the history.
                if expected != kv and kv.mod != response.revision:
                    raise self.violated(
                        f"client {op.client} saw {kv} in a transaction of revision "
                        f"{response.revision}; the history has {expected}"
                    )
