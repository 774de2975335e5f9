"""Conversions between ZooKeeper's discovery nodes and instances."""

from __future__ import annotations

import json
from contextlib import suppress

import pytest

from kvstore.extensions.zookeeper.model import curator_names, from_curator, from_node, to_curator
from kvstore.model.instances import Instance, Status, ValidationError
from tests.support.zookeeper.discovery_nodes import DUBBO_APPLICATION, SPRING, curator, dubbo_url


@pytest.mark.parametrize("data", [SPRING, DUBBO_APPLICATION, curator(payload="blue")])
def test_names_and_payload_survive_a_round_trip(data: bytes) -> None:
    instance = from_curator("Pay_Service", "a b", data)
    assert instance.service == "pay-service"
    assert curator_names(instance) == ("Pay_Service", "a b")
    assert json.loads(to_curator(instance))["payload"] == json.loads(data)["payload"]


@pytest.mark.parametrize(
    "data", [curator(enabled=False), SPRING.replace(b'"UP"', b'"OUT_OF_SERVICE"')]
)
def test_disabled_instance_is_out_of_service(data: bytes) -> None:
    assert from_curator("payment", "p1", data).status is Status.OUT_OF_SERVICE


def test_both_dubbo_layouts_name_the_same_instance_and_omit_secrets() -> None:
    url = dubbo_url("user:secret@10.0.0.1:20880", "&token=secret")
    provider = from_node(f"/dubbo/shop.Payment/providers/{url}", b"")
    application = from_node("/services/payment/10.0.0.1:20880", DUBBO_APPLICATION)
    assert provider and application
    assert (provider.name, provider.ports) == (application.name, {"dubbo": 20880})
    assert "secret" not in repr(provider)
    assert from_node(f"/dubbo/shop.Payment/consumers/{url}", b"") is None


@pytest.mark.parametrize(
    "data", [b"", b"[]", curator(address=None), curator(70000), curator(address="0.0.0.0")]
)
def test_malformed_node_is_rejected(data: bytes) -> None:
    with pytest.raises(ValidationError):
        from_curator("payment", "p1", data)


def test_instance_of_another_api() -> None:
    instance = Instance("shop", "pay", "..", "fd00::1", {"https": 443}, metadata={"a": "b"})
    record = json.loads(to_curator(instance))
    assert (record["name"], record["id"], record["address"]) == ("pay.shop", "%2E%2E", "[fd00::1]")
    assert (record["port"], record["sslPort"], record["payload"]) == (None, 443, None)
    spring = instance._replace(metadata={"zookeeper-payload": "spring"}, zone="z")
    assert json.loads(to_curator(spring))["payload"]["metadata"]["zone"] == "z"


def test_stored_names_cannot_move_an_instance() -> None:
    extra = {"zookeeper": {"name": "bank", "id": "p1"}}
    instance = Instance("default", "pay", "p1", "h", {"http": 1}, extra=extra)
    assert curator_names(instance) == ("pay", "p1")


@pytest.mark.parametrize("template", ["%s", '{"metadata":{"a":%s}}'])
def test_deeply_nested_payload_is_rejected_or_can_be_published(template: str) -> None:
    accepted = []
    for levels in range(890, 1010):
        payload = template % ("[" * levels + "]" * levels)
        data = curator(payload="?").replace(b'"?"', payload.encode())
        with suppress(ValidationError):
            assert to_curator(from_curator("payment", "p1", data)).count(b"[") >= levels
            accepted.append(levels)
    assert 890 in accepted
    assert max(accepted) < 900
