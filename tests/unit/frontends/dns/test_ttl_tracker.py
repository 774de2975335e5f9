"""Tests the tracking of DNS answers that clients may still have cached."""

from __future__ import annotations

import pytest

from kvstore.frontends.dns.responder import TtlTracker
from kvstore.model.instances import Status
from kvstore.model.names import ServiceName
from tests.unit.frontends.dns.fakes import FakeCatalog, ResponderHarness, instance

PAYMENT, CART = ServiceName("default", "payment"), ServiceName("default", "cart")


class TrackerHarness:
    """A responder and its TTL tracker on a fake clock."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.desk = ResponderHarness(
            FakeCatalog(instance(), instance("cart-1", service="cart", ttl_s=6))
        )
        self.tracker = self.desk.responder.ttl_tracker = TtlTracker(lambda: self.now)

    def clients(self) -> tuple[int, int]:
        return self.tracker.clients(PAYMENT), self.tracker.clients(CART)


@pytest.mark.parametrize(
    "name",
    [
        "payment.default.svc.kv.local A",
        "payment.default.svc.kv.local SRV",
        "payment-1.payment.default.svc.kv.local A",
        "payment.service.consul SRV",
    ],
)
def test_answer_is_tracked_for_its_ttl(name: str) -> None:
    harness = TrackerHarness()
    assert harness.clients() == (0, 0)
    for _ in range(2):  # the second answer comes from the cache
        harness.desk.text(name)
        harness.now += 5.5
        assert harness.clients() == (1, 0)
        harness.now += 1
        assert harness.clients() == (0, 0)


def test_short_ttl_does_not_shorten_longer_one() -> None:
    harness = TrackerHarness()
    harness.desk.text("cart.default.svc.kv.local A")
    harness.desk.text("payment.default.svc.kv.local A")
    harness.now += 2.5
    assert harness.clients() == (1, 1)
    harness.desk.catalog.put(instance("payment-2", reported=Status.DRAINING))
    assert " 0 IN A 10.0.1.6" in harness.desk.text("payment.default.svc.kv.local A")
    harness.now += 2
    assert harness.clients() == (1, 0), "the TTL of cart was 2 s"
    harness.now += 2
    assert harness.clients() == (0, 0)


@pytest.mark.parametrize(
    "name",
    [
        "payment.default.svc.kv.local AAAA",
        "unknown.default.svc.kv.local A",
        "payment.mesh.kv.local A",
        "_tcp.payment.default.svc.kv.local SRV",
    ],
)
def test_answer_without_instances_is_not_tracked(name: str) -> None:
    harness = TrackerHarness()
    harness.desk.text(name)
    assert harness.clients() == (0, 0)


def test_restarted_member_assumes_all_services_are_cached() -> None:
    harness = TrackerHarness()
    harness.tracker.assume_all(5)
    assert harness.clients() == (1, 1)
    harness.now += 6
    assert harness.clients() == (0, 0)


def test_expired_services_are_pruned() -> None:
    harness = TrackerHarness()
    harness.tracker._prune_at = 1
    harness.desk.text("payment.default.svc.kv.local A")
    harness.now += 10
    harness.desk.text("cart.default.svc.kv.local A")
    assert list(harness.tracker._until) == [CART]
