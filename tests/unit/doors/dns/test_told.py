"""Tests the tracking of DNS answers that clients may still have cached."""

from __future__ import annotations

import pytest

from kvstore.doors.dns.told import Told
from kvstore.model.instances import Status
from kvstore.model.names import ServiceName
from tests.unit.doors.dns.shelf import Desk, Shelf, instance

PAYMENT, CART = ServiceName("default", "payment"), ServiceName("default", "cart")


class Asking:
    """A responder and its TTL tracker on a fake clock."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.desk = Desk(Shelf(instance(), instance("cart-1", service="cart", ttl_s=6)))
        self.told = self.desk.responder.told = Told(lambda: self.now)

    def clients(self) -> tuple[int, int]:
        return self.told.clients(PAYMENT), self.told.clients(CART)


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
    asking = Asking()
    assert asking.clients() == (0, 0)
    for _ in range(2):  # the second answer comes from the cache
        asking.desk.text(name)
        asking.now += 5.5
        assert asking.clients() == (1, 0)
        asking.now += 1
        assert asking.clients() == (0, 0)


def test_short_ttl_does_not_shorten_longer_one() -> None:
    asking = Asking()
    asking.desk.text("cart.default.svc.kv.local A")
    asking.desk.text("payment.default.svc.kv.local A")
    asking.now += 2.5
    assert asking.clients() == (1, 1)
    asking.desk.shelf.put(instance("payment-2", reported=Status.DRAINING))
    assert " 0 IN A 10.0.1.6" in asking.desk.text("payment.default.svc.kv.local A")
    asking.now += 2
    assert asking.clients() == (1, 0), "the TTL of cart was 2 s"
    asking.now += 2
    assert asking.clients() == (0, 0)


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
    asking = Asking()
    asking.desk.text(name)
    assert asking.clients() == (0, 0)


def test_restarted_member_assumes_all_services_are_cached() -> None:
    asking = Asking()
    asking.told.assume_all(5)
    assert asking.clients() == (1, 1)
    asking.now += 6
    assert asking.clients() == (0, 0)


def test_expired_services_are_pruned() -> None:
    asking = Asking()
    asking.told._tidy_at = 1
    asking.desk.text("payment.default.svc.kv.local A")
    asking.now += 10
    asking.desk.text("cart.default.svc.kv.local A")
    assert list(asking.told._until) == [CART]
