"""Tests for host port claims and the firewall rules derived from them."""

from __future__ import annotations

import asyncio
import logging
import os

import pytest

from kvstore.extensions.mesh.agent.envoy import port_claims
from kvstore.extensions.mesh.agent.envoy.port_claims import Claims, HostPorts, parse_claims
from kvstore.extensions.mesh.agent.transparent import port_firewall
from kvstore.extensions.mesh.agent.transparent.port_firewall import PortFirewall
from kvstore.extensions.mesh.agent.transparent.rules import host_rules
from tests.support.event_loops import run_simulated
from tests.support.ports import free_ports


def test_a_sidecar_may_have_the_port_of_an_application_on_another_address() -> None:
    found = parse_claims(("kvstore-private/8080/0a", "kvstore-public/fd00::5:8080/0b"))
    *_, exempt, ipv4, ipv6 = host_rules(["10.0.0.5/32", "fd00::5/128"], found, [8080]).splitlines()
    assert exempt.endswith("ip6 daddr fd00::5 tcp dport 8080 accept")
    assert "10.0.0.5/32, 127.0.0.0/8 } tcp dport { 8080 } meta l4proto tcp reject" in ipv4
    assert "fd00::5/128 } tcp dport { 8080 } meta l4proto tcp reject" in ipv6


@pytest.mark.parametrize(
    "name",
    [
        "kvstore-private/0/0a",
        "kvstore-private/65536/0a",
        "kvstore-private/80};flush/0a",
        "kvstore-public/8080/0a",
        "kvstore-public/0.0.0.0:8080/0a",
        "kvstore-public/1.2.3:8080/0a",
        "kvstore-public/fe80::1%;flush:8080/0a",
    ],
)
def test_malformed_claims_are_ignored(name: str) -> None:
    assert parse_claims((name, "kvstore-private/8080/0b")) == HostPorts(frozenset((8080,)))


@pytest.mark.patches
@pytest.mark.parametrize("fails", [False, True])
def test_a_claim_waits_until_its_port_is_blocked(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, fails: bool
) -> None:
    (port,) = free_ports(1)
    listener = port_claims.firewall_socket()
    monkeypatch.setattr(port_firewall, "firewall_socket", lambda: listener)
    monkeypatch.setattr(port_firewall, "FIREWALL_POLL_S", 0.01 if fails else 3600.0)
    # Hide the guards of other tests on this host.
    monkeypatch.setattr(port_claims, "socket_names", lambda: {listener.getsockname()[1:].decode()})
    attempts: list[str] = []

    async def install(rules: str) -> None:
        await asyncio.sleep(0.01)
        if f" {port}" in rules:
            attempts.append(rules)
            if fails and len(attempts) == 1:
                raise OSError("no space left")

    async def run() -> None:
        firewall, held = PortFirewall((), install), Claims()
        try:
            await firewall.open()
            await held.add_private([port])
            assert len(attempts) >= 1 + fails
        finally:
            held.close()
            await firewall.close()

    run_simulated(run())
    assert [each.levelno for each in caplog.records] == [logging.ERROR] * fails


@pytest.mark.patches
@pytest.mark.parametrize("is_trusted", [True, False])
def test_an_unresponsive_guard_delays_the_start_unless_it_is_another_users(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_trusted: bool
) -> None:
    monkeypatch.setattr(port_claims, "FIREWALL_TIMEOUT_S", 0.05)
    monkeypatch.setattr(port_claims, "FIREWALL_RETRY_S", 0.0)
    monkeypatch.setattr(
        port_claims, "_FIREWALL", "test-guard/"
    )  # agents of other tests must not wait
    if not is_trusted:
        monkeypatch.setattr(port_claims, "_peer_uid", lambda _: os.geteuid() + 1)

    async def run() -> None:
        with port_claims.firewall_socket() as listener:
            name = listener.getsockname()[1:].decode()
            monkeypatch.setattr(port_claims, "socket_names", lambda: {name, "test-guard/gone"})
            claiming = asyncio.create_task(Claims().add_private([]))
            while len(caplog.messages) < 2 and not claiming.done():
                await asyncio.wait([claiming], timeout=0.01)
            assert claiming.done() != is_trusted
        await claiming
        assert "did not confirm" in caplog.messages[0] and name in caplog.messages[0]

    run_simulated(run())
