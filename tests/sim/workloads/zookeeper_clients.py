"""ZooKeeper clients that pipeline requests, set watches, move between members and miss heartbeats.

They behave like the Java client: a reconnect presents the last zxid seen and restores the watches.
`tests.linear.zookeeper_check` checks their histories at the end of the seed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterator
from functools import partial
from typing import Any, Final

from tests.linear.result import Verdict
from tests.linear.zookeeper_check import (
    SUBTREE,
    ChangeWatches,
    Event,
    Exchange,
    Notification,
    PersistentWatch,
    Read,
    Request,
    SessionHistory,
    Transaction,
    check_linearizable,
    check_sessions,
)
from tests.linear.zookeeper_model import Check, Create, Delete, SetAcl, SetData
from tests.sim.checks.observer import ViolationError
from tests.sim.prng import Prng
from tests.sim.tracking.canonical_history import canonical_history_of
from tests.sim.workloads import zookeeper_subtree as subtree
from tests.sim.workloads.clients import Clients, Script, Sleep, Wait, run_script
from tests.sim.workloads.zookeeper_connection import Connection
from tests.sim.world import MS
from tests.support.zookeeper import frames as zk

__all__ = ("COVERAGE", "SUBTREE_COVERAGE", "ZooKeeperClients")

COVERAGE: Final = (
    *("reply", "version mismatch", "watch event", "watches restored", "session moved"),
    *("session expired", "session closed", "write without a reply", "linearizable"),
    "member paused in a move",
)
"""What a campaign must have observed at least once."""
SUBTREE_COVERAGE: Final = (
    *("multi applied", "multi rolled back", "denied by an ACL", "event in the subtree"),
    "persistent watches restored",
)

_REGISTERS: Final = ("/a", "/b", "/c")
_QUEUE: Final = "/queue"
_FASTEST_CLOCK_PERCENT: Final = 110


class ZooKeeperClients:
    """All ZooKeeper clients of a seed."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients
        self._world = clients.cluster.world
        self._histories: list[SessionHistory] = []
        self._sessions: dict[int, _Session] = {}

    def start(self) -> None:
        for number in range(self._world.params.zookeeper_clients):
            script = self._run(number, self._world.prng.fork(f"zookeeper {number}"))
            run_script(self._world, self._clients.client_network, script)

    def _run(self, number: int, rng: Prng) -> Script:
        while not self._clients.stopped:
            history = SessionHistory(0)
            self._histories.append(history)
            name = f"z{number}.{len(self._histories)}"
            session = _Session(self._clients, name, history, rng, partial(self._written, rng))
            self._sessions[number] = session
            yield from session.run()

    def _written(self, rng: Prng, path: str) -> None:
        """Has some client read a node just after a write, when its member is likeliest to lag."""
        rng.pick(list(self._sessions.values())).read_after_sync(path)

    def check(self) -> None:
        """Reports the first violation in the clients' histories."""
        if not self._histories:
            return
        world, znodes = self._world, canonical_history_of(self._world).znodes
        for finding in check_sessions(self._histories, znodes.tree, znodes.ended_ns):
            world.violate(ViolationError(*finding))
            return
        verdict, details = check_linearizable(self._histories)
        if verdict is Verdict.ILLEGAL:
            world.violate(ViolationError("Z1", details))
        world.fire("zookeeper: linearizable" if verdict is Verdict.LEGAL else "search given up")


