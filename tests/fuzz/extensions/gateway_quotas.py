"""Fuzz targets for gateway authorization checks, quota grant requests and stored API keys."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

import msgpack

from kvstore.base.parsing.strict_yaml import DocumentError
from kvstore.errors import EtcdError
from kvstore.extensions.mesh.quotas.file import read_callers
from kvstore.extensions.mesh.quotas.index import PlanIndex
from kvstore.extensions.mesh.quotas.ledger import Ledger
from kvstore.extensions.mesh.quotas.names import client_key, plan_key, quota_key, usage_key
from kvstore.extensions.mesh.quotas.records import ApiKey, Client, Limit, encode_client
from kvstore.extensions.mesh.quotas.usage import add, counted
from tests.fuzz.registry import RejectedError, Target, stateless

__all__ = ("TARGETS",)

_KEY = b"kvstore-key"


def _plan_cache() -> PlanIndex:
    from kvstore.security.tokens import digest_of

    alice = Client("alice", "free", (ApiKey(digest_of(_KEY.decode()), 0),))
    book = PlanIndex()
    book.put(plan_key("free"), b'{"services":["a"]}')
    book.put(client_key("alice"), encode_client(alice))
    return book


def _check(data: bytes) -> None:
    from kvstore.api.member import MemberApi
    from kvstore.extensions.mesh.ext_authz.authorizer import Authorizer
    from kvstore.pb.authorization_pb2 import CheckResponse

    node: Any = SimpleNamespace(clock=lambda: 1.0, wall_ms=lambda: 1)
    unused: Any = None
    member = MemberApi(node, unused, unused, "dc1", "")
    gate = Authorizer(member, _plan_cache(), lambda _account: None)
    call: Any = SimpleNamespace(payload=data)
    response = gate.check(call)
    assert isinstance(response, bytes)
    if CheckResponse.FromString(response).HasField("denied_response"):
        raise RejectedError("denied")


def _check_requests() -> list[bytes]:
    from tests.unit.extensions.mesh.ext_authz.cluster import check_request

    key = _KEY.decode()
    return [
        check_request(None),
        check_request(key),
        check_request(key, service="default/a"),
        check_request("x"),
    ]


def _grants(data: bytes) -> None:
    from kvstore.extensions.mesh.ext_authz.grant_server import decode_request

    try:
        request = msgpack.unpackb(data)
    except Exception as error:
        raise RejectedError("no msgpack") from error
    requested, returned = decode_request(request)
    ledger = Ledger(3)
    for client, starts, calls in returned:
        ledger.give_back(client, starts, calls)
    for client, calls in requested:
        assert ledger.grant(client, (Limit(60_000, 100),), calls, 5).calls <= 100


def _stored(data: bytes) -> None:
    """Feeds the input as the stored value of plans, clients and usage counters."""
    book = PlanIndex()
    for key in (plan_key("gold"), client_key("alice"), client_key("bob")):
        book.put(key, data)
        book.put(key + data[:20], data)
    Ledger(3, lambda _client: data).grant("alice", (Limit(60_000, 100),), 1, 5)
    list(counted(usage_key("2026-01-31", "alice"), add(data, 3, 1, 1), by_hour=True))
    if not (book.plans or book.clients):
        raise RejectedError("unreadable")


def _file(data: bytes) -> None:
    """Parses the input as a file of plans and clients."""
    found = read_callers(data, "callers.yaml", lambda _where, name: name * 20)
    assert all(len(digest) == 32 for client in found.clients for digest in client.sha256)


_CALLERS = b"""\
plans:
  gold: {per_minute: 1_000, services: [payment], quotas: {payment: {per_month: 5}}}
  own: {unlimited: true}
clients:
  alice: {plan: gold, keys: [{sha256: %s}, {file: a}, {env: B}]}
  bob: {plan: own}
""" % (b"7f" * 32)


TARGETS = (
    Target(
        "gateway authorization check",
        stateless(_check),
        (EtcdError, RejectedError),
        _check_requests,
        words=(b"x-api-key", _KEY, b"service", b"default/a"),
    ),
    Target(
        "quota grant request",
        stateless(_grants),
        (EtcdError, RejectedError),
        lambda: [msgpack.packb([[["alice", 3]], [["alice", [[60_000, 0]], 2]]])],
    ),
    Target(
        "stored plans, keys and quotas",
        stateless(_stored),
        (RejectedError,),
        lambda: [
            b'{"per_minute":1000,"services":["default/payment"]}',
            b'{"per_hour":9,"per_service":{"default/payment":{"per_month":5}}}',
            encode_client(Client("alice", "gold", (ApiKey(bytes(32), 1, 2),))),
            json.dumps({"minute": [0, 5], "11": [1, 2]}).encode(),
        ],
        words=(quota_key("alice"), b'"per_day":', b'"sha256":', b'"until":'),
    ),
    Target(
        "file of plans and keys",
        stateless(_file),
        (DocumentError,),
        lambda: [_CALLERS],
        words=(b"per_hour: ", b"quotas: ", b"env: ", b"<<: ", b"{}", b"[]"),
    ),
)
