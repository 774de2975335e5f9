"""Tests for converting between Kubernetes endpoints and instances."""

from __future__ import annotations

from itertools import permutations
from typing import Any

import pytest

from kvstore.agent.kubernetes.from_kubernetes import ServiceSelector, instances_of
from kvstore.agent.kubernetes.objects import Name
from kvstore.agent.kubernetes.ownership import with_fields
from kvstore.agent.kubernetes.to_kubernetes import desired_objects
from kvstore.model.instances import Instance, Status

NAME = Name("shop", "cart")
READY = {"ready": True, "serving": True, "terminating": False}
ENDING = {"ready": False, "serving": True, "terminating": True}


def seen(
    endpoints: list[dict[str, Any]], selector: ServiceSelector | None = None, **fields: Any
) -> Any:
    """Returns the snapshot for one Service with these endpoints."""
    labels = fields.pop("labels", {})
    result = {
        "metadata": {"namespace": "shop", "labels": {"kubernetes.io/service-name": "cart"}},
        "addressType": "IPv4",
        "ports": [{"name": "", "port": 80}, {"name": "dns", "port": 53, "protocol": "UDP"}],
        "endpoints": endpoints,
        **fields,
    }
    services = {NAME: {"metadata": {"namespace": "shop", "name": "cart", "labels": labels}}}
    return instances_of(
        services, [result], {}, "eu", selector or ServiceSelector(frozenset({"shop"}))
    )


@pytest.mark.parametrize(
    ("conditions", "status"),
    [
        ({}, Status.UP),  # the API defines unset as ready
        (READY, Status.UP),
        (ENDING, Status.DRAINING),
        ({"ready": False}, None),
        ({"ready": False, "serving": False, "terminating": True}, None),
    ],
)
def test_conditions_map_to_statuses(conditions: dict[str, bool], status: Status | None) -> None:
    endpoint = {"addresses": ["10.0.0.1"], "conditions": conditions}
    result = seen([endpoint]).instances
    assert [each.status for each in result] == ([status] if status else [])


def test_instance_has_the_endpoint_attributes() -> None:
    target = {"kind": "Pod", "name": "cart-0"}
    endpoint = {"addresses": ["10.0.0.1"], "targetRef": target, "zone": "a", "nodeName": "n"}
    (instance,) = seen([endpoint]).instances
    assert (instance.id, instance.zone, dict(instance.ports)) == ("cart-0.eu", "a", {"main": 80})
    assert instance.metadata == {"kubernetes-cluster": "eu", "kubernetes-node": "n"}


@pytest.mark.parametrize(
    ("selector", "labels", "registered"),
    [
        (ServiceSelector(frozenset({"shop"})), {}, True),
        (ServiceSelector(frozenset({""})), {}, True),
        (ServiceSelector(frozenset({"other"})), {}, False),
        (ServiceSelector(frozenset({"shop"})), {"kvstore.register": "false"}, False),
        (ServiceSelector(frozenset({"shop"}), only_labeled=True), {}, False),
        (
            ServiceSelector(frozenset({"shop"}), only_labeled=True),
            {"kvstore.register": "true"},
            True,
        ),
    ],
)
def test_service_selection(
    selector: ServiceSelector, labels: dict[str, str], registered: bool
) -> None:
    result = seen([{"addresses": ["10.0.0.1"]}], selector, labels=labels)
    assert bool(result.instances) is registered


def test_published_slices_are_not_registered_again() -> None:
    labels = {
        "kubernetes.io/service-name": "cart",
        "endpointslice.kubernetes.io/managed-by": "kvstore",
    }
    ours = {"namespace": "shop", "labels": labels}
    assert not seen([{"addresses": ["10.0.0.1"]}], metadata=ours).instances


def test_invalid_names_are_skipped_with_a_reason() -> None:
    result = seen([{"addresses": ["10.0.0.1"], "targetRef": {"name": "x" * 130}}])
    assert not result.instances
    assert "is too long" in next(iter(result.skipped.values()))


def instance(id: str, address: str, port: int = 80, **fields: Any) -> Instance:
    return Instance("shop", "cart", id, address, {"http": port}, **fields)


