"""A state machine with ZooKeeper's tree, for tests."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from kvstore.store.statemachine import CommandKind
from kvstore.store.statemachine.features import KNOWN, ZOOKEEPER, features_payload
from kvstore.store.statemachine.znodes.payloads import (
    close_session_payload,
    open_session_payload,
    read_outcomes,
    write_payload,
)
from kvstore.store.statemachine.znodes.reads import TreeView, node_events
from kvstore.store.statemachine.znodes.types import Identity, NodeEvent, Operation, Outcome
from kvstore.store.storage.store import Store
from tests.unit.store.statemachine.kit import Bench

PREFIX = b"/zk/"


class TreeBench(Bench):
    """Applies ZNODES commands under PREFIX."""

    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self.time_ms = 0
        self.apply(features_payload({ZOOKEEPER: KNOWN[ZOOKEEPER]}, []), CommandKind.FEATURES)

    def command(self, payload: bytes) -> list[Outcome]:
        """Applies a command. Raises the error if the whole entry is rejected."""
        result = self.apply(payload, CommandKind.ZNODES)
        if result.error is not None:
            raise result.error
        return read_outcomes(result.body)

    def open(self, session: int) -> Outcome:
        return self.command(open_session_payload(PREFIX, session, 4000, 4, b"secret"))[0]

    def close(self, session: int, epoch: int = 0) -> Outcome:
        return self.command(close_session_payload(PREFIX, session, epoch))[0]

    def write(
        self,
        *operations: Operation,
        session: int = 0,
        identities: Sequence[Identity] = (),
        epoch: int = 0,
    ) -> Outcome:
        payload = write_payload(PREFIX, self.time_ms, session, identities, operations, epoch)
        return self.command(payload)[0]

    @contextmanager
    def tree(self) -> Iterator[TreeView]:
        with self.machine.view() as view:
            yield TreeView(view, PREFIX)

    def events(self) -> list[NodeEvent]:
        """Returns the node events of the last batch."""
        assert self.last is not None
        return [event for each in self.last.changes for event in node_events(PREFIX, each)]
