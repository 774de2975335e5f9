"""Tests that the ZooKeeper checker accepts a valid history and reports each planted fault."""

from __future__ import annotations

from typing import Any

from tests.linear.result import Verdict
from tests.linear.zookeeper_check import (
    ChangeWatches,
    Event,
    Exchange,
    Notification,
    PersistentWatch,
    Read,
    SessionHistory,
    Transaction,
    check_linearizable,
    check_sessions,
)
from tests.linear.zookeeper_model import Check, Create, Delete, SetData, Tree
from tests.support.zookeeper import frames as zk

OWNER = 7
QUEUED = Create("/a/n-", b"", zk.SEQUENTIAL | zk.EPHEMERAL)
FIRST, SECOND = SetData("/a", b"first"), SetData("/a", b"second")
TREE = Tree()
for _zxid, _write in enumerate((Create("/a"), FIRST, SECOND, QUEUED, QUEUED), 1):
    TREE.write(_zxid, OWNER, [_write])
TREE.delete_ephemerals(6, OWNER)
SECRET = Create("/tree/secret", acl=((zk.ALL, "digest", "ann:hash"),))
MULTI = Transaction((Create("/tree/b"), SECRET, Delete("/tree/b")))
TREE.write(7, OWNER, [Create("/tree")])
TREE.write(8, OWNER, MULTI.writes)


def stat(zxid: int) -> zk.Stat:
    n = TREE.at(zxid)["/a"]
    sizes = len(n.data), len(n.children)
    return zk.Stat(n.czxid, n.mzxid, 0, 0, n.version, n.cversion, 0, n.owner, *sizes, n.pzxid)


def answered(request: Any, zxid: int, result: Any = None, at: int = 0) -> Exchange:
    return Exchange(request, 1, 1, at, at + 1, 1, zxid, 0, result, keeps_alive=100)


def read(zxid: int, *, watch: bool = False, at: int = 0) -> Exchange:
    return answered(Read("/a", watch=watch), zxid, (TREE.at(zxid)["/a"].data, stat(zxid)), at)


def session(*seen: Exchange | Notification | Event) -> SessionHistory:
    sent = [each for each in seen if isinstance(each, Exchange)]
    received = [e for e in seen if not isinstance(e, Exchange) or e.received is not None]
    return SessionHistory(OWNER, sent, received)


def violated(*sessions: SessionHistory, ended: int = 1_000) -> set[str]:
    return {number for number, _ in check_sessions(sessions, TREE, {OWNER: ended})}


def test_a_valid_history() -> None:
    history = session(
        read(1, watch=True),
        Notification("/a", children=False),
        answered(FIRST, 2, stat(2), at=2),
        answered(SECOND, 3, stat(3), at=4),
        answered(QUEUED, 4, "/a/n-0000000000"),
        answered(Read("/a", children=True), 6, ([], stat(6))),
    )
    assert not violated(history)
    assert check_linearizable([history])[0] is Verdict.LEGAL
    assert stat(6).cversion == 4


def test_two_winners_of_one_version_or_a_stale_read_after_sync() -> None:
    winners = [session(answered(w._replace(version=0), 2, stat(2))) for w in (FIRST, SECOND)]
    assert check_linearizable(winners)[0] is Verdict.ILLEGAL
    assert check_linearizable([winners[0], session(read(1, at=5))])[0] is Verdict.LEGAL
    synced = session(answered("sync", 1, at=5), read(1, at=5))
    assert check_linearizable([winners[0], synced])[0] is Verdict.ILLEGAL


def test_requests_out_of_order() -> None:
    swapped = read(1)
    swapped.reply_xid = 2
    assert violated(session(swapped)) == {"Z2"}
    assert violated(session(read(2), answered(FIRST, 2, stat(2)))) == {"Z2"}
    assert violated(session(Exchange(SECOND, 1, 1, 0), Exchange(FIRST, 2, 2, 0))) == {"Z2"}
    assert violated(session(Exchange(FIRST, 0, 1, 0), read(1))) == {"Z2"}
    lost = Exchange(SetData("/a", b"lost"), 1, 1, 0)
    assert violated(session(lost, Exchange(FIRST, 1, 2, 0))) == {"Z2"}
    assert not violated(session(lost, Exchange(FIRST, 2, 2, 0)))


