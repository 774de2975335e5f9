"""Golden scripts for ZooKeeper's tree.

Each command is a Python call of a method of `Script`, with the tree's types in scope.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.pb.rpc_pb2 import AlarmRequest, AlarmType, LeaseRevokeRequest
from kvstore.store.statemachine import CommandKind, StateMachine, run
from kvstore.store.statemachine.features import KNOWN, features_payload
from kvstore.store.statemachine.znodes import types
from kvstore.store.statemachine.znodes.payloads import move_session_payload, writes_payload
from kvstore.store.statemachine.znodes.types import (
    Acl,
    Code,
    CreateMode,
    Identity,
    Operation,
    Outcome,
    Stat,
    ZnodeError,
)
from tests.golden.runner import check
from tests.support.memory_store import MemoryStore
from tests.unit.store.statemachine.znode_kit import PREFIX, TreeBench

SCRIPTS = sorted((Path(__file__).parent / "znodes").glob("*.txt"))


def _stat(stat: Stat | None) -> str:
    fields = {} if stat is None else stat._asdict()
    return " ".join(f"{name}={value}" for name, value in fields.items() if value)


def _acl(acl: tuple[Acl, ...]) -> str:
    return " ".join(f"{scheme}:{name}:{perms}" for perms, scheme, name in acl)


class Script:
    """The commands of a script. Each yields its output."""

    def __init__(self) -> None:
        self._bench = TreeBench(MemoryStore(StateMachine.TABLES))
        self._identities: tuple[Identity, ...] = ()

    def _report(self, *outcomes: Outcome) -> Iterator[str]:
        for outcome in outcomes:
            results = [
                " ".join(filter(None, (Code(code).name, path, _stat(stat))))
                for code, path, stat in outcome.results or [(outcome.code, "", None)]
            ]
            yield f"@{outcome.zxid} " + "; ".join(results)
        yield from self._events()

    def _events(self) -> Iterator[str]:
        if events := self._bench.events():
            yield "  " + ", ".join(f"{event.type.name} {event.path}" for event in events)

    def identify(self, *identities: Identity) -> Iterator[str]:
        self._identities = identities
        return iter(())

    def enable(self, feature: str) -> Iterator[str]:
        self._bench.apply(features_payload({feature: KNOWN[feature]}, []), CommandKind.FEATURES)
        return iter(())

    def clock(self, time_ms: int) -> Iterator[str]:
        self._bench.time_ms = time_ms
        return iter(())

    def write(self, *operations: Operation, session: int = 0, epoch: int = 0) -> Iterator[str]:
        bench, identities = self._bench, self._identities
        return self._report(
            bench.write(*operations, session=session, identities=identities, epoch=epoch)
        )

    def pipeline(self, *operations: Operation) -> Iterator[str]:
        payload = writes_payload(PREFIX, 0, 0, (), [[each] for each in operations])
        return self._report(*self._bench.command(payload))

    def open(self, session: int) -> Iterator[str]:
        return self._report(self._bench.open(session))

    def move(self, session: int, *timeouts: int) -> Iterator[str]:
        payload = move_session_payload(PREFIX, session, *timeouts)
        return self._report(*self._bench.command(payload))

    def close(self, session: int, epoch: int = 0) -> Iterator[str]:
        return self._report(self._bench.close(session, epoch))

    def revoke(self, lease: int) -> Iterator[str]:
        self._bench.apply(LeaseRevokeRequest(ID=lease))
        return self._events()

    def fill(self) -> Iterator[str]:
        self._bench.apply(
            AlarmRequest(action=AlarmRequest.ACTIVATE, alarm=AlarmType.NOSPACE), CommandKind.ALARM
        )
        return iter(())

    def etcd_put(self, key: bytes, value: bytes, lease: int = 0) -> Iterator[str]:
        self._bench.put(PREFIX + key, value, lease=lease)
        return self._events()

    def etcd_delete(self, key: bytes) -> Iterator[str]:
        self._bench.delete(PREFIX + key)
        return self._events()

    def keys(self) -> Iterator[str]:
        pairs = self._bench.range(PREFIX, b"\0").kvs
        yield "keys: " + " ".join(pair.key.removeprefix(PREFIX).decode() for pair in pairs)
        ttls = {number: lease.ttl_s for number, lease in self._bench.machine.leases.items()}
        yield f"lease TTLs: {ttls}"

    def get(self, path: str) -> Iterator[str]:
        with self._bench.tree() as tree:
            try:
                node = tree.read_acl(path, self._identities)
            except ZnodeError as error:
                yield error.code.name
                return
            children, total = run(tree.children(path)), run(tree.count_descendants(path))
        yield f"{node.data!r} {_acl(node.acl)} {children} of {total} {_stat(node.stat)}".strip()

    def due(self) -> Iterator[str]:
        with self._bench.tree() as tree:
            due = run(tree.reapable(lambda _path, mtime: (self._bench.time_ms - mtime) / 1000))
            nodes, sessions = [path for path, _ in due], run(tree.orphaned_sessions())
        yield f"due: nodes {nodes}, sessions {sessions}"


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script(path: Path) -> None:
    script = Script()
    scope: dict[str, Any] = {**vars(types), **CreateMode.__members__}
    scope |= {name: getattr(script, name) for name in vars(Script)}
    check(path, lambda command: eval(command, scope))
