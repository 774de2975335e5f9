"""Tests the DNS server with third-party resolvers: dig, glibc (getent and Python) and dnspython."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import dns.resolver
import dns.reversename
import pytest

from kvstore.pb.rpc_pb2 import TxnRequest
from tests.support.ports import free_ports
from tests.support.rpc import Rpc
from tests.support.servers import make_cluster

pytestmark = [pytest.mark.compat, pytest.mark.process, pytest.mark.timeout(120)]

HOST = "127.0.0.153"
"""A loopback address that no other DNS server is expected to use."""
NAME = "payment.default.svc.kv.local"
MANY = 500


@dataclass
class DnsSetup:
    port: int
    on_53: bool
    directory: Path


def value(address: str, **fields: object) -> str:
    return json.dumps({"address": address, "ports": {"http": 8080}, "port": 8080, **fields})


@pytest.fixture(scope="module")
def dns_setup(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DnsSetup]:
    directory = tmp_path_factory.mktemp("dns")
    (port,) = free_ports(1)
    on_53 = can_use_port_53()
    listen = f"127.0.0.1:{port}" + (f",{HOST}:53" if on_53 else "")
    with (
        make_cluster(directory, extra=[f"--listen-dns={listen}"]) as cluster,
        Rpc(cluster.servers[0].endpoint) as rpc,
    ):
        key = "/kvstore/services/default/"
        rpc.put(key + "payment/payment-1", value("10.0.1.6", weight=3, tags=["blue"]))
        rpc.put(key + "payment/payment-2", value("10.0.1.7"))
        rpc.put(key + "six/six-1", value("fd00::6"))
        for first in range(0, MANY, 100):
            txn = TxnRequest()
            for number in range(first, first + 100):
                put = txn.success.add().request_put
                put.key = f"{key}big/big-{number}".encode()
                put.value = value(f"10.1.{number // 250}.{number % 250 + 1}").encode()
            rpc.call("KV", "Txn", txn)
        yield DnsSetup(port, on_53, directory)


def can_use_port_53() -> bool:
    """Returns whether the tests can bind port 53 and give a process a private resolv.conf."""
    if shutil.which("unshare") is None:
        return False
    result = subprocess.run(["unshare", "-m", "true"], capture_output=True, check=False)
    if result.returncode:
        return False
    code = f"import socket; s = socket.socket(type=2); s.bind(('{HOST}', 53))"
    return not subprocess.run([sys.executable, "-c", code], capture_output=True).returncode


def dig(dns_setup: DnsSetup, *words: str) -> list[str]:
    """Runs dig and returns its output lines."""
    if shutil.which("dig") is None:
        pytest.skip("dig is not installed (Debian's bind9-dnsutils)")
    done = subprocess.run(
        ["dig", "@127.0.0.1", "-p", str(dns_setup.port), *words],
        capture_output=True,
        text=True,
        timeout=30,
        check=True,
    )
    assert "Warning" not in done.stdout, done.stdout
    return done.stdout.strip().split("\n")


def test_dig_short(dns_setup: DnsSetup) -> None:
    assert sorted(dig(dns_setup, NAME, "+short")) == ["10.0.1.6", "10.0.1.7"]
    assert dig(dns_setup, "AAAA", "six.default.svc.kv.local", "+short") == ["fd00::6"]
    assert dig(dns_setup, "-x", "10.0.1.6", "+short") == [f"payment-1.{NAME}."]
    assert dig(dns_setup, "-x", "fd00::6", "+short") == ["six-1.six.default.svc.kv.local."]
    assert sorted(dig(dns_setup, "SRV", f"_http._tcp.{NAME}", "+short")) == [
        f"1 1 8080 10-0-1-7.{NAME}.",
        f"1 3 8080 10-0-1-6.{NAME}.",
    ]
    assert dig(dns_setup, "blue.payment.service.consul", "+short") == ["10.0.1.6"]
    assert dig(dns_setup, "+short", "TXT", "dns-version.kv.local") == ['"1.1.0"']
    assert dig(dns_setup, "+short", "NS", "kv.local") == ["ns.kv.local."]
    assert "127.0.0.1" in dig(dns_setup, "+short", "ns.kv.local")


@pytest.mark.parametrize(
    ("words", "status", "flags"),
    [
        ((NAME,), "NOERROR", "qr aa rd"),
        ((NAME, "AAAA"), "NOERROR", "qr aa rd"),
        (("missing.default.svc.kv.local",), "NXDOMAIN", "qr aa rd"),
        (("example.org",), "REFUSED", "qr rd"),
        ((NAME, "+norecurse", "+cdflag"), "NOERROR", "qr aa cd"),
        ((NAME, "+edns=7", "+noednsnegotiation"), "BADVERS", "qr rd"),
        ((NAME, "+ednsopt=65001:abcd", "+nsid", "+subnet=10.0.0.0/8"), "NOERROR", "qr aa rd"),
        ((NAME, "+noedns"), "NOERROR", "qr aa rd"),
        ((NAME, "+tcp"), "NOERROR", "qr aa rd"),
        ((NAME, "+opcode=notify"), "NOTIMP", "qr rd"),
        ((NAME, "-c", "CH"), "REFUSED", "qr rd"),
        (("kv.local", "ANY"), "NOERROR", "qr aa rd"),
    ],
)
def test_dig_reads_status_and_flags(
    dns_setup: DnsSetup, words: Sequence[str], status: str, flags: str
) -> None:
    lines = dig(dns_setup, *words)
    assert any(f"status: {status}," in line for line in lines), lines
    assert any(line.startswith(f";; flags: {flags};") for line in lines), lines


def test_dig_retries_truncated_response_over_tcp(dns_setup: DnsSetup) -> None:
    for kind in ("A", "SRV"):
        lines = dig(dns_setup, "big.default.svc.kv.local", kind)
        assert lines[0] == ";; Truncated, retrying in TCP mode."
        assert any(f"ANSWER: {MANY}," in line for line in lines)
    truncated = dig(dns_setup, "big.default.svc.kv.local", "+ignore", "+bufsize=512")
    assert any(line.startswith(";; flags: qr aa tc rd;") for line in truncated)
    size = next(line for line in truncated if "MSG SIZE" in line)
    assert 450 < int(size.split()[-1]) <= 512


def test_zone_transfer_is_rejected(dns_setup: DnsSetup) -> None:
    assert "; Transfer failed." in dig(dns_setup, "AXFR", "kv.local")


def test_dnspython_stub_resolver(dns_setup: DnsSetup) -> None:
    resolver = dns.resolver.Resolver(configure=False)
    resolver.nameservers, resolver.port = ["127.0.0.1"], dns_setup.port
    assert {each.address for each in resolver.resolve(NAME)} == {"10.0.1.6", "10.0.1.7"}
    assert len(resolver.resolve("big.default.svc.kv.local")) == MANY
    assert resolver.resolve_address("10.0.1.6")[0].target.to_text() == f"payment-1.{NAME}."
    services = resolver.resolve(f"_http._tcp.{NAME}", "SRV")
    assert {each.port for each in services} == {8080}
    with pytest.raises(dns.resolver.NXDOMAIN):
        resolver.resolve("missing.default.svc.kv.local")
    with pytest.raises(dns.resolver.NoAnswer):
        resolver.resolve(NAME, "AAAA")


# ---- glibc, with a private resolv.conf ----------------------------------------------------------


def with_resolver(dns_setup: DnsSetup, *argv: str, search: str = "default.svc.kv.local") -> str:
    """Runs a command with kvstore as its only name server and returns the output."""
    if not dns_setup.on_53:
        pytest.skip("port 53 and a mount namespace need root")
    conf = dns_setup.directory / "resolv.conf"
    conf.write_text(f"nameserver {HOST}\nsearch {search}\noptions timeout:2 attempts:2 ndots:5\n")
    hosts = dns_setup.directory / "nsswitch.conf"
    hosts.write_text("hosts: files dns\n")
    mounts = f"mount --bind {conf} /etc/resolv.conf && mount --bind {hosts} /etc/nsswitch.conf"
    done = subprocess.run(
        ["unshare", "-m", "sh", "-c", f'{mounts} && exec "$@"', "sh", *argv],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert not done.stderr, done.stderr
    return done.stdout


def addresses_of(text: str) -> list[str]:
    return sorted({line.split()[0] for line in text.splitlines()})


def test_glibc_resolves_addresses(dns_setup: DnsSetup) -> None:
    expected = ["10.0.1.6", "10.0.1.7"]
    assert addresses_of(with_resolver(dns_setup, "getent", "ahostsv4", NAME)) == expected
    assert addresses_of(with_resolver(dns_setup, "getent", "ahosts", f"{NAME}.")) == expected
    assert addresses_of(with_resolver(dns_setup, "getent", "ahosts", "payment")) == expected
    six = with_resolver(dns_setup, "getent", "ahosts", "six.default.svc.kv.local")
    assert addresses_of(six) == ["fd00::6"]
    assert with_resolver(dns_setup, "getent", "ahosts", "missing.default.svc.kv.local") == ""
    assert with_resolver(dns_setup, "getent", "hosts", "10.0.1.6").split() == [
        "10.0.1.6",
        f"payment-1.{NAME}",
    ]


def test_glibc_falls_back_to_tcp(dns_setup: DnsSetup) -> None:
    found = with_resolver(dns_setup, "getent", "ahostsv4", "big.default.svc.kv.local")
    assert len(addresses_of(found)) == MANY


RESOLVER_SCRIPT = """
import json, socket, sys
def find(name):
    try:
        return sorted({each[4][0] for each in socket.getaddrinfo(name, 80, type=1)})
    except socket.gaierror as error:
        return error.errno
print(json.dumps([find(name) for name in sys.argv[1:]] + [socket.gethostbyaddr("10.0.1.7")[0]]))
"""


def test_python_getaddrinfo(dns_setup: DnsSetup) -> None:
    import socket

    names = (NAME, "payment", "six", "missing", "payment.service.consul")
    results = json.loads(with_resolver(dns_setup, sys.executable, "-c", RESOLVER_SCRIPT, *names))
    expected = ["10.0.1.6", "10.0.1.7"]
    not_found = socket.EAI_NONAME
    assert results[0] == results[1] == results[4] == expected
    assert results[2] == ["fd00::6"]
    assert results[3] in (not_found, socket.EAI_AGAIN)
    assert results[5] == f"payment-2.{NAME}"