def test_an_older_state() -> None:
    assert violated(session(read(3), read(2))) == {"Z3"}
    stale = read(2)
    stale.zxid = 3
    assert violated(session(read(3), stale)) == {"Z3"}


def test_a_late_or_surplus_watch_event() -> None:
    event = Notification("/a", children=False)
    assert violated(session(read(1, watch=True), read(2), event)) == {"Z4"}
    assert violated(session(read(1, watch=True), event, event)) == {"Z4"}
    assert violated(session(read(3, watch=True), event)) == {"Z4"}


def test_a_sequence_number_used_twice() -> None:
    assert violated(*[session(answered(QUEUED, 4, "/a/n-0000000000"))] * 2) == {"Z5"}


def test_wrong_counters_or_half_of_the_ephemeral_nodes() -> None:
    listing = Read("/a", children=True)
    assert violated(session(answered(listing, 6, ([], stat(6)._replace(cversion=2))))) == {"Z6"}
    half = ["n-0000000001"], stat(6)._replace(cversion=3, children=1)
    assert violated(session(answered(listing, 6, half))) == {"Z6"}


def test_an_early_expiry() -> None:
    assert violated(session(read(1, at=50)), ended=149) == {"Z7"}
    assert not violated(session(read(1, at=50)), ended=150)
    assert not violated(session(read(1, at=50), Exchange("close", 1, 2, 60)), ended=70)


def test_an_event_before_the_reply_from_an_earlier_state() -> None:
    reply, event = answered(FIRST, 2, stat(2)), Event(zk.DATA_CHANGED, "/a", 3)
    assert not violated(session(reply, event))
    assert violated(session(event, reply)) == {"Z4"}


def test_a_multi_with_wrong_results_or_effects() -> None:
    def multi(request: Transaction, zxid: int, *codes: int) -> set[str]:
        return violated(session(answered(request, zxid, [(code, None) for code in codes])))

    assert not multi(MULTI, 8, 0, 0, 0)
    assert multi(Transaction(MULTI.writes[:2]), 8, 0, 0) == {"Z8"}
    failing = Transaction((Create("/tree/c"), Check("/tree/c", 1), Delete("/tree/c")))
    assert not multi(failing, 8, 0, zk.BAD_VERSION, zk.RUNTIME_INCONSISTENCY)
    assert multi(failing, 8, 0, 0, zk.BAD_VERSION) == {"Z8"}


def test_an_acl_that_is_ignored_or_denies_its_user() -> None:
    for request in (Read(SECRET.path), Transaction((SetData(SECRET.path, b""),), multi=False)):
        exchange = answered(request, 8)
        exchange.error = zk.NO_AUTH
        history = session(exchange)
        assert not violated(history)
        history.identities = [("digest", "ann:hash")]
        assert violated(history) == {"Z9"}
    assert violated(session(answered(Read(SECRET.path), 8, (b"", stat(1))))) == {"Z9"}


def test_missing_surplus_or_unreadable_events_of_a_recursive_watch() -> None:
    def watched(*events: Event) -> set[str]:
        add = ChangeWatches((PersistentWatch("/tree", recursive=True),), "add")
        return violated(session(answered(add, 7), *events, answered("sync", 8)))

    created, deleted = (Event(kind, "/tree/b", 8) for kind in (zk.CREATED, zk.DELETED))
    assert not watched(created, deleted)
    assert watched(created) == watched(deleted, created) == {"Z10"}
    assert watched(created, Event(zk.CREATED, SECRET.path, 8), deleted) == {"Z10"}
    assert watched(created, deleted, Event(zk.CHILDREN_CHANGED, "/tree", 8)) == {"Z10"}
