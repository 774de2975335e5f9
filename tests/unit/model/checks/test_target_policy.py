"""Tests which targets cluster-run checks may connect to."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

import pytest

from kvstore.base.network.listeners import ConnectionListener
from kvstore.model.checks.spec import BadCheckError, HttpProbe
from kvstore.model.checks.target_policy import ANYWHERE, TargetError, TargetPolicy, allowed, network
from tests.support.event_loops import on_loop

LOOPBACK = ("127.0.0.0/8", "::1/128")
TEN = ("10.0.0.0/8",)
EVERY_V6 = ("::/0",)
ROWS: list[tuple[str, tuple[str, ...], bool]] = [
    ("127.0.0.1", LOOPBACK, True),
    ("127.255.255.254", LOOPBACK, True),
    ("::1", LOOPBACK, True),
    ("10.0.0.1", LOOPBACK, False),
    ("0.0.0.0", LOOPBACK, False),
    ("::", LOOPBACK, False),
    ("169.254.169.254", LOOPBACK, False),
    ("169.254.169.254", TEN, False),
    ("fd00:ec2::254", LOOPBACK, False),
    ("10.1.2.3", TEN, True),
    ("11.0.0.1", TEN, False),
    ("127.0.0.1", TEN, False),
    # An IPv4-mapped address is validated as IPv4.
    ("::ffff:127.0.0.1", LOOPBACK, True),
    ("::ffff:10.0.0.1", LOOPBACK, False),
    ("::ffff:10.0.0.1", TEN, True),
    ("::ffff:a9fe:a9fe", LOOPBACK, False),
    ("::ffff:169.254.169.254", EVERY_V6, False),
    # For tunneled and translated addresses, both must be allowed.
    ("2002:a9fe:a9fe::1", EVERY_V6, False),
    ("2002:a00:1::1", (*EVERY_V6, *TEN), True),
    ("64:ff9b::169.254.169.254", EVERY_V6, False),
    ("64:ff9b::10.0.0.1", (*EVERY_V6, *TEN), True),
    ("2001:0:a9fe:a9fe::1", EVERY_V6, False),
    ("fe80::1%lo", LOOPBACK, False),
    ("fe80::1%lo", ("fe80::/10",), True),
    ("localhost", ("0.0.0.0/0", "::/0"), False),
    ("", ("0.0.0.0/0", "::/0"), False),
]


@pytest.mark.parametrize(("address", "networks", "expected"), ROWS)
def test_addresses(address: str, networks: tuple[str, ...], expected: bool) -> None:
    assert allowed(address, map(network, networks)) is expected


def policy(*networks: str) -> TargetPolicy:
    return TargetPolicy(tuple(map(network, networks)))


@pytest.mark.parametrize(
    "host", ["127.0.0.1", "127.1", "0x7f.1", "2130706433", "017700000001", "::1", "[::1]"[1:-1]]
)
@on_loop
async def test_numeric_addresses_in_any_spelling_are_validated(host: str) -> None:
    found = await policy(*LOOPBACK).addresses(host, 80)
    assert found in (["127.0.0.1"], ["::1"])
    with pytest.raises(TargetError, match="outside the networks"):
        await policy(*TEN).addresses(host, 80)


@on_loop
async def test_one_forbidden_address_rejects_the_name(monkeypatch: pytest.MonkeyPatch) -> None:
    lookups: list[str] = []

    def name_server(host: Any, port: Any, *rest: Any, **more: Any) -> Any:
        lookups.append(host)
        return [
            (socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port)),
            (socket.AF_INET, socket.SOCK_STREAM, 6, "", ("10.0.0.1", port)),
        ]

    monkeypatch.setattr(socket, "getaddrinfo", name_server)

    guarded = policy(*LOOPBACK)
    with pytest.raises(TargetError, match=r"resolves to 10\.0\.0\.1"):
        await guarded.addresses("rebound.example", 80)
    both = policy(*LOOPBACK, *TEN)
    assert await both.addresses("rebound.example", 80) == ["127.0.0.1", "10.0.0.1"]
    assert lookups == ["rebound.example"] * 2, "each call must resolve the name once"


@on_loop
async def test_unresolvable_name_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def name_server(*_: Any, **__: Any) -> Any:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", name_server)

    anywhere = TargetPolicy(ANYWHERE)
    with pytest.raises(
        TargetError, match=r"cannot resolve nowhere\.example: Name or service not known"
    ):
        await anywhere.addresses("nowhere.example", 80)
    with pytest.raises(TargetError):
        await anywhere.addresses("a" * 70 + ".example", 80)


@pytest.mark.parametrize("text", ["10.0.0.1/8", "loopback", "", "10.0.0.0/33"])
def test_invalid_network_is_rejected(text: str) -> None:
    with pytest.raises(BadCheckError, match="invalid network"):
        network(text)


@pytest.mark.parametrize(
    ("probe", "expected_error"),
    [
        (HttpProbe("/"), ""),
        (HttpProbe("/", "head"), ""),
        (HttpProbe("/", "DELETE"), "method DELETE is not allowed.*GET and HEAD"),
        (HttpProbe("/", headers={"X-HTTP-Method-Override": "PUT"}), "can override the method"),
    ],
)
def test_untrusted_checks_must_be_read_only(probe: HttpProbe, expected_error: str) -> None:
    TargetPolicy().check_request(probe)
    theirs = TargetPolicy(ANYWHERE, ("GET", "HEAD"))
    if expected_error:
        with pytest.raises(TargetError, match=expected_error):
            theirs.check_request(probe)
    else:
        theirs.check_request(probe)


@on_loop
async def test_untrusted_checks_cannot_reach_own_ports() -> None:
    theirs = TargetPolicy(ANYWHERE, ("GET",))
    with socket.create_server(("127.0.0.1", 0)) as elsewhere:
        free = elsewhere.getsockname()[1]
        assert await theirs.addresses("127.0.0.1", free) == ["127.0.0.1"]
    listener = socket.create_server(("127.0.0.1", 0))
    port = listener.getsockname()[1]
    accepting = ConnectionListener("test", asyncio.Protocol, [listener])
    try:
        for host in ("127.0.0.1", "127.0.0.9", "localhost", "::ffff:127.0.0.1", "0.0.0.0"):
            with pytest.raises(TargetError, match="is this member itself"):
                await theirs.addresses(host, port)
        assert await TargetPolicy().addresses("127.0.0.1", port)
    finally:
        accepting.close()
    assert await theirs.addresses("127.0.0.1", port)
