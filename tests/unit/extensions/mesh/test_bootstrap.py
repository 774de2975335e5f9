"""Tests of the gRPC xDS bootstrap file."""

from __future__ import annotations

import pytest

from kvstore.extensions.mesh.proxyless.bootstrap import CertificatePaths, XdsServer, bootstrap
from kvstore.model.names import ValidationError

MEMBERS = [XdsServer("10.0.0.1:2379"), XdsServer("10.0.0.2:2379"), XdsServer("10.0.0.3:2379")]


def test_minimal_bootstrap() -> None:
    assert bootstrap(MEMBERS[:1], "host-a") == {
        "xds_servers": [
            {
                "server_uri": "10.0.0.1:2379",
                "channel_creds": [{"type": "insecure"}],
                "server_features": ["xds_v3"],
            }
        ],
        # gRPC for Node.js requires a locality.
        "node": {
            "id": "host-a",
            "metadata": {"kvstore": {}},
            "locality": {"region": "", "zone": ""},
        },
        "server_listener_resource_name_template": "inbound|%s",
    }


def test_bootstrap_with_certificates_and_locality() -> None:
    found = bootstrap(
        [XdsServer("a:2379", secure=True)],
        "shop/order/1",
        node_metadata={"version": "v2"},
        region="eu",
        zone="eu-1",
        tls=CertificatePaths(ca="/ca.pem"),
        identity=CertificatePaths("/i/ca.pem", "/i/cert.pem", "/i/key.pem"),
    )
    assert found["node"]["locality"] == {"region": "eu", "zone": "eu-1"}
    assert found["xds_servers"][0]["channel_creds"] == [
        {"type": "tls", "config": {"ca_certificate_file": "/ca.pem", "refresh_interval": "60s"}}
    ]
    assert found["certificate_providers"]["default"] == {
        "plugin_name": "file_watcher",
        "config": {
            "ca_certificate_file": "/i/ca.pem",
            "certificate_file": "/i/cert.pem",
            "private_key_file": "/i/key.pem",
            "refresh_interval": "60s",
        },
    }


def test_clients_list_all_members_in_rotated_order() -> None:
    orders = set()
    for number in range(20):
        servers = bootstrap(MEMBERS, f"shop/order/{number}")["xds_servers"]
        orders.add(tuple(each["server_uri"] for each in servers))
    assert len(orders) == 3
    assert all(len(set(order)) == 3 for order in orders)


def test_an_address_list_comes_first_where_grpc_can_use_one() -> None:
    def first(members: list[XdsServer]) -> str:
        return str(bootstrap(members, "a", lists_addresses=True)["xds_servers"][0]["server_uri"])

    assert sorted(first(MEMBERS).removeprefix("ipv4:").split(",")) == [it.address for it in MEMBERS]
    assert "," not in first([*MEMBERS, XdsServer("host:2379")])
    assert "," not in first([each._replace(secure=True) for each in MEMBERS])


def test_invalid_node_id_is_rejected() -> None:
    with pytest.raises(ValidationError, match="Order!"):
        bootstrap(MEMBERS, "shop/Order!/1")
