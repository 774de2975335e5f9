"""Scripted comparisons of what random rounds cannot cover: timing, built-in nodes, bad input."""

from __future__ import annotations

import struct
from collections.abc import Callable

from tests.compat.zookeeper_differential.protocol import Connection, Request, frame, handshake
from tests.compat.zookeeper_differential.transcript import OPEN, Response, Session, Transcript
from tests.support.time_limits import until
from tests.support.zookeeper.security import PASSWORDS, SUBJECTS, SUPER_CREDENTIAL, sasl_response


def _wait_until_deleted(session: Session, path: str) -> None:
    def is_deleted() -> bool:
        *_, response = session.exchange(("sync", "/"), ("exists", path, False))
        return isinstance(response, Response) and response.error == "NoNode"

    until(is_deleted, f"{path} is deleted", timeout_s=3)


def built_in_nodes(transcript: Transcript) -> None:
    """Needs an empty tree, so it runs first."""
    session = Session(transcript)
    for path in ("/", "/zookeeper", "/zookeeper/quota"):
        session.send(("getData", path, False), ("getChildren2", path, False), ("getACL", path))
        session.send(("getAllChildrenNumber", path), ("create", path, b"", OPEN, 0))
        session.send(("delete", path, -1))
    config = "/zookeeper/config"
    session.send(("getChildren", config, False), ("setData", config, b"", 7))
    session.send(("delete", config, -1))
    session.send(("addWatch", "/", 1), ("getChildren", "/", True), ("getData", "/", True))
    session.send(("create2", "/first", b"", OPEN, 0), ("create2", "/", b"", OPEN, 3))
    session.send(("setData", "/", b"root", 0), ("setACL", "/", OPEN, 0), ("delete", "/first", 0))
    session.send(("getChildren2", "/", False), ("getAllChildrenNumber", "/"))
    session.send(("create", "", b"", OPEN, 0), ("setData", "", b"", -1), ("delete", "", -1))
    session.send(("closeSession",))


def session_expiry(transcript: Transcript) -> None:
    owner, watcher, poller = Session(transcript, 4000), Session(transcript), Session(transcript)
    owner.send(
        *[("create", path, b"", OPEN, 0) for path in ("/expiry", "/expiry/a", "/expiry/b")],
        *[("create2", f"/expiry/{name}", b"", OPEN, 1) for name in ("a/1", "a/2", "b/1")],
    )
    watcher.send(("sync", "/"), ("addWatch", "/expiry", 1), ("getChildren", "/expiry/a", True))
    _wait_until_deleted(poller, "/expiry/a/1")
    watcher.catch_up()
    (first,), (second,) = (watcher.send(("exists", f"/expiry/{name}", False)) for name in "ab")
    transcript.note(f"one zxid: {first.fields[0].pzxid == second.fields[0].pzxid}")
    owner.expect_close()
    owner.connect()
    owner.expect_close()


def reaping(transcript: Transcript) -> None:
    session, poller = Session(transcript), Session(transcript)
    session.send(
        ("create", "/reap", b"", OPEN, 0),
        *[("createContainer", f"/reap/{name}", b"", OPEN, 4) for name in ("unused", "a", "a/b")],
        ("create", "/reap/a/b/child", b"", OPEN, 0),
        ("multi", [("createTTL", "/reap/ttl", b"", OPEN, 5, 300), _create("/reap/ttl/child")]),
        ("createTTL", "/reap/long", b"", OPEN, 5, 3_600_000),
        ("addWatch", "/reap", 1),
    )
    session.send(("createTTL", "/reap/short", b"", OPEN, 5, 500))
    _wait_until_deleted(poller, "/reap/short")
    session.send(("sync", "/"), ("getChildren2", "/reap", True))
    for child, reaped in (("/reap/a/b/child", "/reap/a"), ("/reap/ttl/child", "/reap/ttl")):
        poller.send(("delete", child, -1))
        _wait_until_deleted(poller, reaped)
        session.send(("sync", "/"), ("getChildren2", "/reap", True))


def emptied_containers(transcript: Transcript) -> None:
    """A container is reaped however it has lost its last child."""
    session, poller = Session(transcript), Session(transcript)
    container = ("createContainer", "/box", b"", OPEN, 4)
    session.send(("multi", [container, _create("/box/a"), ("delete", "/box/a", 0)]))
    _wait_until_deleted(poller, "/box")
    session.send(container, ("create", "/box/a", b"", OPEN, 1), ("closeSession",))
    _wait_until_deleted(poller, "/box")


def _create(path: str, data: bytes = b"") -> Request:
    return ("create", path, data, OPEN, 0)


def timeouts(transcript: Transcript) -> None:
    for timeout_ms in (-1, 0, 1, 4000, 4500, 12_345, 40_000, 2**31 - 1):
        Session(transcript, timeout_ms).send(("closeSession",))


