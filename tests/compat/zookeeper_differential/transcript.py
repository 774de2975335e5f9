"""Sessions that record their traffic in a form that is the same for every correct server.

Session IDs become numbers, and a zxid becomes the number of the successful write that it belongs
to. A zxid between two such writes, like that of a session's end, is written as `3+`.
"""

from __future__ import annotations

import re
import time
from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from tests.compat.zookeeper_differential import protocol
from tests.compat.zookeeper_differential.protocol import Connection, Request, Stat
from tests.support.zookeeper.security import PASSWORDS, Security, sasl_response

CREATES = ("create", "create2", "createContainer", "createTTL")
WRITES = (*CREATES, "delete", "setData", "setACL")
OPEN = [(31, "world", "anyone")]
CLOCK_TOLERANCE_MS = 600_000


class Event(NamedTuple):
    zxid: int
    kind: str
    state: int
    path: str | None


class Response(NamedTuple):
    request: Request
    zxid: int
    error: str
    fields: list[Any]

    def changes(self) -> list[tuple[Request, Sequence[Any]]]:
        """Returns the successful writes of the request, each with its result."""
        if self.error != "Ok":
            return []
        if self.request[0] == "multi":
            pairs = zip(self.request[1], self.fields[0], strict=True)
            return [(request, result[1:]) for request, result in pairs if result[0] in WRITES]
        return [(self.request, self.fields)] if self.request[0] in WRITES else []


class Transcript:
    """The record of one round or scenario against the servers that listen on `ports`."""

    def __init__(self, ports: Sequence[int], security: Security | None = None) -> None:
        self.ports, self.security = ports, security
        self.lines: list[str] = []
        self.failure: str | None = None
        self.counts: Counter[tuple[str, str]] = Counter()
        """The number of requests by operation and result, and of watch events by type."""
        self.sessions: list[Session] = []
        self.writes: list[int] = []
        self._times: dict[int, int] = {}

    def note(self, text: str) -> None:
        self.lines.append(text)

    def zxid(self, zxid: int) -> str:
        if zxid <= 0:
            return f"({zxid})"
        number = bisect_right(self.writes, zxid)
        return f"{number}" if number and self.writes[number - 1] == zxid else f"{number}+"

    def _time(self, zxid: int, time_ms: int) -> str:
        """Checks that a timestamp is recent, and the same wherever its zxid appears."""
        is_recent = abs(time.time() * 1000 - time_ms) < CLOCK_TOLERANCE_MS
        is_stable = self._times.setdefault(zxid, time_ms) == time_ms
        return self.zxid(zxid) + ("" if is_recent and is_stable else f"@{time_ms}")

    def show(self, value: Any) -> str:
        if isinstance(value, Stat):
            owners = (f"s{s.number}" for s in self.sessions if s.id == value.owner)
            return (
                f"Stat(c={self._time(value.czxid, value.ctime)}"
                f" m={self._time(value.mzxid, value.mtime)} p={self.zxid(value.pzxid)}"
                f" v={value.version} cv={value.cversion} av={value.aversion}"
                f" owner={next(owners, value.owner)} len={value.length} n={value.children})"
            )
        if isinstance(value, list | tuple):
            return f"[{' '.join(map(self.show, value))}]"
        if isinstance(value, bytes) and len(value) > 40:
            return f"<{len(value)} bytes, sum {sum(value)}>"
        return ascii(value)

    def close(self) -> None:
        for session in self.sessions:
            session.connection.close()


