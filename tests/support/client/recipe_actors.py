"""Runs recipe generators as actors against the real state machine, one step at a time.

There is no server, thread or clock. The test chooses which actor runs next, so a property test can
try any interleaving of clients and expire leases between steps.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from kvstore.client.call import Unary
from kvstore.client.errors import KvError, LeaseLostError, from_status
from kvstore.client.recipes.steps import (
    UNLIMITED,
    Bounded,
    Grant,
    Limits,
    RecipeGenerator,
    Revoke,
    WaitChange,
    WaitDeleted,
)
from kvstore.client.values import WatchFilter
from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2 as pb
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.results import Change
from tests.unit.frontends.grpc.local_node import LocalNode

__all__ = ("Actor", "FakeLease", "Store")


class FakeLease:
    """A client's lease, which is reported as lost when the test decides."""

    def __init__(self, lease_id: int) -> None:
        self.id = lease_id
        self.lost = False
        self._held_keys: set[tuple[bytes, int]] = set()
        self._cleanups: deque[Any] = deque()

    def on_lost(self, callback: Callable[[], None]) -> None:
        """Does nothing, because `Actor.runnable` polls the lease."""

    def off_lost(self, callback: Callable[[], None]) -> None:
        """Does nothing, like `on_lost`."""


class _History:
    """Replaces the watch hub and records every change."""

    def __init__(self) -> None:
        self.changes: list[Change] = []

    def publish(self, changes: Sequence[Change]) -> None:
        self.changes.extend(changes)


class Store:
    """The state machine with the operations that recipes need."""

    def __init__(self) -> None:
        self._node = LocalNode()
        self._history = _History()
        self._node.watches = self._history  # type: ignore[assignment]
        self._leases = 0

    def grant(self) -> FakeLease:
        self._leases += 1
        self._write(CommandKind.LEASE_GRANT, pb.LeaseGrantRequest(ID=self._leases, TTL=60))
        return FakeLease(self._leases)

    def revoke(self, lease_id: int) -> None:
        """Revokes a lease and deletes its keys. A missing lease is ignored."""
        try:
            self._write(CommandKind.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=lease_id))
        except KvError as error:
            assert "lease not found" in error.message

    def call(self, call: Unary[Any]) -> Any:
        request = call.request
        kind = {
            "PutRequest": CommandKind.PUT,
            "DeleteRangeRequest": CommandKind.DELETE_RANGE,
            "TxnRequest": CommandKind.TXN,
        }.get(type(request).__name__)
        if isinstance(request, pb.RangeRequest):
            result = _call_sync(lambda done: self._node.kv.range(request, done))
        elif kind is CommandKind.TXN and call.effect.value == "read":
            result = _call_sync(lambda done: self._node.kv.read_txn(request, False, done))
        else:
            assert kind is not None, request
            result = self._write(kind, request)
        header = self._node.header(result.revision)
        return call.convert(call.method.response.FromString(header + result.body))

    def happened(self, wait: WaitDeleted | WaitChange) -> bool:
        """Returns whether a watch would have completed the wait."""
        create = wait.request()
        key, end = create.key, create.range_end
        for change in self._history.changes:
            if change.revision < create.start_revision:
                continue
            if (change.kind == 1 and WatchFilter.NO_DELETE in create.filters) or (
                change.kind == 0 and WatchFilter.NO_PUT in create.filters
            ):
                continue
            if change.key == key or (end and key <= change.key < end):
                return True
        return False

    def _write(self, kind: CommandKind, request: Any) -> Any:
        return _call_sync(lambda done: self._node.write(kind, request.SerializeToString(), done))


def _call_sync(start: Callable[[Any], None]) -> Any:
    results: list[Any] = []
    start(lambda result, error: results.append(error or result))
    result = results[0]
    if isinstance(result, EtcdError):
        raise from_status(int(result.code), result.message, write=True)
    return result


class Actor:
    """A client that runs one recipe generator at a time."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._program: RecipeGenerator[Any] | None = None
        self._step: Any = None
        self._limits = UNLIMITED
        self.lease: FakeLease | None = None
        """The most recently granted lease."""
        self.result: Any = None
        self.error: BaseException | None = None

    @property
    def busy(self) -> bool:
        return self._program is not None

    @property
    def waits_for(self) -> WaitDeleted | WaitChange | None:
        """The pending wait, or None if the actor is not blocked."""
        waiting = isinstance(self._step, WaitDeleted | WaitChange)
        return self._step if waiting and not self.runnable else None

    @property
    def runnable(self) -> bool:
        if not self.busy:
            return False
        if self._limits.reason() is not None:
            return True
        step = self._step
        return not isinstance(step, WaitDeleted | WaitChange) or self._store.happened(step)

    def begin(self, program: RecipeGenerator[Any]) -> None:
        assert not self.busy
        self._program, self.result, self.error = program, None, None
        self._advance(lambda: next(program))

    def go(self) -> None:
        """Runs one step. The actor must be runnable."""
        program = self._program
        assert program is not None
        try:
            result = self._do()
        except KvError as error:
            failed = error
            self._advance(lambda: program.throw(failed))
        else:
            self._advance(lambda: program.send(result))

    def die(self) -> None:
        """Expires the actor's lease. The actor notices at its next step."""
        assert self.lease is not None
        self._store.revoke(self.lease.id)
        self.lease.lost = True

    def _do(self) -> Any:
        reason = self._limits.reason()
        if reason is not None:
            raise reason
        match self._step:
            case Unary():
                return self._store.call(self._step)
            case Grant():
                self.lease = self._store.grant()
                return self.lease
            case Revoke():
                return self._store.revoke(self._step.lease.id)
            case _:
                return None

    def _advance(self, resume: Callable[[], Any]) -> None:
        try:
            step = resume()
        except StopIteration as done:
            self._program, self._step, self.result = None, None, done.value
        except (KvError, LeaseLostError) as error:
            self._program, self._step, self.error = None, None, error
        else:
            self._limits = Limits()
            while isinstance(step, Bounded):
                self._limits = self._limits.joined(step.limits)
                step = step.step
            self._step = step