def test_slices_are_split_by_address_family_and_ports() -> None:
    result = desired_objects(
        NAME,
        [
            instance("a", "10.0.0.1"),
            instance("b", "10.0.0.2"),
            instance("c", "10.0.0.3", 8080),
            instance("d", "fd00::1"),
            instance("e", "10.0.0.5", reported=Status.DRAINING),
            instance("f", "10.0.0.6", reported=Status.DOWN),
            instance("g", "cart.example"),
            instance("h", "127.0.0.1"),
        ],
    )
    assert result is not None
    assert result.service["spec"]["ports"] == [
        {"name": "http", "port": 80, "protocol": "TCP", "targetPort": 80}
    ]
    slices = {
        (each["addressType"], each["ports"][0]["port"]): [
            (*endpoint["addresses"], endpoint["conditions"]["ready"])
            for endpoint in each["endpoints"]
        ]
        for each in result.slices
    }
    assert slices == {
        ("IPv4", 80): [("10.0.0.1", True), ("10.0.0.2", True), ("10.0.0.5", False)],
        ("IPv4", 8080): [("10.0.0.3", True)],
        ("IPv6", 80): [("fd00::1", True)],
    }
    assert set(result.skipped) == {"g", "h"}
    assert len({each["metadata"]["name"] for each in result.slices}) == 3


def test_a_slice_has_a_thousand_addresses_at_most() -> None:
    result = desired_objects(
        NAME, [instance(f"{n:04}", f"10.0.{n // 250}.{n % 250 + 1}") for n in range(2500)]
    )
    assert result is not None
    assert [len(each["endpoints"]) for each in result.slices] == [1000, 1000, 500]


def test_nothing_is_published_without_an_instance() -> None:
    assert desired_objects(NAME, []) is None
    assert desired_objects(NAME, [instance("a", "cart.example")]) is None


def test_health_does_not_change_the_service() -> None:
    up = desired_objects(NAME, [instance("a", "10.0.0.1")])
    down = desired_objects(NAME, [instance("a", "10.0.0.1", reported=Status.DOWN)])
    assert up is not None
    assert down is not None
    assert (down.service, down.slices) == (up.service, ())


def test_port_names_with_one_number_share_a_service_port() -> None:
    old = Instance("shop", "cart", "old", "10.0.0.1", {"main": 80, "unused": 0})
    first = desired_objects(NAME, [old])
    assert first is not None
    new = [instance("a", "10.0.0.2"), instance("b", "10.0.0.3")]
    both = desired_objects(NAME, [old, *new], first.service, first.slices)
    assert both is not None
    assert [each["name"] for each in both.service["spec"]["ports"]] == ["main"]
    names = [[port["name"] for port in each["ports"]] for each in both.slices]
    assert names == [["http", "main"], ["main"]]
    assert both.slices[1] == first.slices[0], "existing endpoints stay in their slice"


@pytest.mark.parametrize(
    ("addresses", "spec", "expected"),
    [
        (["fd00::1"], None, {"ipFamilyPolicy": "SingleStack", "ipFamilies": ["IPv6"]}),
        (["::ffff:10.0.0.1"], None, {"ipFamilyPolicy": "SingleStack", "ipFamilies": ["IPv4"]}),
        (["fd00::1", "10.0.0.1"], None, {"ipFamilyPolicy": "PreferDualStack"}),
        (["fd00::1"], {"ipFamilies": ["IPv4"]}, {"ipFamilyPolicy": "PreferDualStack"}),
        (["10.0.0.1"], {"ipFamilies": ["IPv4"]}, {}),
        (["10.0.0.1"], {"ipFamilyPolicy": "RequireDualStack"}, {}),
    ],
)
def test_service_has_the_families_of_its_instances(
    addresses: list[str], spec: Any, expected: Any
) -> None:
    instances = [instance(each, each) for each in addresses]
    result = desired_objects(NAME, instances, spec and {"spec": spec})
    assert result is not None
    assert {k: v for k, v in result.service["spec"].items() if k != "ports"} == expected


def test_family_that_the_cluster_lacks_is_reported() -> None:
    service = {"spec": {"ipFamilyPolicy": "PreferDualStack", "ipFamilies": ["IPv4"]}}
    result = desired_objects(NAME, [instance("a", "FD00:0::1")], service)
    assert result is not None
    assert result.slices[0]["endpoints"][0]["addresses"] == ["fd00::1"]
    assert "no IPv6" in result.skipped["a"]


def test_removed_fields_are_removed() -> None:
    before = desired_objects(NAME, [instance("a", "10.0.0.1", zone="z")])
    after = desired_objects(NAME, [instance("a", "10.0.0.1")])
    assert before is not None
    assert after is not None
    assert with_fields(before.slices[0], after.slices[0]) == after.slices[0]


def test_endpoint_without_a_tcp_port_is_skipped_with_a_reason() -> None:
    result = seen([{"addresses": ["10.0.0.1"]}], ports=[{"port": 53, "protocol": "UDP"}])
    assert result.skipped == {"shop/cart/10.0.0.1.eu": "it has no TCP port"}


