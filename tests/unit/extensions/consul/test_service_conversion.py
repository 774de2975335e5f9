"""Tests conversion between Consul services and registry instances."""

from __future__ import annotations

import pytest

from kvstore.extensions.consul.model.instance_data import node_address_of, node_of
from kvstore.extensions.consul.model.services import instance_of, service_of, status_of
from kvstore.model.instances import Instance, Status, ValidationError, check, decode, encode

SHOWN = {
    "ID": "web-1",
    "Service": "web",
    "Tags": ["v1"],
    "Meta": {"zone": "a"},
    "Port": 8080,
    "Address": "10.0.0.1",
    "TaggedAddresses": {
        "lan_ipv4": {"Address": "10.0.0.1", "Port": 8080},
        "wan_ipv4": {"Address": "10.0.0.1", "Port": 8080},
    },
    "Weights": {"Passing": 1, "Warning": 1},
    "EnableTagOverride": False,
}


def stored(instance: Instance) -> Instance:
    """Returns the instance after a round trip through its stored form."""
    check(instance)
    return decode(encode(instance), instance.name)


def test_service_maps_to_common_instance_fields() -> None:
    instance = instance_of(SHOWN, "n1", "10.0.0.7")
    assert (instance.service, instance.id) == ("web", "n1:web-1")
    assert (instance.address, instance.port, instance.zone) == ("10.0.0.1", 8080, "a")
    assert instance.extra == {"consul": {"node": "n1", "id": "web-1", "at": "10.0.0.7"}}
    assert service_of(stored(instance)) == SHOWN
    assert (node_of(instance), node_address_of(instance)) == ("n1", "10.0.0.7")


def test_values_without_instance_field_round_trip() -> None:
    service = {
        **SHOWN,
        "ID": "Pay ment/1",
        "Service": "Pay_Ment",
        "Tags": ["a b", "traefik.http.routers.pay.rule=" + "x" * 200] + ["t"] * 80,
        "Meta": {"größe": "ß" * 500, "more": "y" * 16_000, "last": "z"},
        "Weights": {"Passing": 10, "Warning": 3},
        "TaggedAddresses": {"virtual": {"Address": "240.0.0.1", "Port": 80}},
        "EnableTagOverride": True,
        "Proxy": {"Mode": "", "MeshGateway": {}, "Expose": {}},
        "Locality": {"Region": "eu", "Zone": "b"},
        "SocketPath": "",
    }
    instance = stored(instance_of(service, "n1"))
    assert instance.service == "pay-ment"
    assert (instance.zone, instance.region, instance.weight) == ("b", "eu", 10)
    back = service_of(instance)
    for field in ("ID", "Service", "Tags", "Meta", "Weights", "EnableTagOverride", "Locality"):
        assert back[field] == service[field], field
    assert back["TaggedAddresses"].keys() == {"virtual", "lan_ipv4", "wan_ipv4"}


def test_service_without_address_uses_node_address() -> None:
    instance = stored(instance_of({"Service": "web"}, "n1", "10.0.0.7"))
    assert (instance.address, instance.port, instance.id) == ("10.0.0.7", 0, "n1:web")
    back = service_of(instance)
    assert (back["Address"], back["ID"], back["TaggedAddresses"]) == ("", "web", {})
    assert node_address_of(instance) == "10.0.0.7"


def test_instances_from_other_apis() -> None:
    other = Instance("default", "pay", "pay-1", "10.0.0.3", {"http": 80}, zone="a", version="2")
    assert (node_of(other), node_address_of(other)) == ("10.0.0.3", "10.0.0.3")
    service = service_of(other)
    assert (service["ID"], service["Service"], service["Port"]) == ("pay-1", "pay", 80)
    assert service["Meta"] == {"zone": "a", "version": "2"}
    for nonsense in ("text", {"node": 1, "id": [], "tags": "t", "meta": 5, "more": [1]}):
        assert service_of(other._replace(extra={"consul": nonsense}))["ID"] == "pay-1"


def test_invalid_services_are_rejected() -> None:
    for service in ({}, {"Service": "a", "Port": "80"}, {"Service": "a", "Meta": {"a": 1}}):
        with pytest.raises(ValidationError):
            instance_of(service, "n1")


def test_worst_check_determines_status() -> None:
    assert status_of([]) is Status.UP
    assert status_of(["passing", "warning"]) is Status.DEGRADED
    assert status_of(["critical", "warning"]) is Status.DOWN


def test_metadata_from_another_api_appears_in_oversized_meta() -> None:
    meta = {f"k{number}": "v" * 500 for number in range(40)}
    instance = instance_of({"Service": "web", "Meta": meta}, "n1")
    assert instance.metadata != meta
    edited = instance._replace(metadata={**instance.metadata, "k0": "new"})
    assert service_of(edited)["Meta"] == {**meta, "k0": "new"}
