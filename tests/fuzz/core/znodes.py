"""Fuzz targets for ZNODES commands, and for the values that etcd clients put under their prefix."""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.errors import EtcdError
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.statemachine import CommandError, StateMachine, run
from kvstore.store.statemachine.znodes import records
from kvstore.store.statemachine.znodes.acls import permits
from kvstore.store.statemachine.znodes.payloads import (
    close_session_payload,
    decode_payload,
    move_session_payload,
    open_session_payload,
    write_payload,
    writes_payload,
)
from kvstore.store.statemachine.znodes.types import (
    OPEN_ACL,
    SUPER,
    Acl,
    Check,
    Create,
    Delete,
    Identity,
    Import,
    Reap,
    SetAcl,
    SetData,
)
from tests.fuzz.registry import Target, stateless
from tests.support.memory_store import MemoryStore
from tests.unit.store.statemachine.znode_kit import PREFIX, TreeBench

__all__ = ("TARGETS",)

_ACL = (Acl(31, "ip", "10.0.0.0/8"), Acl(1, "ip", "fd00::1"), Acl(31, "digest", "ann:hash"))
_IDENTITIES = (Identity("ip", "10.0.0.1"), Identity("digest", "ann:hash"))
_KEYS = (b"nodes/1/a", b"counters/a", b"sessions/0000000000000001")


def _bench() -> TreeBench:
    bench = TreeBench(MemoryStore(StateMachine.TABLES))
    bench.open(1)
    bench.write(
        Create("/a", b"data", _ACL, 4), Create("/a/e", flags=1), session=1, identities=SUPER
    )
    return bench


def _read(bench: TreeBench) -> None:
    with bench.tree() as tree:
        for event in bench.events():
            tree.event_acl(event)
        for name in run(tree.children("/")):
            assert tree.get(f"/{name}") is not None
        run(tree.reapable(lambda _path, _mtime: 0))
        run(tree.orphaned_sessions())


def _feed_command(data: bytes) -> None:
    """A payload that can be decoded must never stop the member that applies it."""
    run(decode_payload(data))
    bench = _bench()
    bench.command(data)
    _read(bench)


def _command_seeds() -> Sequence[bytes]:
    writes = (
        [Create("/a/n", None, (Acl(31, "auth", ""),), 3), Create("/t", b"x", _ACL, 5, 100)],
        [Check("/a", 0), SetData("/a", b"x", 0), Delete("/a/e"), Reap("/a")],
        [SetAcl("/a", _ACL, 0)],
    )
    imported = Import("/a", b"", OPEN_ACL, 1, 2, 2**31 - 1, -2, 2**31 - 1, 5, 9)
    return (
        writes_payload(PREFIX, 1_700_000_000_000, 1, _IDENTITIES, writes, 2),
        write_payload(PREFIX, 0, 0, SUPER, [imported, Create("/a/", flags=2)]),
        open_session_payload(PREFIX, -(2**63), 4000, 4, b"secret"),
        move_session_payload(PREFIX, 1, 9000, 9),
        close_session_payload(PREFIX, 1, 2),
    )


def _feed_value(data: bytes) -> None:
    """Any value can be read, and what is read can be written again."""
    stored = KeyValue(
        value=data, create_revision=2, mod_revision=3, version=2, lease=1
    ).SerializeToString()
    node, counters = records.read_node("/a", stored), records.read_counters("/a", stored)
    assert node is not None
    assert records.stat_of(node, counters).num_children >= 0
    permits(node.acl, 31, _IDENTITIES)
    records.counters_value(counters)
    rewritten = KeyValue(value=records.node_value(node, 4)).SerializeToString()
    again = records.read_node("/a", rewritten)
    assert again is not None
    assert (again.data, again.acl, again.version) == (node.data, node.acl, node.version)
    if session := records.read_session(1, stored):
        assert records.session_value(session.timeout_ms, session.secret) == data


def _value_seeds() -> Sequence[bytes]:
    bench = _bench()
    return [bench.range(PREFIX + key).kvs[0].value for key in _KEYS]


TARGETS = (
    Target(
        "znodes-command",
        stateless(_feed_command),
        (CommandError, EtcdError),
        _command_seeds,
        cost=4,
    ),
    Target("znodes-value", stateless(_feed_value), (), _value_seeds, rejects=False),
)
