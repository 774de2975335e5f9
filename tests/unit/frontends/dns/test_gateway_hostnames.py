"""Tests `payment.lb.<zone>` names, which resolve to gateways."""

from __future__ import annotations

from textwrap import dedent

import pytest

from kvstore.extensions.mesh.agent.gateway.ports import resources
from kvstore.extensions.mesh.gateway_hostnames import OPEN_LABEL, TCP_LABEL
from kvstore.model.instances import Status
from kvstore.model.names import InstanceName, ServiceName
from kvstore.registry.catalog_tables import StoredKey
from tests.unit.frontends.dns.fakes import FakeCatalog, ResponderHarness, instance

GATEWAY = {"service": "gateway", "ports": {"http": 8080, "https": 8443}}


def fake_catalog() -> FakeCatalog:
    found = FakeCatalog(
        instance("payment-1", "10.0.1.6", reported=Status.DOWN),
        instance("redis-1", "10.0.1.7", service="redis", ports={"tcp": 6379}),
        instance("cart-1", "10.0.1.8", service="cart", namespace="shop"),
        instance("gateway-1", "10.0.0.1", **GATEWAY),
        instance("gateway-2", "10.0.0.2", metadata=dict((TCP_LABEL,)), **GATEWAY),
        instance("gateway-3", "10.0.0.3", reported=Status.DOWN, **GATEWAY),
    )
    written = dict(resources(ServiceName("default", "redis"), 6379, 20_017))
    written[b"/kvstore/mesh/service/default/shop"] = b"{}"
    found.documents.by_key = {key: StoredKey(value, 1, 1) for key, value in written.items()}
    return found


GOLDEN = {
    "payment.lb.kv.local A": """
        NOERROR
        payment.lb.kv.local. 5 IN A 10.0.0.1
        payment.lb.kv.local. 5 IN A 10.0.0.2""",
    "payment.default.lb.kv.local SRV": """
        NOERROR
        payment.default.lb.kv.local. 5 IN SRV 1 1 8080 10-0-0-1.gateway.default.svc.kv.local.
        payment.default.lb.kv.local. 5 IN SRV 1 1 8080 10-0-0-2.gateway.default.svc.kv.local.
        additional 10-0-0-1.gateway.default.svc.kv.local. 5 IN A 10.0.0.1
        additional 10-0-0-2.gateway.default.svc.kv.local. 5 IN A 10.0.0.2""",
    "redis.lb.kv.local SRV": """
        NOERROR
        redis.lb.kv.local. 5 IN SRV 1 1 20017 10-0-0-2.gateway.default.svc.kv.local.
        additional 10-0-0-2.gateway.default.svc.kv.local. 5 IN A 10.0.0.2""",
    "cart.shop.lb.kv.local A": """
        NOERROR
        cart.shop.lb.kv.local. 5 IN A 10.0.0.1
        cart.shop.lb.kv.local. 5 IN A 10.0.0.2""",
    "shop.lb.kv.local A": """
        NOERROR
        shop.lb.kv.local. 5 IN A 10.0.0.1
        shop.lb.kv.local. 5 IN A 10.0.0.2""",
    "payment.lb.kv.local AAAA": """
        NOERROR
        authority kv.local. 0 IN SOA ns.kv.local. hostmaster.kv.local. 2 3600 600 86400 0""",
    "unknown.lb.kv.local A": """
        NXDOMAIN
        authority kv.local. 0 IN SOA ns.kv.local. hostmaster.kv.local. 2 3600 600 86400 0""",
    "lb.kv.local A": """
        NOERROR
        authority kv.local. 5 IN SOA ns.kv.local. hostmaster.kv.local. 2 3600 600 86400 5""",
}  # fmt: skip


@pytest.mark.parametrize("query", GOLDEN)
def test_golden(query: str) -> None:
    assert ResponderHarness(fake_catalog()).text(query) == dedent(GOLDEN[query]).strip()


def test_gateways_in_service_namespace_take_precedence() -> None:
    found = fake_catalog()
    found.put(instance("own", "10.0.9.1", namespace="shop", **GATEWAY))
    desk = ResponderHarness(found)
    assert "10.0.9.1" in desk.text("cart.shop.lb.kv.local")
    assert "10.0.9.1" not in desk.text("payment.lb.kv.local")


def test_gateways_without_api_key_are_preferred() -> None:
    found = fake_catalog()
    desk = ResponderHarness(found)
    assert "10.0.0.1" in desk.text("payment.lb.kv.local")
    found.put(instance("inside", "10.0.9.1", metadata=dict((OPEN_LABEL,)), **GATEWAY))
    text = desk.text("payment.lb.kv.local")
    assert "10.0.9.1" in text
    assert "10.0.0.1" not in text


def test_name_resolves_to_remaining_gateways() -> None:
    found = fake_catalog()
    desk = ResponderHarness(found)
    assert "10.0.0.1" in desk.text("payment.lb.kv.local")
    found.remove(InstanceName("default", "gateway", "gateway-1"))
    text = desk.text("payment.lb.kv.local")
    assert "10.0.0.1" not in text
    assert "10.0.0.2" in text
    found.remove(InstanceName("default", "gateway", "gateway-2"))
    assert desk.text("payment.lb.kv.local").startswith("NXDOMAIN")


def test_lb_query_is_tracked_as_gateway_client() -> None:
    desk = ResponderHarness(fake_catalog())
    tracker = desk.responder.ttl_tracker
    gateway = ServiceName("default", "gateway")
    assert not tracker.clients(gateway)
    desk.text("payment.lb.kv.local A")
    assert tracker.clients(gateway)
    assert not tracker.clients(ServiceName("default", "payment"))
