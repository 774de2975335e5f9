"""Tests of the cache of parsed resources."""

from __future__ import annotations

from typing import NamedTuple

from kvstore.mesh.access import AccessRule, Action, MutualTls
from kvstore.mesh.book import Book
from kvstore.mesh.names import DocumentName
from kvstore.mesh.reading import encode
from tests.unit.mesh.texts import document, route


class Stored(NamedTuple):
    value: bytes
    created: int
    revision: int


ONE = document("vs", route("timeout: 1s"), "one")
TWO = document("dr", "host: payment", "two")


def test_only_changed_resources_are_parsed() -> None:
    book = Book()
    stored = {ONE.key: Stored(encode(ONE), 5, 5), TWO.key: Stored(encode(TWO), 3, 8)}
    assert len(list(book.read(stored))) == 2
    edition = book.edition(9)
    assert edition.revision == 9
    assert [(each.name.name, each.created) for each in edition.policies.documents] == [
        ("two", 3),
        ("one", 5),
    ]
    changed = document("vs", route("timeout: 2s"), "one")
    stored[ONE.key] = Stored(encode(changed), 5, 10)
    del stored[TWO.key]
    assert len(list(book.read(stored))) == 1
    (only,) = book.edition(11).policies.virtual_services
    assert only.spec.http[0].timeout_ms == 2_000
    assert only.name == DocumentName("shop", "one")
    assert len(edition.policies.documents) == 2


def test_invalid_security_policy_fails_closed() -> None:
    book = Book()
    rules = b"/kvstore/mesh/authorizationpolicy/shop/who"
    encryption = b"/kvstore/mesh/peerauthentication/shop/how"
    newer = document("ap", "rules: [{}]", "who")
    told = encode(newer).replace(b'"rules"', b'"regulations"')
    list(book.read({rules: Stored(told, 5, 5), encryption: Stored(b"{", 6, 6)}))
    edition = book.edition(6)
    assert set(edition.problems) == {rules, encryption}
    (policy,) = edition.policies.authorization_policies
    assert policy.spec.action is Action.DENY, "DENY overrides all other policies"
    assert policy.spec.rules == (AccessRule(),)
    (peers,) = edition.policies.peer_authentications
    assert peers.spec.mtls is MutualTls.STRICT
    list(book.read({rules: Stored(encode(newer), 5, 7)}))
    (policy,) = book.edition(7).policies.authorization_policies
    assert policy.spec.action is Action.ALLOW
    assert not book.edition(7).problems


def test_invalid_resource_is_reported_and_others_apply() -> None:
    book = Book()
    other = b"/kvstore/mesh/virtualservice/shop/other"
    foreign = b"/kvstore/mesh/service/shop/foreign"
    stored = {
        ONE.key: Stored(encode(ONE), 5, 5),
        other: Stored(encode(ONE), 6, 6),
        b"/kvstore/mesh/x": Stored(b"", 7, 7),
        TWO.key: Stored(b"{", 8, 8),
        foreign: Stored(b'{"apiVersion": "v1", "kind": "ConfigMap"}', 8, 8),
    }
    list(book.read(stored))
    edition = book.edition(8)
    assert [each.key for each in edition.policies.documents] == [ONE.key]
    assert (
        edition.problems[other] == "value is VirtualService shop/one, which does not match its key"
    )
    assert "<kind>/<namespace>/<name>" in edition.problems[b"/kvstore/mesh/x"]
    assert edition.problems[TWO.key].startswith("value is not JSON")
    assert "skipped ConfigMap (v1)" in edition.problems[foreign]
    assert list(book.read(stored)) == []