class _Session:
    """One session, from its first connection until it is closed or has expired."""

    def __init__(
        self,
        clients: Clients,
        name: str,
        history: SessionHistory,
        rng: Prng,
        on_write: Callable[[str], None],
    ) -> None:
        self._on_write = on_write
        self._clients, self._name, self._history, self._rng = clients, name, history, rng
        self._world = clients.cluster.world
        self._timeout_ms = rng.pick((4_000, 6_000))
        self._password = bytes(16)
        self._zxid = 0
        self._ended = self._silent = False
        self._connection: Connection | None = None
        self._connections = 0
        self._handshake = Exchange("connect", 0, 0, 0)
        self._connected = False
        self._last_sent_ns = 0
        self._pending: deque[Exchange] = deque()
        self._resume: Callable[[Any], None] | None = None
        self._watches: dict[Notification, None] = {}
        self._versions: dict[str, int] = {}
        self._queued: list[str] = []
        self._uses_subtree = self._world.params.zookeeper_subtree
        self._persistent: dict[PersistentWatch, None] = {}
        self._credentials = [
            each for each in subtree.CREDENTIALS if self._uses_subtree and rng.chance(1, 2)
        ]
        history.identities = [("ip", "127.0.0.1"), *map(subtree.identity_of, self._credentials)]

    def run(self) -> Script:
        rng, think_ns = self._rng, self._world.params.zookeeper_think_ns
        while not (self._ended or self._clients.stopped):
            if not self._connected:
                yield from self._connect()
                continue
            action = rng.weighted(
                [(80, "work"), (8, "move"), (4, "hasty move"), (3, "idle"), (2, "silent"), (1, "")]
            )
            self._silent = action in ("idle", "silent")
            if action == "hasty move" and rng.chance(1, 2):
                self._pause_member()
            if action in ("work", "hasty move"):
                for _ in range(rng.between(1, 4)):
                    for request in self._draw():
                        self._send(request)
            if action in ("move", "hasty move"):
                yield Sleep(rng.below(3 * MS))
                self._disconnect()
            elif action == "idle":
                for _ in range(rng.between(1, 5)):
                    yield Sleep(self._timeout_ms * MS // 3)
                    self._send("ping")
                    yield from self._wait()
            elif action == "silent":
                yield Sleep(self._timeout_ms * MS * rng.between(70, 180) // 100)
            elif action == "work":
                yield from self._wait()
                yield Sleep(rng.below(think_ns) if rng.chance(2, 3) else 0)
            else:
                self._send("close")
                yield from self._wait()
        self._disconnect()

    def _pause_member(self) -> None:
        """Pauses this session's member, so that it reads requests after the session has moved."""
        assert self._connection is not None, "only a connected session can move"
        world, process = self._world, self._connection.process
        pause_ns = self._rng.between(50, 400) * MS
        faults_allowed = world.params.rates and world.now_ns + pause_ns < world.params.safety_ns
        if faults_allowed and process.serving and not process.paused:
            self._count("member paused in a move")
            process.pause(suspend=False)
            world.after(pause_ns, process.resume)

    def read_after_sync(self, path: str) -> None:
        if self._connected and not (self._pending or self._ended or self._silent):
            self._send("sync")
            self._send(Read(path))

    def _draw(self) -> Iterator[Request]:
        rng = self._rng
        path = rng.pick(_REGISTERS)
        data = f"{self._name}.{len(self._history.sent)}".encode()
        if self._uses_subtree and rng.chance(4, 5):
            yield subtree.draw(rng, data)
            return
        kind = rng.weighted(
            [(4, "swap"), (2, "set"), (4, "get"), (2, "sync"), (3, "create"), (2, "delete"),
             (3, "list")]
        )  # fmt: skip
        if kind in ("swap", "set"):
            yield SetData(path, data, self._versions.get(path, 0) if kind == "swap" else -1)
        elif kind == "create":
            yield Create(f"{_QUEUE}/n-", data, zk.SEQUENTIAL | zk.EPHEMERAL * rng.chance(3, 4))
        elif kind == "delete" and self._queued:
            yield Delete(rng.pick(self._queued))
        elif kind in ("delete", "list"):
            yield Read(_QUEUE, children=True, watch=rng.chance(1, 2))
        else:
            if kind == "sync":
                yield "sync"
            yield Read(path, watch=rng.chance(1, 2))

    # ---- the connection

    def _connect(self) -> Script:
        clients = self._clients
        process = clients.random_process(self._rng)
        self._connections += 1
        self._handshake = Exchange("connect", self._connections, 0, self._world.now_ns)
        self._world.log(f"{self._name} connects to {process.name} at zxid {self._zxid}")
        self._connection = Connection(
            clients.client_network, process, self._received, self._disconnect
        )
        self._connection.send(
            zk.connect(self._timeout_ms, self._history.id, self._password, self._zxid)
        )
        yield from self._wait()
        if not self._connected:
            yield Sleep(self._rng.between(10, 400) * MS)
            return
        for credentials in self._credentials:
            self._send(f"auth {credentials}")
        if self._persistent:
            self._count("persistent watches restored")
            self._send(ChangeWatches(tuple(self._persistent), "restore"))
        elif self._watches:
            self._count("watches restored")
            self._send("setWatches")
        if not self._versions:
            for path in (*_REGISTERS, _QUEUE, *[SUBTREE] * self._uses_subtree):
                self._send(Create(path))

    def _disconnect(self) -> None:
        connection, self._connection, self._connected = self._connection, None, False
        if connection is not None:
            connection.close()
        if any(isinstance(each.request, SetData) for each in self._pending):
            self._count("write without a reply")
        self._pending.clear()
        self._wake()

    def _wait(self) -> Generator[Wait, Any]:
        """Waits for all replies, and disconnects if they take two thirds of the timeout."""

        def begin(resume: Callable[[Any], None]) -> None:
            def time_out() -> None:
                if self._resume is waiting:
                    self._disconnect()

            # `resume` is the same object in every wait, so wrap it to identify this one.
            self._resume = waiting = partial(resume)
            self._world.after(self._timeout_ms * MS * 2 // 3, time_out)

        if self._connection is not None and (self._pending or not self._connected):
            yield Wait(begin)

    def _wake(self) -> None:
        resume, self._resume = self._resume, None
        if resume is not None:
            self._world.after(0, resume, None)

    def _count(self, what: str) -> None:
        self._world.fire(f"zookeeper: {what}")

    # ---- requests and replies

    def _send(self, request: Request) -> None:
        if self._connection is None:
            return
        special: dict[Request, int] = {"ping": zk.PING_XID, "setWatches": zk.SET_WATCHES_XID}
        xid = special.get(request, len(self._history.sent) + 1)
        if isinstance(request, str) and request.startswith("auth "):
            xid = zk.AUTH_XID
        exchange = Exchange(request, self._connections, xid, self._world.now_ns)
        exchange.keeps_alive, self._last_sent_ns = self._keeps_alive_ns(), exchange.sent
        self._history.sent.append(exchange)
        self._pending.append(exchange)
        self._world.log(f"{self._name} sends {xid} {request}")
        self._connection.send(zk.frame(self._encode(request), xid))

    def _shortest_timeout_ns(self) -> int:
        return self._timeout_ms * MS * 100 // _FASTEST_CLOCK_PERCENT

    def _keeps_alive_ns(self) -> int:
        """Returns how long a request that is sent now must keep the session alive.

        A member responds before it renews the lease, as a ZooKeeper follower does. If a fault stops
        the renewal, it must stop responding to a punctual client before the session can expire.
        """
        params, timeout_ns = self._world.params, self._shortest_timeout_ns()
        # The liveness phase partitions members even in seeds without faults.
        if not params.rates and self._world.now_ns + timeout_ns < params.safety_ns:
            return timeout_ns
        punctual = self._world.now_ns - self._last_sent_ns < timeout_ns // 2
        # A suspended member cannot tell how much time has passed.
        return timeout_ns // 10 if punctual and "suspend" not in params.rates else 0

    def _encode(self, request: Request | SetAcl | Check) -> bytes:
        data = [watch.path for watch in self._watches if not watch.children]
        parents = [watch.path for watch in self._watches if watch.children]
        match request:
            case Create():
                return zk.create(*request)
            case Delete():
                return zk.delete(*request)
            case SetData():
                return zk.set_data(*request)
            case Read(path, children, watch):
                return (zk.get_children if children else zk.get_data)(path, watch=watch)
            case SetAcl():
                return zk.set_acl(*request)
            case Check():
                return zk.check(*request)
            case Transaction(writes, multi):
                return zk.multi(map(self._encode, writes)) if multi else self._encode(writes[0])
            case ChangeWatches(watches, "restore"):
                exact = [path for path, recursive in watches if not recursive]
                roots = [path for path, recursive in watches if recursive]
                return zk.set_watches2(self._zxid, data, parents, exact, roots)
            case ChangeWatches(((path, recursive),), action):
                encode = zk.add_persistent_watch if action == "add" else zk.remove_persistent_watch
                return encode(path, recursive=recursive)
            case "setWatches":
                return zk.set_watches(self._zxid, data, parents)
            case str() if request.startswith("auth "):
                return zk.add_auth(request.removeprefix("auth "))
        return {"ping": zk.PING, "close": zk.CLOSE, "sync": zk.sync("/")}[request]

    def _received(self, frame: bytes) -> None:
        if not self._connected:
            self._accepted(zk.Connected.parse(frame))
            return
        reply = zk.Reply(frame)
        if reply.xid == zk.EVENT_XID:
            kind, _, path = reply.integer(), reply.integer(), reply.text()
            event = Notification(path, kind == zk.CHILDREN_CHANGED)
            self._world.log(f"{self._name} receives {event}")
            self._count("watch event")
            self._history.received.append(Event(kind, path, reply.zxid))
            if path.startswith(SUBTREE):
                self._count("event in the subtree")
            else:
                self._watches.pop(event, None)
                self._history.received.append(event)
        elif not self._pending:
            self._world.violate(ViolationError("Z2", f"{self._name}: surplus reply {reply.xid}"))
        else:
            self._answered(self._pending.popleft(), reply)

    def _accepted(self, reply: zk.Connected) -> None:
        self._world.log(f"{self._name} has session {reply.session:x} for {reply.timeout_ms} ms")
        if reply.timeout_ms <= 0:
            self._count("session expired")
            self._history.expired = self._world.now_ns
            self._ended = True
            self._disconnect()
            return
        if self._history.id:
            self._count("session moved")
        self._timeout_ms, self._history.id, self._password = reply
        self._handshake.keeps_alive = self._shortest_timeout_ns()
        self._history.received.append(self._handshake)
        self._last_sent_ns = self._handshake.sent
        self._connected = True
        self._wake()

    def _answered(self, exchange: Exchange, reply: zk.Reply) -> None:
        exchange.received, exchange.reply_xid = self._world.now_ns, reply.xid
        exchange.zxid, exchange.error = reply.zxid, reply.error
        self._history.received.append(exchange)
        self._count("version mismatch" if reply.error == zk.BAD_VERSION else "reply")
        if reply.error == zk.NO_AUTH:
            self._count("denied by an ACL")
        if reply.xid != exchange.xid:
            self._disconnect()
            return
        if exchange.request != "ping":
            self._zxid = max(self._zxid, reply.zxid)
        if not reply.error:
            exchange.result = self._result(exchange.request, reply)
        self._world.log(f"{self._name} receives {exchange}")
        if not self._pending:
            self._wake()

    def _result(self, request: Request, reply: zk.Reply) -> Any:
        if isinstance(request, Create):
            return reply.text()
        if isinstance(request, SetData):
            stat = reply.stat()
            self._versions[request.path] = stat.version
            self._on_write(request.path)
            return stat
        if isinstance(request, Transaction) and request.multi:
            results = reply.results()
            # The operations before the one that failed have the code 0.
            if results[0][0] == 0:
                self._count("multi rolled back" if results[-1][0] else "multi applied")
            return results
        if isinstance(request, ChangeWatches):
            if request.action == "remove":
                self._persistent.pop(request.watches[0], None)
            else:
                self._persistent.update(dict.fromkeys(request.watches))
        if isinstance(request, Read) and request.path.startswith(SUBTREE):
            # Its one-shot watches are not restored, so that all its events have a zxid.
            return sorted(reply.texts()) if request.children else reply.buffer(), reply.stat()
        if isinstance(request, Read):
            if request.watch:
                self._watches[Notification(request.path, request.children)] = None
            if request.children:
                names = sorted(reply.texts())
                self._queued = [f"{request.path}/{name}" for name in names]
                return names, reply.stat()
            data, stat = reply.buffer(), reply.stat()
            self._versions[request.path] = stat.version
            return data, stat
        if request == "close":
            self._count("session closed")
            self._ended = True
        return None
