"""One round of seeded random operations by several sessions in a subtree of its own."""

from __future__ import annotations

import random
from typing import Any

from tests.compat.zookeeper_differential.protocol import Request
from tests.compat.zookeeper_differential.transcript import CREATES, OPEN, Session, Transcript
from tests.support.zookeeper.security import PASSWORDS, SUBJECTS, SUPER_CREDENTIAL, digest

SESSIONS = 3
CREDENTIALS = ("ann:secret", "bob:hunter2", "ann:other")
DAY_MS = 86_400_000
CONTAINER = "box"
"""The name of all containers. They get no children, so no server reaps them during a round."""
NAMES = ("a", "b", "a-b", "a.b", "ab", "é 世", "...")
INVALID_ENDINGS = ("/", "//a", "/.", "/..", "/./a", "/a\0", "/\x01", "/\x7f", "/\ue000", "/😀")

IDENTITIES = [
    *[("world", "anyone")] * 4,
    *[("digest", digest(credential)) for credential in CREDENTIALS],
    *[("auth", ""), ("auth", "ignored")],
    *[("ip", address) for address in ("127.0.0.1", "127.0.0.0/8", "127.9.9.9/8", "192.0.2.0/24")],
]
INVALID_IDENTITIES = [
    *[("world", "someone"), ("nonsense", "x"), ("", "")],
    *[("digest", identity) for identity in ("ann", "a:b:c", "ann:")],
    *[("ip", address) for address in ("host", "127.0.0.1/33", "127.0.0", "256.0.0.1")],
]
SECURED_IDENTITIES = [
    *[("auth", "")] * 4,
    *[("sasl", name) for name in (*PASSWORDS, "kafka", "Ann", "a@b@c")],
    *[("x509", name) for name in (*SUBJECTS[:2] * 2, "cn=ann", "CN=bob", "ann")],
]


def is_malformed(request: Request) -> bool:
    """Returns whether ZooKeeper fails to decode a multi with this operation.

    This is an intended difference: kvstore reports the operation's own error.
    """
    if request[0] not in CREATES:
        return False
    return request[3] is None or (request[0] != "createTTL" and request[4] > 4)


