"""Checks what ZooKeeper sessions observed against ZooKeeper's guarantees.

Z1 uses only the clients' observations. The other checks also use the reference tree, which has
applied the committed log.

- Z1: versioned writes, and reads that follow `sync`, are linearizable.
- Z2: a session's requests are answered and executed in order, without gaps on one connection.
- Z3: a session never sees an older state, even on another member.
- Z4: a watch event arrives once, and before any reply from a state that includes the change, but
  after those from earlier states.
- Z5: sequence numbers are unique.
- Z6: every result is a state of the reference tree. This covers each parent's counters, and the
  deletion of a session's ephemeral nodes in one step.
- Z7: a session ends only at its client's request, or after its timeout.
- Z8: a multi takes effect as a whole or not at all, with the reference tree's result for each
  operation.
- Z9: a read or write fails with NoAuth exactly if an ACL denies it.
- Z10: a connection receives exactly the events that its persistent, recursive and one-shot watches
  match and that it may read, in order.

Z8 to Z10 cover `SUBTREE`, whose nodes come and go and have ACLs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, NamedTuple

from tests.linear import wgl
from tests.linear.history import Operation, Outcome
from tests.linear.result import Verdict
from tests.linear.zookeeper_model import (
    Create,
    Delete,
    Identities,
    Node,
    SetData,
    SyncedRead,
    Tree,
    VersionedNodeModel,
    Write,
    attempt,
    permits,
)
from tests.support.zookeeper import frames as zk

SUBTREE = "/tree"
_STATES_MAX = 50_000
_REJECTED = (zk.SESSION_EXPIRED, -118, -125)
"""The errors that do not depend on the tree: also SessionMoved and QuotaExceeded."""

Finding = tuple[str, str]
"""The number of the violated guarantee, and the details."""


class Read(NamedTuple):
    """`getData`, which returns (data, Stat), or `getChildren2`, which returns (names, Stat)."""

    path: str
    children: bool = False
    watch: bool = False


class Notification(NamedTuple):
    path: str
    children: bool


class Event(NamedTuple):
    """A watch event as it was received. Outside `SUBTREE`, it is also a `Notification`."""

    kind: int
    path: str
    zxid: int


class Transaction(NamedTuple):
    """A write in `SUBTREE`. The result of a multi is that of `Reply.results`."""

    writes: tuple[Write, ...]
    multi: bool = True


class PersistentWatch(NamedTuple):
    path: str
    recursive: bool


class ChangeWatches(NamedTuple):
    """`addWatch`, `removeWatches`, or the `setWatches2` that restores watches."""

    watches: tuple[PersistentWatch, ...]
    action: str


Request = Create | Delete | SetData | Read | Transaction | ChangeWatches | str


@dataclass
class Exchange:
    """A request and its reply, if any. Requests that need no check of their own are strings."""

    request: Request
    connection: int
    xid: int
    sent: int
    received: int | None = None
    reply_xid: int = 0
    zxid: int = 0
    error: int = 0
    result: Any = None
    keeps_alive: int = 0
    """The time after `sent` for which the session must live if the request succeeds."""


@dataclass
class SessionHistory:
    id: int
    sent: list[Exchange] = field(default_factory=list)
    received: list[Exchange | Notification | Event] = field(default_factory=list)
    expired: int | None = None
    """The time at which a reconnect was rejected because the session had ended."""
    identities: Identities = ()


def check_sessions(
    sessions: Sequence[SessionHistory], tree: Tree, ended: Mapping[int, int]
) -> Iterator[Finding]:
    """Yields all violations. `ended` has the time at which each session ended in the store."""
    applied = {
        node.data: node.mzxid for state in tree.states for node in state.values() if node.version
    }
    for session in sessions:
        for number, message in (
            *_check_replies(session, tree),
            *_check_write_order(session, applied),
            *_check_transactions(session, tree),
            *_check_watches(session, tree),
            *_check_event_order(session),
            *_check_subtree_events(session, tree),
            *_check_end(session, ended.get(session.id)),
        ):
            yield number, f"session {session.id:x}: {message}"
    names = Counter(
        each.result
        for session in sessions
        for each in session.sent
        if isinstance(each.request, Create) and each.request.flags & zk.SEQUENTIAL and each.result
    )
    yield from (("Z5", f"{name} was created {n} times") for name, n in names.items() if n > 1)


def check_linearizable(sessions: Sequence[SessionHistory]) -> tuple[Verdict, str]:
    """Checks Z1."""
    history = [op for number, each in enumerate(sessions) for op in _operations(number, each)]
    # A write without a reply needs a place in the order only if no reply accounts for its version.
    taken = {(op.request.path, op.response) for op in history if isinstance(op.request, SetData)}
    history = [
        op
        for op in history
        if op.outcome is Outcome.OK
        or op.request.version < 0
        or (op.request.path, op.request.version + 1) not in taken
    ]
    result = wgl.check(VersionedNodeModel(), history, _STATES_MAX)
    return result.verdict, str(result)


def _operations(client: int, session: SessionHistory) -> Iterator[Operation]:
    for before, each in zip([None, *session.sent], session.sent, strict=False):
        request, answered = each.request, each.received is not None
        if isinstance(request, SetData):
            if answered and each.error in (0, zk.BAD_VERSION):
                version = None if each.error else each.result.version
                yield Operation(client, each.sent, request, each.received, Outcome.OK, version)
            elif each.error != zk.NO_NODE:
                yield Operation(client, each.sent, request)
        synced = before is not None and before.request == "sync" and not before.error
        if before and synced and before.connection == each.connection and each.result:
            assert isinstance(request, Read), "only getData may follow sync"
            data, stat = each.result
            read, state = SyncedRead(request.path), (stat.version, data)
            yield Operation(client, before.sent, read, each.received, Outcome.OK, state)


def _replies(session: SessionHistory) -> Iterator[Exchange]:
    return (each for each in session.received if isinstance(each, Exchange))


def _check_replies(session: SessionHistory, tree: Tree) -> Iterator[Finding]:
    seen = 0
    for each in _replies(session):
        request = each.request
        if each.reply_xid != each.xid:
            yield "Z2", f"the reply to {each} is out of order"
        if each.zxid <= 0 or request == "ping":
            continue
        if each.zxid < seen:
            yield "Z3", f"{each} follows zxid {seen}"
        elif isinstance(request, Read) and _is_denied(session, each, tree) != (
            each.error == zk.NO_AUTH
        ):
            yield "Z9", f"{each} as {session.identities}: {tree.at(each.zxid).get(request.path)}"
        elif isinstance(request, Read) and each.error in (0, zk.NO_NODE):
            if not any(_matches(each, s.get(request.path)) for s in tree.between(seen, each.zxid)):
                stale = any(_matches(each, s.get(request.path)) for s in tree.between(0, seen))
                expected = tree.at(each.zxid).get(request.path)
                yield "Z3" if stale else "Z6", f"{each} after zxid {seen}; expected {expected}"
        elif isinstance(request, Create | Delete | SetData) and not each.error:
            if each.zxid == seen:
                yield "Z2", f"an earlier request already saw the effect of {each}"
            elif not _took_effect(each, request, tree):
                yield "Z6", f"{each} is not in the reference tree at its zxid"
        seen = max(seen, each.zxid)


def _is_denied(session: SessionHistory, read: Exchange, tree: Tree) -> bool:
    assert isinstance(read.request, Read)
    node = tree.at(read.zxid).get(read.request.path)
    return node is not None and not permits(node.acl, zk.READ, session.identities)


def _check_transactions(session: SessionHistory, tree: Tree) -> Iterator[Finding]:
    """Repeats each write on the state before it, with the identities that its client knows."""
    for each in _replies(session):
        if not isinstance(request := each.request, Transaction) or each.error in _REJECTED:
            continue
        count = len(request.writes)
        codes = [code for code, _ in each.result] if each.result else [each.error] * count
        before = tree.at(each.zxid if any(codes) else each.zxid - 1)
        outcome = attempt(before, each.zxid, session.id, request.writes, session.identities)
        expected = [0] * len(outcome.results)
        if outcome.error:
            expected += [outcome.error, *[zk.RUNTIME_INCONSISTENCY] * (count - len(expected) - 1)]
        if codes != expected:
            number = "Z9" if zk.NO_AUTH in (*codes, *expected) else "Z8"
            yield number, f"{each} as {session.identities}; expected {expected}"
        elif outcome.nodes != tree.at(each.zxid):
            yield "Z8", f"{each} is not the difference that its zxid made in the reference tree"
        elif each.result and not outcome.error:
            for (_, value), node in zip(each.result, outcome.results, strict=True):
                if isinstance(value, zk.Stat) and not (node and _same_stat(value, node)):
                    yield "Z8", f"{each}; expected {node}"


def _same_stat(stat: zk.Stat, node: Node) -> bool:
    names = ("czxid", "mzxid", "pzxid", "owner", "version", "cversion", "aversion")
    same = all(getattr(stat, name) == getattr(node, name) for name in names)
    return same and (stat.children, stat.data_length) == (len(node.children), len(node.data))


def _matches(read: Exchange, node: Node | None) -> bool:
    if read.error or node is None:
        return bool(read.error) and node is None
    content, stat = read.result
    expected = node.data if isinstance(content, bytes) else sorted(node.children)
    return content == expected and _same_stat(stat, node)


def _took_effect(each: Exchange, request: Create | Delete | SetData, tree: Tree) -> bool:
    path = each.result if isinstance(request, Create) else request.path
    node = tree.at(each.zxid).get(path)
    if isinstance(request, Delete):
        return node is None and path in tree.at(each.zxid - 1)
    if node is None or (node.data, node.mzxid) != (request.data, each.zxid):
        return False
    return isinstance(request, Create) or _same_stat(each.result, node)


def _check_write_order(session: SessionHistory, applied: Mapping[bytes, int]) -> Iterator[Finding]:
    """Also covers writes without a reply, which are recognized by their unique data."""
    last, lost = 0, None
    for each in session.sent:
        if isinstance(each.request, Read) and 0 < each.zxid < last:
            yield "Z2", f"{each} was executed before an earlier write at {last}"
        if not isinstance(each.request, SetData):
            continue
        zxid = applied.get(each.request.data)
        if zxid is None:
            if each.request.version < 0 and each.received is None:
                lost = each
            continue
        if zxid < last:
            yield "Z2", f"{each} took effect at {zxid}, before an earlier write at {last}"
        if lost is not None and lost.connection == each.connection:
            yield "Z2", f"{each} took effect, but the earlier {lost} did not"
        last = zxid


def _check_watches(session: SessionHistory, tree: Tree) -> Iterator[Finding]:
    def last_change(watch: Notification, zxid: int) -> int:
        node = tree.at(zxid).get(watch.path)
        return -1 if node is None else node.pzxid if watch.children else node.mzxid

    watches: dict[Notification, int] = {}
    for each in session.received:
        if isinstance(each, Event):
            continue
        if isinstance(each, Notification):
            since = watches.pop(each, None)
            if since is None or since == last_change(each, tree.zxids[-1]):
                yield "Z4", f"received {each} without a watch or without a change"
            continue
        if each.zxid <= 0 or each.request in ("ping", "close") or each.error == zk.SESSION_EXPIRED:
            continue
        for watch, since in watches.items():
            if last_change(watch, each.zxid) != since:
                yield "Z4", f"{each} arrived before {watch} for the change after zxid {since}"
        if _sets_watch(each) and not each.request.path.startswith(SUBTREE):
            stat, children = each.result[1], each.request.children
            watches[Notification(each.request.path, children)] = (
                stat.pzxid if children else stat.mzxid
            )


def _sets_watch(each: Exchange) -> bool:
    return isinstance(each.request, Read) and each.request.watch and not each.error


def _shows_state(each: Exchange) -> bool:
    """Returns whether a reply's zxid is that of a state, and has a place among the events."""
    return each.zxid > 0 and each.request not in ("ping", "close")