class Session:
    """A session whose requests, responses and watch events go into a transcript."""

    def __init__(self, transcript: Transcript, timeout_ms: int = 40_000, subject: str = "") -> None:
        self.subject = subject
        """The subject of the client certificate, or "" to connect without TLS."""
        self.transcript, self.timeout_ms = transcript, timeout_ms
        self.number = self._server = len(transcript.sessions)
        self.id, self.password, self.zxid, self._xid = 0, bytes(16), 0, 0
        self.connect()
        transcript.sessions.append(self)

    def connect(self) -> None:
        """Opens or resumes the session, on the next server. A previous connection stays open."""
        self._server += 1
        ports, security = self.transcript.ports, self.transcript.security
        port = ports[self._server % len(ports)]
        if security and self.subject:
            self.connection = Connection(security.tls_ports[port], security.contexts[self.subject])
        else:
            self.connection = Connection(port)
        request = protocol.handshake(self.timeout_ms, self.id, self.password, self.zxid)
        self.connection.send(protocol.frame(request))
        reader = self.connection.receive()
        if reader is None:
            raise ConnectionError("the server closed the connection during the handshake")
        version, timeout_ms, session_id = reader.unpack(">iiq")
        password = reader.buffer() or b""
        outcome = "Expired" if not session_id else "Resumed" if session_id == self.id else "New"
        self.transcript.counts["connect", outcome] += 1
        self.transcript.note(
            f"s{self.number} connect: {outcome} version={version} timeout={timeout_ms}"
            f" password={len(password)} rest={reader.rest()!r}"
        )
        if session_id:
            self.id, self.password = session_id, password

    def sasl(self, user: str, password: str | None = None, authzid: str = "") -> str:
        """Authenticates with DIGEST-MD5, records that without the nonce, and returns the result."""
        (last,) = self.exchange(("sasl", b""))
        assert isinstance(last, Response)
        challenge = proof = b""
        if last.error == "Ok":
            (challenge,) = last.fields
            password = PASSWORDS[user] if password is None else password
            token, proof = sasl_response(challenge, user, password, authzid)
            (last,) = self.exchange(("sasl", token))
            assert isinstance(last, Response)
        challenge = re.sub(b'nonce=".{40}"', b"NONCE", challenge)
        fields = "proof" if last.fields == [proof] else last.fields
        self.transcript.counts["sasl", last.error] += 1
        self.transcript.note(
            f"s{self.number} sasl {user!a} {challenge!r} -> {last.error} {fields} zxid={last.zxid}"
        )
        return last.error

    def exchange(self, *requests: Request) -> list[Event | Response]:
        """Pipelines requests and returns what arrives up to the last response, unrecorded."""
        xids = []
        for request in requests:
            self._xid += 1
            xids.append(protocol.FIXED_XIDS.get(request[0], self._xid))
        self.connection.send(b"".join(map(protocol.encode, xids, requests, strict=False)))
        received: list[Event | Response] = []
        for expected_xid, request in zip(xids, requests, strict=True):
            while (reader := self.connection.receive()) is not None:
                xid, zxid, code = reader.unpack(">iqi")
                if xid != protocol.EVENT_XID:
                    break
                kind, state = reader.unpack(">ii")
                received.append(Event(zxid, protocol.EVENTS[kind], state, reader.string()))
            if reader is None:
                return [*received, Response(request, 0, "ConnectionLoss", [])]
            if xid != expected_xid:
                raise ConnectionError(f"expected xid {expected_xid} for {request}, got {xid}")
            fields = reader.fields(request[0]) if code == 0 else []
            if reader.rest():
                fields.append(reader.rest())
            self.zxid = max(self.zxid, zxid)
            received.append(Response(request, zxid, protocol.ERRORS.get(code, str(code)), fields))
        return received

    def send(self, *requests: Request, sort_events: bool = False) -> list[Response]:
        """Pipelines requests, records everything in the order of arrival, returns the responses.

        Events that were caused by other sessions are therefore expected before the first response.
        """
        transcript, received = self.transcript, self.exchange(*requests)
        responses = [item for item in received if isinstance(item, Response)]
        for response in responses:
            if response.changes():
                if transcript.writes and response.zxid <= transcript.writes[-1]:
                    transcript.note(f"the zxid of {response.request[0]} did not increase")
                transcript.writes.append(response.zxid)
        if sort_events:
            received = [*sorted(item for item in received if isinstance(item, Event)), *responses]
        for item in received:
            transcript.note(f"s{self.number} {self._describe(item)}")
        return responses

    def _describe(self, item: Event | Response) -> str:
        transcript = self.transcript
        if isinstance(item, Event):
            transcript.counts["watch event", item.kind] += 1
            zxid = transcript.zxid(item.zxid)
            return f"event {item.kind} {item.path!a} state={item.state} zxid={zxid}"
        name, *arguments = item.request
        transcript.counts[name, item.error] += 1
        if name.startswith("setWatches"):
            arguments[0] = bisect_right(transcript.writes, arguments[0])
        # Only ZooKeeper spends a zxid on a failed write, so a header names the latest success.
        latest = bisect_right(transcript.writes, item.zxid)
        request, result = transcript.show(arguments), transcript.show(item.fields)
        return f"{name}{request} -> {item.error} {result} after={latest}"

    def catch_up(self) -> None:
        """Waits for the events of an ended session. ZooKeeper deletes its nodes in hash order."""
        self.send(("sync", "/"), sort_events=True)

    def expect_close(self) -> None:
        """Records whether the server closes the connection without sending anything more."""
        reader = self.connection.receive()
        self.transcript.note(f"s{self.number} " + ("closed" if reader is None else "not closed"))
        self.connection.close()
