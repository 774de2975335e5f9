"""Fuzz targets for ZooKeeper's client protocol."""

from __future__ import annotations

import struct
import tempfile
from pathlib import Path

from cryptography.hazmat.primitives.serialization import Encoding

from kvstore.extensions.zookeeper.identities import SaslError, SaslExchange, jaas_users, x509_id
from kvstore.extensions.zookeeper.jute import JuteError, decode_connect
from kvstore.store.statemachine.znodes.acls import resolved
from kvstore.store.statemachine.znodes.types import Acl, ZnodeError
from tests.fuzz.registry import Target, stateless
from tests.support.certificates import CertificateAuthority
from tests.support.zookeeper import frames
from tests.support.zookeeper.decoding import decode_request
from tests.support.zookeeper.raw import RawZooKeeper
from tests.support.zookeeper.security import PASSWORDS, SERVER_JAAS, SUBJECTS, sasl_response

__all__ = ("TARGETS",)

_LENGTHS = tuple(struct.pack(">i", each) for each in (-2, -1, 0, 1, 2**31 - 1, -(2**31)))


def _connect(data: bytes) -> None:
    assert len(decode_connect(data).password) < len(data)


def _request(data: bytes) -> None:
    xid, request = decode_request(data)
    assert xid == int.from_bytes(data[:4], signed=True)
    # Paths are stored and sent back in UTF-8.
    getattr(getattr(request, "operation", request), "path", "").encode()


def _requests() -> list[bytes]:
    create, get = frames.create("/a/é", b"data", 3), frames.get_data("/a", watch=True)
    watches = frames.set_watches(7, ["/a", "/b"], ["/c"])
    requests = [
        *(create, get, watches, frames.PING, frames.CLOSE, RawZooKeeper.add_auth("user:password")),
        frames.multi([create, frames.delete("/a"), frames.set_data("/b", b"x", 2)]),
        struct.pack(">i", 22) + frames.multi([get, get])[4:],
        struct.pack(">i", 105) + watches[4:] + bytes(8),
        # Every request type, with fields that most of them can read.
        *(struct.pack(">i", opcode) + create[4:] + bytes(8) for opcode in range(1, 23)),
        *(struct.pack(">i", opcode) + get[4:] + bytes(4) for opcode in range(102, 108)),
    ]
    return [frames.frame(request)[4:] for request in requests]


def _jaas(data: bytes) -> None:
    assert jaas_users(data.decode())


def _sasl(data: bytes) -> None:
    exchange = SaslExchange(PASSWORDS)
    exchange.respond(b"")
    exchange.respond(data)
    raise AssertionError("accepted a token that lacks the nonce")


def _subject(data: bytes) -> None:
    assert "\0" not in x509_id(data)


def _certificates() -> list[bytes]:
    with tempfile.TemporaryDirectory() as directory:
        return [CertificateAuthority(Path(directory)).certificate.public_bytes(Encoding.DER)]


def _x509_acl(data: bytes) -> None:
    acl = (Acl(31, "x509", data.decode(errors="replace")),)
    assert resolved(acl, ()) == acl


TARGETS = (
    Target("JAAS file", stateless(_jaas), (ValueError,), lambda: [SERVER_JAAS.encode()]),
    Target(
        "SASL token",
        stateless(_sasl),
        (SaslError,),
        lambda: list(sasl_response(b'nonce="a"', "ann", PASSWORDS["ann"], "ann")),
        accepts=False,
    ),
    Target("x509 identity", stateless(_subject), (ValueError,), _certificates),
    Target(
        "x509 ACL",
        stateless(_x509_acl),
        (ZnodeError,),
        lambda: [each.encode() for each in SUBJECTS[:2]],
    ),
    Target(
        "ZooKeeper connect request",
        stateless(_connect),
        (JuteError,),
        lambda: [frames.connect(4000)[4:], frames.connect(1, 5, b"", 9)[4:-1]],
        _LENGTHS,
    ),
    Target("ZooKeeper request", stateless(_request), (JuteError,), _requests, _LENGTHS),
)
