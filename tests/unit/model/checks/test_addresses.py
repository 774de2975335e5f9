"""Tests address parsing and default instance IDs."""

from __future__ import annotations

from ipaddress import IPv4Address

import pytest

from kvstore.model.checks.addresses import (
    BadAddressError,
    default_instance_id,
    is_ip,
    split_address,
)


@pytest.mark.parametrize(
    ("address", "ports", "found"),
    [
        ("10.0.0.1", {"main": 80}, ("10.0.0.1", {"main": 80})),
        ("10.0.0.1:80", {}, ("10.0.0.1", {"main": 80})),
        ("db.example.org:5432", {"sql": 5432, "x": 1}, ("db.example.org", {"sql": 5432, "x": 1})),
        ("[2001:db8::1]:80", {}, ("2001:db8::1", {"main": 80})),
        ("[2001:db8::1]", {"main": 80}, ("2001:db8::1", {"main": 80})),
        # An IPv6 address may end in something that looks like a port.
        ("2001:db8::80", {"main": 80}, ("2001:db8::80", {"main": 80})),
        ("fe80::1%eth0", {"main": 80}, ("fe80::1%eth0", {"main": 80})),
        ("", {"main": 80}, ("", {"main": 80})),
    ],
)
def test_address_and_port_are_split(
    address: str, ports: dict[str, int], found: tuple[str, dict[str, int]]
) -> None:
    assert split_address(address, ports) == found


@pytest.mark.parametrize(
    "address", ["a:81", "a:b:80", "a:", ":80", "a:99999", "[a]:b:80", "[::1]80"]
)
def test_invalid_addresses_are_rejected(address: str) -> None:
    with pytest.raises(BadAddressError, match="address"):
        split_address(address, {"main": 80})


def test_default_id_depends_on_service_address_and_main_port() -> None:
    one = default_instance_id("web", "10.0.0.1", {"http": 80, "admin": 81})
    assert one == default_instance_id("web", "10.0.0.1", {"main": 80})
    assert one.startswith("web-")
    others = [
        default_instance_id("web", "10.0.0.2", {"main": 80}),
        default_instance_id("web", "10.0.0.1", {"main": 81}),
    ]
    assert len({one, *others}) == 3


def test_ipv4_addresses_are_those_of_the_standard_library() -> None:
    parts = [
        *map(str, range(300)),
        "",
        "00",
        "01",
        "001",
        "0x1",
        "+1",
        " 1",
        "1\n",
        "\u0661",
        "1.1",
    ]
    for part in parts:
        for text in (f"{part}.0.0.1", f"10.0.0.{part}", f"10.0.{part}"):
            try:
                valid = bool(IPv4Address(text))
            except ValueError:
                valid = False
            assert is_ip(text) == valid, text
