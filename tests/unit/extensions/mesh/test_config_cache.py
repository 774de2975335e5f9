"""Tests of the cache of parsed resources."""

from __future__ import annotations

from typing import NamedTuple

from kvstore.extensions.mesh.config_cache import ConfigCache
from kvstore.extensions.mesh.manifests.parser import encode
from kvstore.extensions.mesh.names import ResourceName
from kvstore.extensions.mesh.resources.access import Action, AuthorizationRule, MutualTls
from tests.unit.extensions.mesh.builders import document, route


class Stored(NamedTuple):
    value: bytes
    created: int
    revision: int


ONE = document("vs", route("timeout: 1s"), "one")
TWO = document("dr", "host: payment", "two")


def test_only_changed_resources_are_parsed() -> None:
    cache = ConfigCache()
    stored = {ONE.key: Stored(encode(ONE), 5, 5), TWO.key: Stored(encode(TWO), 3, 8)}
    assert len(list(cache.read(stored))) == 2
    snapshot = cache.snapshot(9)
    assert snapshot.revision == 9
    assert [(each.name.name, each.created) for each in snapshot.policies.resources] == [
        ("two", 3),
        ("one", 5),
    ]
    changed = document("vs", route("timeout: 2s"), "one")
    stored[ONE.key] = Stored(encode(changed), 5, 10)
    del stored[TWO.key]
    assert len(list(cache.read(stored))) == 1
    (only,) = cache.snapshot(11).policies.virtual_services
    assert only.spec.http[0].timeout_ms == 2_000
    assert only.name == ResourceName("shop", "one")
    assert len(snapshot.policies.resources) == 2


def test_invalid_security_policy_fails_closed() -> None:
    cache = ConfigCache()
    rules = b"/kvstore/mesh/authorizationpolicy/shop/who"
    encryption = b"/kvstore/mesh/peerauthentication/shop/how"
    newer = document("ap", "rules: [{}]", "who")
    value = encode(newer).replace(b'"rules"', b'"regulations"')
    list(cache.read({rules: Stored(value, 5, 5), encryption: Stored(b"{", 6, 6)}))
    snapshot = cache.snapshot(6)
    assert set(snapshot.problems) == {rules, encryption}
    (policy,) = snapshot.policies.authorization_policies
    assert policy.spec.action is Action.DENY, "DENY overrides all other policies"
    assert policy.spec.rules == (AuthorizationRule(),)
    (peers,) = snapshot.policies.peer_authentications
    assert peers.spec.mtls is MutualTls.STRICT
    list(cache.read({rules: Stored(encode(newer), 5, 7)}))
    (policy,) = cache.snapshot(7).policies.authorization_policies
    assert policy.spec.action is Action.ALLOW
    assert not cache.snapshot(7).problems


def test_invalid_resource_is_reported_and_others_apply() -> None:
    cache = ConfigCache()
    other = b"/kvstore/mesh/virtualservice/shop/other"
    foreign = b"/kvstore/mesh/service/shop/foreign"
    stored = {
        ONE.key: Stored(encode(ONE), 5, 5),
        other: Stored(encode(ONE), 6, 6),
        b"/kvstore/mesh/x": Stored(b"", 7, 7),
        TWO.key: Stored(b"{", 8, 8),
        foreign: Stored(b'{"apiVersion": "v1", "kind": "ConfigMap"}', 8, 8),
    }
    list(cache.read(stored))
    snapshot = cache.snapshot(8)
    assert [each.key for each in snapshot.policies.resources] == [ONE.key]
    assert (
        snapshot.problems[other] == "value is VirtualService shop/one, which does not match its key"
    )
    assert "<kind>/<namespace>/<name>" in snapshot.problems[b"/kvstore/mesh/x"]
    assert snapshot.problems[TWO.key].startswith("value is not JSON")
    assert "skipped ConfigMap (v1)" in snapshot.problems[foreign]
    assert list(cache.read(stored)) == []