def _check_event_order(session: SessionHistory) -> Iterator[Finding]:
    latest = 0
    for each in session.received:
        if isinstance(each, Event):
            latest = max(latest, each.zxid)
        elif isinstance(each, Exchange) and _shows_state(each) and each.zxid < latest:
            yield "Z4", f"{each} arrived after an event of zxid {latest}"


def _check_subtree_events(session: SessionHistory, tree: Tree) -> Iterator[Finding]:
    """Between two replies, the events must be those of the zxids in between."""
    persistent: set[PersistentWatch] = set()
    once: set[Notification] = set()
    events: list[Event] = []
    seen = 0

    def expected(last: int) -> Iterator[Event]:
        for zxid, (kind, path, acl) in tree.changes(seen, last):
            of_children = kind == zk.CHILDREN_CHANGED
            fired = once & {
                Notification(path, of_children),
                Notification(path, of_children or kind == zk.DELETED),
            }
            once.difference_update(fired)
            matches = any(
                f"{path}/".startswith(f"{root}/") and not of_children if recursive else path == root
                for root, recursive in persistent
            )
            if (fired or matches) and permits(acl, zk.READ, session.identities):
                yield Event(kind, path, zxid)

    for each in (*session.received, Exchange("connect", 0, 0, 0)):
        if isinstance(each, Event) and each.path.startswith(SUBTREE):
            events.append(each)
        if not isinstance(each, Exchange):
            continue
        if each.request == "connect":
            # The previous connection may have ended before some of its events.
            if events != (due := list(islice(expected(tree.zxids[-1]), len(events)))):
                yield "Z10", f"received {events} after zxid {seen}; expected {due}"
            persistent, once, events = set(), set(), []
        elif _shows_state(each):
            if events != (due := list(expected(each.zxid))):
                yield "Z10", f"received {events} from zxid {seen} until {each}; expected {due}"
            events, seen, request = [], each.zxid, each.request
            if isinstance(request, ChangeWatches) and not each.error:
                persistent -= set(request.watches)
                persistent |= set(() if request.action == "remove" else request.watches)
            elif _sets_watch(each) and request.path.startswith(SUBTREE):
                once.add(Notification(request.path, request.children))


def _check_end(session: SessionHistory, ended: int | None) -> Iterator[Finding]:
    if session.expired is not None and (ended is None or ended > session.expired):
        ended = session.expired
    if ended is None or any(e.request == "close" and e.sent <= ended for e in session.sent):
        return
    for each in _replies(session):
        if each.keeps_alive and not each.error and ended < each.sent + each.keeps_alive:
            yield "Z7", f"it ended at {ended}, too soon after {each}"