def test_fields_set_by_kubernetes_are_preserved() -> None:
    result = desired_objects(NAME, [instance("a", "10.0.0.1")])
    assert result is not None
    merged = with_fields({"spec": {"clusterIP": "10.9.9.9"}, "status": {}}, result.service)
    assert merged is not None
    assert merged["spec"]["clusterIP"] == "10.9.9.9"
    assert merged["status"] == {}
    assert with_fields(merged, result.service) is None


def slice_of(ports: dict[str, int], *endpoints: dict[str, Any], family: str = "IPv4") -> Any:
    return {
        "metadata": {"namespace": "shop", "labels": {"kubernetes.io/service-name": "cart"}},
        "addressType": family,
        "ports": [{"name": name, "port": number} for name, number in ports.items()],
        "endpoints": list(endpoints),
    }


def at(address: str, pod: str = "", **conditions: bool) -> dict[str, Any]:
    target = {"targetRef": {"kind": "Pod", "name": pod}} if pod else {}
    return {"addresses": [address], "conditions": conditions, **target}


def imported(declared: list[str], *slices: Any) -> dict[str, Instance]:
    """Returns the instances by ID, which must not depend on the order of the slices."""
    ports = [
        {"name": name, "port": 1, "protocol": "UDP" if name == "dns" else "TCP"}
        for name in declared
    ]
    services = {NAME: {"metadata": {}, "spec": {"ports": ports}}}
    results = []
    for order in permutations(slices):
        snapshot = instances_of(services, order, {}, "eu", ServiceSelector(frozenset({""})))
        assert not snapshot.skipped
        results.append({each.id: (each.port, each) for each in snapshot.instances})
        assert len(results[-1]) == len(snapshot.instances)
    assert all(each == results[0] for each in results)
    return {id_: each for id_, (_, each) in results[0].items()}


@pytest.mark.parametrize(
    ("declared", "main"),
    [
        (["http", "metrics", "debug"], 5000),
        (["debug", "http"], 5005),
        (["dns", "http", "metrics"], 5000),
        (["not-offered", "http", "metrics"], 5000),
    ],
)
def test_main_port_follows_the_order_of_the_service(declared: list[str], main: int) -> None:
    for ports in permutations({"http": 5000, "metrics": 9100, "debug": 5005}.items()):
        (found,) = imported(declared, slice_of(dict(ports), at("10.0.0.1"))).values()
        assert (found.port, found.ports) == (main, dict(ports))


def test_pod_without_the_main_port_gets_none_of_its_traffic() -> None:
    found = imported(
        ["http", "metrics"],
        slice_of({"metrics": 9100, "http": 5000}, at("10.0.0.1", "web")),
        slice_of({"metrics": 9100}, at("10.0.0.2", "worker")),
    )
    assert {id_: each.port for id_, each in found.items()} == {"web.eu": 5000, "worker.eu": 0}
    assert found["worker.eu"].ports["metrics"] == 9100


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ((at("10.0.0.1"), 8080), (at("10.0.0.1"), 8081)),
        ((at("10.0.0.1", "host"), 8080), (at("10.0.0.1", "host"), 8081)),
        ((at("10.0.0.1", "host"), 8080), (at("10.0.0.2", "host"), 8080)),
        ((at("10.0.0.1", "a"), 8080), (at("10.0.0.1", "b"), 8080)),
    ],
)
def test_endpoints_that_resemble_each_other_are_all_registered(first: Any, second: Any) -> None:
    slices = [slice_of({"http": port}, endpoint) for endpoint, port in (first, second)]
    both = imported(["http"], *slices)
    assert {(each.address, each.port) for each in both.values()} == {
        (*endpoint["addresses"], port) for endpoint, port in (first, second)
    }
    failed = slice_of({"http": second[1]}, second[0] | {"conditions": {"ready": False}})
    assert set(imported(["http"], slices[0], failed)) < set(both), "the other keeps its ID"


def test_one_server_in_several_slices_is_one_instance() -> None:
    found = imported(
        ["http", "metrics"],
        slice_of({"metrics": 9100}, at("10.0.0.1")),
        slice_of({"http": 80}, at("10.0.0.1"), at("10.0.0.2", "moved", **ENDING)),
        slice_of({"http": 80}, at("10.0.0.2", "moved"), at("10.0.0.3", "dual")),
        slice_of({"http": 80}, at("fd00::3", "dual"), family="IPv6"),
    )
    assert {id_: (i.address, i.port, len(i.ports), i.status) for id_, i in found.items()} == {
        "10.0.0.1.eu": ("10.0.0.1", 80, 2, Status.UP),
        "moved.eu": ("10.0.0.2", 80, 1, Status.UP),
        "dual.eu": ("10.0.0.3", 80, 1, Status.UP),
    }
