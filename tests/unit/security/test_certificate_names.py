"""Tests of matching a peer's certificate against its source address."""

from __future__ import annotations

import pytest

from kvstore.security.certificate_names import address_mismatch
from tests.support.event_loops import on_loop

HERE = "127.0.0.1"
NAMES = {HERE: ["n1.Example.", "localhost"]}
ADDRESSES = {"alias.example": ["10.0.0.1", HERE]}


@pytest.mark.parametrize(
    ("hosts", "problem"),
    [
        ("", ""),
        ("IP:10.9.8.7 IP:127.0.0.1", ""),
        ("IP:10.9.8.7", "remote certificate is valid for 10.9.8.7, not 127.0.0.1"),
        ("DNS:n1.example", ""),
        ("DNS:*.example", ""),
        ("IP:10.9.8.7 DNS:alias.example", ""),
        (
            "DNS:n2.example DNS:*.other",
            "remote certificate is valid for n2.example, *.other, none of which matches 127.0.0.1",
        ),
    ],
)
@on_loop
async def test_certificate_hosts_are_matched_against_source_address(
    hosts: str, problem: str
) -> None:
    kinds = {"IP": "IP Address", "DNS": "DNS"}
    found = [
        (kinds[kind], host) for kind, _, host in (each.partition(":") for each in hosts.split())
    ]

    async def check() -> str:
        return await address_mismatch(
            {"subjectAltName": found},
            HERE,
            names_of=lambda address: NAMES.get(address, ()),
            addresses_of=lambda name: ADDRESSES.get(name, ()),
        )

    assert (await check()) == problem