class Round:
    """Chooses operations from the seed and from the results so far."""

    def __init__(self, transcript: Transcript, seed: int, number: int) -> None:
        self.transcript = transcript
        self.random = random.Random(f"{seed}/{number}")
        self.root = f"/round-{seed}-{number}"
        self.nodes = [self.root]
        """Paths that probably exist."""
        self.watched = [self.root]
        self.secured = transcript.security is not None
        self.identities = IDENTITIES + SECURED_IDENTITIES * self.secured
        self.sessions = [self.open() for _ in range(SESSIONS)]
        self.latest = self.sessions[0]

    def run(self, operations: int) -> None:
        self.send(self.latest, ("create", self.root, b"", OPEN, 0))
        # This child is never chosen, and keeps the root from being deleted.
        self.latest.send(("create", f"{self.root}/keep", b"", OPEN, 0))
        steps = (self.single, self.burst, self.authenticate, self.reconnect, self.replace)
        counts = self.transcript.counts
        while sum(n for (name, _), n in counts.items() if name != "watch event") < operations:
            (step,) = self.random.choices(steps, (60, 30, 4, 2, 1))
            step(self.random.choice(self.sessions))
        for path in self.nodes:
            self.send(self.latest, ("getData", path, False), ("getChildren2", path, False))
        while self.sessions:
            self.close(self.sessions[0])

    def send(self, session: Session, *requests: Request) -> None:
        if session is not self.latest:
            # Another server may lag behind; a single server must be current without a sync.
            if len(self.transcript.ports) > 1:
                requests = (("sync", self.root), *requests)
            self.latest = session
        # ZooKeeper checks a write against the old ACL while a setACL is in flight, so wait for it.
        batches: list[list[Request]] = [[]]
        for request in requests:
            batches[-1].append(request)
            if request[0] == "setACL":
                batches.append([])
        for response in (each for batch in batches if batch for each in session.send(*batch)):
            for request, result in response.changes():
                if request[0] in CREATES and result[0] not in self.nodes:
                    self.nodes.append(result[0])
                elif request[0] == "delete" and request[1] in self.nodes:
                    self.nodes.remove(request[1])

    def open(self) -> Session:
        subject = ""
        if self.secured:
            (subject,) = self.random.choices(("", *SUBJECTS), (6, 2, 2, 2, 1))
        session = Session(self.transcript, subject=subject)
        self.log_in(session)
        return session

    def log_in(self, session: Session) -> None:
        """Chooses a user for each connection, because identities do not move with a session."""
        security = self.transcript.security
        if security and (security.require_sasl or self.chance(0.7)):
            session.sasl(self.random.choice(list(PASSWORDS)))

    # Steps

    def single(self, session: Session) -> None:
        self.send(session, self.request())

    def burst(self, session: Session) -> None:
        self.send(session, *(self.request() for _ in range(self.random.randint(2, 16))))

    def authenticate(self, session: Session) -> None:
        # ZooKeeper handles this request ahead of the others, so it is never pipelined.
        self.send(session, ("sync", self.root))
        is_super = self.secured and self.chance(0.1)
        credential = SUPER_CREDENTIAL if is_super else self.random.choice(CREDENTIALS)
        session.send(("auth", 0, "digest", credential.encode()))

    def reconnect(self, session: Session) -> None:
        """Drops the connection, lets another session write, and then restores watches."""
        self.send(session, ("sync", self.root))
        session.connection.close()
        seen = session.zxid
        other = self.random.choice([s for s in self.sessions if s is not session])
        self.send(other, *(self.write() for _ in range(5)))
        session.connect()
        self.log_in(session)
        name, lists = self.random.choice((("setWatches", 3), ("setWatches2", 5)))
        paths = [
            sorted({self.watch(self.valid_path()) for _ in range(self.random.randrange(4))})
            for _ in range(lists)
        ]
        self.send(session, (name, seen, *paths))

    def replace(self, session: Session) -> None:
        self.close(session)
        self.sessions.append(self.open())

    def close(self, session: Session) -> None:
        for each in self.sessions:
            self.send(each, ("sync", self.root))
        *_, response = session.exchange(("getEphemerals", "/"))
        self.nodes = [path for path in self.nodes if path not in response.fields[0]]
        session.send(("closeSession",), sort_events=True)
        session.expect_close()
        self.sessions.remove(session)
        for other in self.sessions:
            other.catch_up()
            if self.latest is session:
                self.latest = other

    # Requests

    def request(self) -> Request:
        kinds = (self.write, self.read, self.multi, self.watch_request, self.other)
        return self.random.choices(kinds, (36, 32, 12, 13, 7))[0]()

    def write(self) -> Request:
        if self.chance(0.12) and (path := self.path()) != self.root:
            return ("setACL", path, self.acl(0.7), self.version())
        return self.change()

    def change(self) -> Request:
        kind = self.random.random()
        if kind < 0.45:
            return self.create()
        if kind < 0.73:
            return ("delete", self.path(), self.version())
        return ("setData", self.path(), self.data(), self.version())

    def create(self) -> Request:
        path = self.path() if self.chance(0.15) else self.child()
        if path == self.root:  # a sequential node would be outside the round's subtree
            path = self.child()
        data, acl, kind = self.data(), self.acl(0.25), self.random.random()
        if kind < 0.08:
            return ("createContainer", f"{self.parent()}/{CONTAINER}", data, acl, 4)
        if kind < 0.18:
            ttl_ms = self.random.choice((DAY_MS, DAY_MS, DAY_MS, 2**40 - 1, 2**40, 0, -1))
            return ("createTTL", path, data, acl, self.random.choice((5, 6)), ttl_ms)
        (flags,) = self.random.choices((0, 1, 2, 3, 5, 99), (50, 20, 13, 13, 2, 2))
        if flags in (2, 3) and self.chance(0.2):
            path = f"{self.parent()}/"
        return (self.random.choice(("create", "create2")), path, data, acl, flags)

    def read(self) -> Request:
        name = self.random.choice(("exists", "getData", "getChildren", "getChildren2", "getACL"))
        if name == "getACL":
            return (name, self.path())
        if self.chance(0.5):
            return (name, self.watch(self.valid_path()), True)
        return (name, self.path(), False)

    def multi(self) -> Request:
        size = self.random.choice((0, 1, 2, 2, 2, 3, 3, 5))
        if self.chance(0.25):
            names = self.random.choices(("getData", "getChildren"), k=size)
            return ("multiRead", [(name, self.path(), self.chance(0.2)) for name in names])
        if self.chance(0.25):  # operations that depend on each other
            path = self.child()
            related = [
                ("create2", f"{path}/a", self.data(), OPEN, self.random.randrange(4)),
                ("setData", path, self.data(), self.version()),
                ("check", path, self.version()),
                ("delete", f"{path}/a", -1),
                ("delete", path, -1),
                ("create2", path, self.data(), self.acl(0.25), 0),
            ]
            first = ("create2", path, self.data(), self.acl(0.25), 0)
            requests = [first, *self.random.choices(related, k=size)]
        else:
            requests = [
                ("check", self.path(), self.version()) if self.chance(0.2) else self.change()
                for _ in range(size)
            ]
        return ("multi", [request for request in requests if not is_malformed(request)])

    def watch_request(self) -> Request:
        name = self.random.choice(("addWatch", "checkWatches", "removeWatches"))
        if name == "addWatch":
            return (name, self.watch(self.valid_path()), self.random.randrange(2))
        return (name, self.random.choice(self.watched[-12:]), self.random.randint(1, 5))

    def other(self) -> Request:
        prefix = self.random.choice(("/", "", self.root, f"{self.root}/a", self.path()))
        return self.random.choice(
            [
                ("getEphemerals", prefix),
                ("getAllChildrenNumber", self.path()),
                ("sync", self.valid_path()),
                ("whoAmI",),
                ("ping",),
            ]
        )

    # Arguments

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def watch(self, path: str) -> str:
        self.watched.append(path)
        return path

    def parent(self) -> str:
        path = self.random.choice(self.nodes)
        return self.root if path.endswith(CONTAINER) or path.count("/") > 4 else path

    def child(self) -> str:
        return f"{self.parent()}/{self.random.choice(NAMES)}"

    def valid_path(self) -> str:
        return self.random.choice(self.nodes) if self.chance(0.85) else self.child()

    def path(self) -> str:
        if self.chance(0.95):
            return self.valid_path()
        if self.chance(0.3):
            return self.random.choice(("relative", "relative/a", f"{self.root}/missing/a"))
        return self.parent() + self.random.choice(INVALID_ENDINGS)

    def version(self) -> int:
        return self.random.choices((-1, 0, 1, 2, -2), (60, 25, 9, 4, 2))[0]

    def data(self) -> bytes | None:
        size = self.random.choice((-1, 0, 1, 4, 4, 4, 4, 2000))
        return None if size < 0 else self.random.randbytes(size)

    def acl(self, restricted: float) -> Any:
        if not self.chance(restricted + 0.25 * self.secured):
            return OPEN
        if self.chance(0.04):
            # kazoo sends an empty string as null.
            return self.random.choice(([], None, [(31, "auth", None)]))
        entries = [
            (
                self.random.choice((31, 31, self.random.randrange(32))),
                *self.random.choice(INVALID_IDENTITIES if self.chance(0.06) else self.identities),
            )
            for _ in range(self.random.randint(1, 3))
        ]
        return entries + entries[:1] if self.chance(0.1) else entries
