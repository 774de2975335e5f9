"""Tests that DNS exposes only what its user may read, including after users change."""

from __future__ import annotations

import logging
from typing import Any

import pytest

from kvstore.store.statemachine import AuthState
from kvstore.store.statemachine.auth.state import Permission, Role, User
from tests.unit.frontends.dns.fakes import FakeCatalog, ResponderHarness, instance

PAYMENT = "payment.default.svc.kv.local"
SECRET = "vault.team.svc.kv.local"
PREFIX = b"/kvstore/services/default/payment/"
ROLES = {
    "finder": Role("finder", (Permission(PREFIX, PREFIX[:-1] + b"0", 0),)),
    "writer": Role("writer", (Permission(PREFIX, PREFIX[:-1] + b"0", 1),)),
    "half": Role("half", (Permission(PREFIX + b"payment-1", b"", 0),)),
    "namespace": Role("namespace", (Permission(b"/kvstore/namespaces/team", b"", 0),)),
}


def users(*roles: str, name: str = "dns", enabled: bool = True) -> AuthState:
    """Returns an auth state with one user that has these roles."""
    user = User(name, b"", roles, True, 1, 1)
    return AuthState(enabled=enabled, users={name: user}, roles=ROLES)


@pytest.fixture
def desk() -> ResponderHarness:
    return opened(user="dns")


def opened(**settings: Any) -> ResponderHarness:
    secret = instance("vault-1", "10.0.9.9", namespace="team", service="vault")
    return ResponderHarness(FakeCatalog(instance(), secret), **settings)


def codes(desk: ResponderHarness, *queries: str) -> list[str]:
    return [desk.text(query).partition("\n")[0] for query in queries]


def test_unreadable_service_does_not_exist(desk: ResponderHarness) -> None:
    everything = (PAYMENT, SECRET, "team.svc.kv.local", "9.9.0.10.in-addr.arpa PTR")
    assert codes(desk, *everything) == ["NOERROR"] * 4
    desk.responder.update_permissions(users("finder", enabled=False))
    assert codes(desk, *everything) == ["NOERROR"] * 4
    desk.responder.update_permissions(users("finder"))
    found = codes(desk, *everything, "6.1.0.10.in-addr.arpa PTR", "vault.service.team.ns.consul")
    assert found == ["NOERROR", *["NXDOMAIN"] * 3, "NOERROR", "NXDOMAIN"]
    assert desk.text(SECRET).replace("vault", "missing") == desk.text("missing.team.svc.kv.local")
    for roles in ((), ("writer",), ("half",)):
        desk.responder.update_permissions(users(*roles))
        assert codes(desk, PAYMENT) == ["NXDOMAIN"], roles
    desk.catalog.namespaces.add("team")
    assert codes(desk, "team.svc.kv.local") == ["NXDOMAIN"]
    desk.responder.update_permissions(users("namespace"))
    assert codes(desk, "team.svc.kv.local", SECRET) == ["NOERROR", "NXDOMAIN"]
    desk.responder.update_permissions(users("root"))
    assert codes(desk, *everything) == ["NOERROR"] * 4


def test_missing_user_rejects_all_queries_and_logs_once(
    desk: ResponderHarness, caplog: pytest.LogCaptureFixture
) -> None:
    assert codes(desk, PAYMENT) == ["NOERROR"]
    for _ in range(2):
        desk.responder.update_permissions(users("root", name="others"))
        assert codes(desk, PAYMENT, SECRET, "kv.local SOA", "x.kv.local") == ["REFUSED"] * 4
    (record,) = caplog.records
    assert "--dns-user 'dns' does not exist" in record.getMessage()
    desk.responder.update_permissions(users("finder"))
    assert codes(desk, PAYMENT) == ["NOERROR"]
    desk.responder.update_permissions(users(name="others"))
    assert len(caplog.records) == 2, "the user was deleted again"


def test_without_dns_user_authentication_rejects_all_queries(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    desk = opened()
    desk.responder.update_permissions(users(enabled=False))
    assert not caplog.records
    for _ in range(2):
        desk.responder.update_permissions(users())
        assert codes(desk, PAYMENT, SECRET) == ["REFUSED"] * 2
    (record,) = caplog.records
    assert "--dns-user is not set" in record.getMessage()
    desk.responder.update_permissions(users(enabled=False))
    assert codes(desk, PAYMENT, SECRET) == ["NOERROR"] * 2


def test_cache_survives_while_permissions_are_unchanged(desk: ResponderHarness) -> None:
    state = users("finder")
    desk.responder.update_permissions(state)
    desk.text(PAYMENT)
    desk.text(SECRET)
    desk.responder.update_permissions(state.changed(revision=5))
    desk.text(PAYMENT)
    assert (desk.counts.hits, desk.responder.cached) == (1, 2)
    desk.responder.update_permissions(state.changed(revision=6, roles={}))
    assert desk.responder.cached == 0
    desk.work()
    assert codes(desk, PAYMENT) == ["NXDOMAIN"]


def test_node_of_a_readable_service_has_its_current_address() -> None:
    desk = ResponderHarness(FakeCatalog(instance(extra={"consul": {"node": "n1"}})), user="dns")
    record = b'{"address":"10.0.7.7","meta":{"rack":"a"}}'
    desk.catalog.nodes = {name: (name.encode(), record) for name in ("n1", "n2")}
    desk.responder.update_permissions(users("finder"))
    assert desk.text("n1.node.consul") == "NOERROR\nn1.node.consul. 5 IN A 10.0.7.7"
    assert codes(desk, "n2.node.consul") == ["NXDOMAIN"]
    desk.responder.update_permissions(users())
    assert codes(desk, "n1.node.consul") == ["NXDOMAIN"]
