"""The load generator: raw sessions in one thread, and the workloads that drive them.

A workload opens its sessions and returns a handler for each. A handler receives the frames that
have arrived, sends further requests, and returns the number of operations that they completed.
"""

from __future__ import annotations

import itertools
import select
import socket
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, closing, suppress

from benchmarks.comparison.processes import InvalidRunError
from tests.support.zookeeper import frames as zk

JVM = ("-Xmx1000m",)
"""The heap limit that zkServer.sh sets. The compiler and the collector keep their defaults."""
CREATOR_ACL = ((zk.ALL, "auth", ""),)
VALUE = bytes(100)
HOT_NODES = 1_000
CONNECTIONS = 9
PIPELINE = 16
CONTENDERS = 9
_BATCH = 100
_TIMEOUT_S = 30
_OK = bytes(4)
_run_numbers = itertools.count()

Handler = Callable[[list[bytes]], int]


class Session:
    """A session on a blocking socket."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), _TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.send = self.socket.sendall
        self._rest = b""
        self.send(zk.connect(1000 * _TIMEOUT_S))
        while not self.receive():
            pass

    def receive(self) -> list[bytes]:
        received = self.socket.recv(65536)
        if not received:
            raise InvalidRunError("the server closed a connection")
        frames, self._rest = zk.split(self._rest + received)
        return frames

    def call(self, *requests: bytes, xid: int = 1) -> list[bytes]:
        """Sends the requests and returns their replies, which must be successful."""
        self.send(b"".join(zk.frame(request, xid) for request in requests))
        replies: list[bytes] = []
        while len(replies) < len(requests):
            replies += self.receive()
        _check(replies)
        return replies

    def close(self) -> None:
        """Ends the session after its requests in flight, so that none runs into the next run."""
        with self.socket, suppress(InvalidRunError, OSError):
            self.send(zk.frame(zk.CLOSE, 2))
            while not any(zk.Reply(each).xid == 2 for each in self.receive()):
                pass


def _check(replies: list[bytes]) -> None:
    for reply in replies:
        if reply[12:16] != _OK:
            raise InvalidRunError(f"a request failed with error {zk.Reply(reply).error}")


class Load(ExitStack):
    """The sessions of one run, spread evenly over the servers."""

    def __init__(self, ports: Sequence[int], credentials: str = "") -> None:
        super().__init__()
        self._credentials = credentials
        self.acl = CREATOR_ACL if credentials else zk.OPEN_ACL
        self._ports = itertools.cycle(ports)
        self._poll = self.enter_context(select.epoll())
        self._handlers: dict[int, tuple[Session, Handler]] = {}

    def session(self) -> Session:
        """Opens a session whose server has applied all earlier writes."""
        session = self.enter_context(closing(Session(next(self._ports))))
        if self._credentials:
            session.call(zk.add_auth(self._credentials), xid=zk.AUTH_XID)
        session.call(zk.sync("/"))
        return session

    def new_node(self) -> str:
        path = f"/run-{next(_run_numbers)}"
        self.session().call(zk.create(path, acl=self.acl))
        return path

    def handle(self, session: Session, handler: Handler) -> None:
        self._handlers[session.socket.fileno()] = session, handler
        self._poll.register(session.socket, select.EPOLLIN)

    def run(self, seconds: float) -> int:
        """Returns the number of operations completed in this time."""
        completed, end = 0, time.perf_counter() + seconds
        while (left := end - time.perf_counter()) > 0:
            for descriptor, _ in self._poll.poll(left):
                session, handler = self._handlers[descriptor]
                completed += handler(session.receive())
        return completed


def path_of(number: int) -> str:
    return f"/data-{number // HOT_NODES}/node-{number}"


def fill(port: int, nodes: int, existing: int = 0) -> None:
    """Grows the tree to at least `nodes` nodes, a thousand per parent."""
    with closing(Session(port)) as session:
        for first in range(existing, nodes, HOT_NODES):
            parent = f"/data-{first // HOT_NODES}"
            creates = [zk.create(path_of(first + n), VALUE) for n in range(HOT_NODES)]
            batches = [zk.multi(creates[n : n + _BATCH]) for n in range(0, HOT_NODES, _BATCH)]
            *_, listing = session.call(zk.create(parent), *batches, zk.get_children(parent))
            if (found := zk.Reply(listing).integer()) != HOT_NODES:
                raise InvalidRunError(f"{parent} has {found} children, expected {HOT_NODES}")


def pipeline(
    load: Load,
    requests: Sequence[bytes],
    expected: bytes = b"",
    connections: int = CONNECTIONS,
    depth: int = PIPELINE,
) -> None:
    """Keeps `depth` requests in flight per connection. Reply bodies start with `expected`."""
    frames = [zk.frame(request) for request in requests]
    start = _OK + expected

    def begin(session: Session, upcoming: Iterator[bytes]) -> None:
        def handler(replies: list[bytes]) -> int:
            for reply in replies:
                if not reply.startswith(start, 12):
                    raise InvalidRunError(f"unexpected reply: {reply[:40].hex()}")
            session.send(b"".join(itertools.islice(upcoming, len(replies))))
            return len(replies)

        load.handle(session, handler)
        session.send(b"".join(itertools.islice(upcoming, depth)))

    for number, session in enumerate([load.session() for _ in range(connections)]):
        offset = number * len(frames) // connections
        begin(session, itertools.cycle(frames[offset:] + frames[:offset]))


def get(load: Load) -> None:
    requests = [zk.get_data(path_of(n)) for n in range(HOT_NODES)]
    pipeline(load, requests, len(VALUE).to_bytes(4) + VALUE)


def set_(load: Load) -> None:
    pipeline(load, [zk.set_data(path_of(n), VALUE) for n in range(HOT_NODES)])


def lock(load: Load) -> None:
    """Runs the standard lock recipe. Each contender releases the lock at once and queues again."""
    parent = load.new_node()
    holders = [""]

    def contend() -> Generator[bytes | None, zk.Reply]:
        """Yields a request, or None to wait for a watch event."""
        while True:
            created = yield zk.create(f"{parent}/n-", flags=zk.EPHEMERAL | zk.SEQUENTIAL)
            own = created.text().rpartition("/")[2]
            while ahead := [n for n in (yield zk.get_children(parent)).texts() if n < own]:
                if not (yield zk.get_data(f"{parent}/{max(ahead)}", watch=True)).error:
                    yield None
            if own <= holders[-1]:
                raise InvalidRunError(f"{own} acquired the lock after {holders[-1]}")
            holders.append(own)
            yield zk.delete(f"{parent}/{own}")

    def begin(session: Session) -> None:
        contender = contend()

        def handler(frames: list[bytes]) -> int:
            before = len(holders)
            for reply in map(zk.Reply, frames):
                if reply.error not in (0, zk.NO_NODE):
                    raise InvalidRunError(f"a request failed with error {reply.error}")
                if request := contender.send(reply):
                    session.send(zk.frame(request))
            return len(holders) - before

        load.handle(session, handler)
        session.send(zk.frame(next(contender) or b""))

    for session in [load.session() for _ in range(CONTENDERS)]:
        begin(session)