def handshakes(transcript: Transcript) -> None:
    session, closed = Session(transcript), Session(transcript)
    closed.send(("closeSession",))
    attempts = {
        "no readOnly field": frame(handshake(10_000)[:-1]),
        "read-only allowed": frame(handshake(10_000)[:-1] + b"\1"),
        "empty password": frame(handshake(10_000, password=b"")),
        "other protocol version": frame(b"\0\0\0\7" + handshake(10_000)[4:]),
        "unknown session": frame(handshake(10_000, 0x1234567)),
        "negative session": frame(handshake(10_000, -5)),
        "closed session": frame(handshake(10_000, closed.id, closed.password)),
        "wrong password": frame(handshake(10_000, session.id, b"x" * 16)),
        "zxid from the future": frame(handshake(10_000, zxid=2**62)),
        "truncated": frame(handshake(10_000)[:10]),
        "empty": frame(b""),
        "negative length": struct.pack(">i", -2),
        "huge length": struct.pack(">i", 2**30),
    }
    for name, data in attempts.items():
        connection = Connection(transcript.ports[0])
        connection.send(data)
        if (reader := connection.receive()) is None:
            transcript.note(f"{name}: closed")
        else:
            version, timeout_ms, session_id = reader.unpack(">iiq")
            fields = (version, timeout_ms, session_id != 0, len(reader.buffer() or b""))
            transcript.note(f"{name}: {fields} {reader.rest()!r}")
        connection.close()
    session.connection.close()
    session.connect()
    session.send(("closeSession",))


def takeover(transcript: Transcript) -> None:
    """A session that reconnects loses its old connection, its watches and its identities."""
    transcript.ports = transcript.ports[:1]
    session = Session(transcript)
    session.send(("auth", 0, "digest", b"ann:secret"))
    session.send(("create", "/takeover", b"", OPEN, 1), ("exists", "/takeover", True))
    old = session.connection
    session.connect()
    transcript.note(f"old connection closed: {old.receive() is None}")
    old.close()
    session.send(("whoAmI",), ("setData", "/takeover", b"", 0), ("getEphemerals", None))
    session.send(("closeSession",))


def authentication(transcript: Transcript) -> None:
    for scheme, credential in (
        ("digest", b"no-colon"),
        ("digest", b"ann:with:colons"),
        ("digest", "zoë:é".encode()),
        ("ip", b"192.0.2.1"),
        ("world", b"anyone"),
        ("nonsense", b"x"),
    ):
        session = Session(transcript)
        if session.send(("auth", 0, scheme, credential))[0].error != "Ok":
            session.expect_close()
            continue
        session.send(("whoAmI",), ("create", "/identity", b"", [(31, "auth", "")], 1))
        session.send(("getACL", "/identity"), ("closeSession",))


def acl_syntax(transcript: Transcript) -> None:
    addresses = ("::1", "::1/129", "fe80::/10", "1::2::3", "0.0.0.0/0", "127.0.0.01", "1.2.3.4/")
    entries = [
        *[(31, "ip", address) for address in addresses],
        *[(31, "digest", identity) for identity in (":x", "a:b:", "")],
        *[(31, *identity) for identity in (("super", ""), ("sasl", "ann"), ("World", "anyone"))],
        *[(permissions, "world", "anyone") for permissions in (0, 32, -1)],
    ]
    session = Session(transcript)
    for entry in entries:
        session.send(("create", "/acl", b"", [entry], 0), ("getACL", "/acl"))
        session.send(("delete", "/acl", -1))


def large_requests(transcript: Transcript) -> None:
    session, path = Session(transcript), "/" + "n" * 5000
    session.send(_create(path), _create(f"{path}/a"), ("getChildren2", path, False))
    session.send(_create("/many"), ("multi", [("create", "/many/", b"", OPEN, 3)] * 2000))
    session.send(("getAllChildrenNumber", "/many"), ("closeSession",))
    Session(transcript).send(("sync", "/"), ("getChildren2", "/many", False))


def unauthorized_watches(transcript: Transcript) -> None:
    """Neither a restored watch nor a read-only multi reveals the changes of a private node."""
    owner, other = Session(transcript), Session(transcript)
    owner.send(("auth", 0, "digest", b"ann:secret"))
    owner.send(("create", "/private", b"", [(31, "auth", "")], 0), _create("/public"))
    paths = ["/missing", "/private", "/public"]
    other.send(("sync", "/"), ("setWatches", 0, paths, paths, paths))
    other.send(("multiRead", [("getData", path, True) for path in paths]))
    other.send(("addWatch", "/private", 1))
    owner.send(("setData", "/private", b"", 0), ("setData", "/public", b"", 0))
    owner.send(("delete", "/private", 1), ("delete", "/public", 1), ("closeSession",))
    other.send(("sync", "/"), ("closeSession",))


