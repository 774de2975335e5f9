"""Tests of the stored and user-facing forms of plans, clients and usage."""

from __future__ import annotations

import json

import pytest

from kvstore.extensions.mesh.quotas.index import PlanIndex
from kvstore.extensions.mesh.quotas.names import client_key, plan_key, read_client_name, usage_key
from kvstore.extensions.mesh.quotas.records import (
    ApiKey,
    Client,
    decode_client,
    decode_plan,
    encode_client,
    encode_plan,
    make_plan,
    read_service,
)
from kvstore.extensions.mesh.quotas.usage import UsageCount, add, counted, day_of
from kvstore.model.names import ValidationError

ALICE = Client("alice", "gold", (ApiKey(bytes(32), 5, 9), ApiKey(b"\1" * 32, 8)))


def test_plans_and_clients_round_trip() -> None:
    plan = make_plan("gold", {"minute": 1000, "day": 50_000}, ["payment", "shop/Cart", "a.shop"])
    assert plan.services == ("default/payment", "shop/a", "shop/cart")
    assert decode_plan("gold", encode_plan(plan)) == plan
    assert encode_plan(make_plan("free", {})) == b"{}"
    assert decode_client("alice", encode_client(ALICE)) == ALICE


@pytest.mark.parametrize(
    "value",
    [
        *(b"", b"[]", b'{"per_minute":-1}', b'{"per_minute":"9"}', b'{"per_day":true}'),
        *(b'{"services":"payment"}', b'{"services":[1]}', b'{"services":["a b"]}'),
        b'{"per_week":5}',  # from a newer version; it must not mean "no limit"
    ],
)
def test_invalid_plan_is_rejected(value: bytes) -> None:
    with pytest.raises(ValidationError):
        decode_plan("gold", value)


def test_older_members_reject_plans_with_unknown_limits() -> None:
    """Older members ignore unknown fields, except those that start with `per_`."""
    known = {"per_second", "per_minute", "per_day", "services"}
    quotas = {"payment": {"minute": 2, "month": 9}}
    for plan in (
        make_plan("a", {"hour": 5}),
        make_plan("a", {"month": 5}),
        make_plan("a", {"day": 7}, ["payment"], quotas),
    ):
        value = encode_plan(plan)
        assert decode_plan("a", value) == plan
        assert any(field.startswith("per_") for field in json.loads(value).keys() - known)


@pytest.mark.parametrize(
    "quotas",
    [{"a b": {"day": 1}}, {"order": {"day": 1}}, {"payment": {}}, {"payment": {"day": -1}}],
)
def test_invalid_quotas_are_rejected(quotas: dict[str, dict[str, int]]) -> None:
    with pytest.raises(ValidationError):
        make_plan("gold", {}, ["payment"], quotas)


@pytest.mark.parametrize("when", [-1, 10**30])
def test_out_of_range_timestamps_are_rejected(when: int) -> None:
    with pytest.raises(ValidationError):
        decode_client("alice", encode_client(ALICE._replace(keys=(ApiKey(bytes(32), when),))))


def test_names_are_normalized_and_validated() -> None:
    assert read_client_name(" Alice@Example.com ") == "alice@example.com"
    for wrong in ("", " ", "a b", "a/b", "-a", "x" * 65, "é"):
        with pytest.raises(ValidationError):
            read_client_name(wrong)
    assert read_service("Payment ") == "default/payment"


def test_index_maps_keys_to_clients() -> None:
    index = PlanIndex()
    index.put(plan_key("gold"), b'{"per_minute":5}')
    index.put(client_key("alice"), encode_client(ALICE))
    assert index.holders[bytes(32)].client == ALICE
    index.put(client_key("alice"), encode_client(ALICE._replace(keys=ALICE.keys[1:])))
    assert bytes(32) not in index.holders
    # If two clients have the same key, the second is ignored.
    index.put(client_key("eve"), encode_client(ALICE._replace(name="eve")))
    assert list(index.problems) == [client_key("eve")]
    index.put(client_key("alice"), None)
    assert not index.holders
    for key in (
        client_key("Alice"),
        client_key("a/b"),
        plan_key("Gold"),
        client_key("x") + b"\xff",
    ):
        index.put(key, encode_client(ALICE))
    assert not index.clients
    assert list(index.plans) == ["gold"]


def test_duplicate_key_is_removed_with_its_client() -> None:
    index = PlanIndex()
    index.put(client_key("alice"), encode_client(ALICE._replace(keys=ALICE.keys[:1] * 2)))
    assert list(index.holders) == [bytes(32)]
    index.put(client_key("alice"), None)
    assert not index.holders


def test_usage_adds_up() -> None:
    day = day_of(1_767_225_600_000)
    assert day == "2026-01-01"
    value = add(add(add(b"", 11, 500, 1), 9, 7, 0), 11, 20, 2)
    assert value == b'{"9":[7,0],"11":[520,3]}'
    key = usage_key(day, "alice")
    (whole,) = counted(key, value, by_hour=False)
    assert whole == UsageCount("alice", 1_767_225_600_000, 527, 3)
    assert [each.passed for each in counted(key, value, by_hour=True)] == [520, 7]
    for wrong in (
        b"",
        b"{",
        b"7",
        b'{"25":[1,1]}',
        b'{"x":[1,1]}',
        b'{"1":[1]}',
        b'{"1":[1,%d]}' % 10**30,
    ):
        assert not list(counted(key, wrong, by_hour=True))
    assert not list(counted(usage_key("never", "alice"), value, by_hour=True))