def bad_requests(transcript: Transcript) -> None:
    session = Session(transcript)
    session.send(_create("/large", bytes(1_000_000)), ("getData", "/large", False))
    session.send(("addWatch", "/large", 7), ("removeWatches", "/large", 9))
    session.send(("reconfig", None, "1", None, -1))
    session.send(("setData", "/large", bytes(1_048_576), -1))
    session.connection.close()
    session.connect()
    session.send(("delete", "/large", 0))
    session.send(("unknown",))
    session.expect_close()


def sasl_logins(transcript: Transcript) -> None:
    for user in PASSWORDS:
        session = Session(transcript)
        # An intended difference: ZooKeeper lets a name with a realm act as any user.
        session.sasl(user, authzid=user if "@" in user else "admin")
        session.send(("whoAmI",))
        session.sasl(user)
        session.expect_close()
    for user, password in (
        *[("ann", "wrong"), ("ann", ""), ("Ann", "ann-secret"), ("unknown", "")],
        *[("peer", "peer-secret"), ("retired", "retired-secret")],
    ):
        session = Session(transcript)
        session.sasl(user, password)
        session.expect_close()
    replayed, _ = sasl_response(b'nonce="earlier"', "ann", PASSWORDS["ann"])
    for token in (replayed, b"\0ann\0ann-secret", b""):
        session = Session(transcript)
        session.exchange(("sasl", token))  # The response is a random challenge.
        session.send(("sasl", token))
        session.expect_close()
    for scheme in ("sasl", "super", "x509"):
        session = Session(transcript)
        session.sasl("admin")
        session.send(("auth", 0, scheme, b"admin"))
        session.expect_close()


def without_sasl(transcript: Transcript) -> None:
    """Other credentials, half an exchange or an earlier connection do not count as SASL."""
    for request in (("ping",), ("whoAmI",), ("exists", "/none", False), ("delete", "/none", -1)):
        sessions = [Session(transcript, subject=each) for each in ("", "", "", "", SUBJECTS[0])]
        sessions[1].send(("auth", 0, "digest", SUPER_CREDENTIAL.encode()))
        sessions[2].exchange(("sasl", b""))
        sessions[3].sasl("ann")
        sessions[3].send(("sync", "/"))
        sessions[3].connection.close()
        sessions[3].connect()
        for session in sessions:
            if session.send(request)[0].error == "SessionClosedRequireAuth":
                session.expect_close()


def creators(transcript: Transcript) -> None:
    """Each identity creates a private node, and tries to use those of the others."""
    logins = [*[("", user) for user in PASSWORDS], *[(each, "") for each in SUBJECTS]]
    assert transcript.security is not None
    sessions = []
    for subject, user in logins:
        sessions.append(session := Session(transcript, subject=subject))
        if user or transcript.security.require_sasl:
            session.sasl(user or "bob")
        if subject:
            session.send(("auth", 0, "x509", b""))
        path = f"/creator-{session.number}"
        session.send(("create", path, b"", [(31, "auth", "")], 0), ("getACL", path), ("whoAmI",))
    for session in sessions:
        session.send(("sync", "/"))
        for path in (f"/creator-{number}" for number in (0, 6, 8)):
            session.send(("getChildren", path, False), ("setData", path, b"", -1))


def secured_acl_syntax(transcript: Transcript) -> None:
    names = ("", "a/b/c", "a/b@R", "a/b/c@R", "a@b/c", "@", "a@@", "a:b c")
    subjects = (
        *("", " ", "ann", "CN=", "cn=a, o=b", "CN=a;O=b", "CN=a+UID=1", "CN=a,", ",CN=a", "=a"),
        *("X=a", "E=a", "EMAILADDRESS=a@b", "1.2.3=a", "OID.1.2.3=#0c0161", "1=a", "CN = a"),
        *('CN="a,b"', 'CN="a', 'CN="a"b', r"CN=a\,b", "CN=a\\", "CN=a<b", "CN=a=b", r"CN=\41"),
        *(r"CN=\x", "CN=a,b", "CN=a#b", "CN=#x"),
    )
    session = Session(transcript)
    session.sasl("admin")
    for scheme, ids in (("sasl", names), ("x509", subjects)):
        for each in ids:
            session.send(("create", "/missing/acl", b"", [(31, scheme, each)], 0))


SECURED_SCENARIOS: dict[str, Callable[[Transcript], None]] = {
    scenario.__name__: scenario
    for scenario in (sasl_logins, without_sasl, creators, secured_acl_syntax)
}
SCENARIOS: dict[str, Callable[[Transcript], None]] = {
    scenario.__name__: scenario
    for scenario in (
        built_in_nodes,
        timeouts,
        handshakes,
        takeover,
        authentication,
        acl_syntax,
        unauthorized_watches,
        large_requests,
        bad_requests,
        reaping,
        emptied_containers,
        session_expiry,
    )
}
UNRECORDED = (large_requests, reaping, emptied_containers, session_expiry)
"""The scenarios that are too slow or too large for the regular tests."""
