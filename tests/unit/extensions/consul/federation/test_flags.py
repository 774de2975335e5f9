"""Tests for the remote datacenter flags and a server that uses them."""

from __future__ import annotations

from pathlib import Path

import aiohttp
import dns.asyncquery
import dns.message
import dns.rcode
import pytest

from kvstore.extensions.consul.component import build_datacenters
from kvstore.extensions.consul.federation.datacenters import NEAREST, DatacentersSettings
from kvstore.server import daemon
from kvstore.server.settings import read_settings
from tests.support.consul.fake import fake_consul
from tests.support.ports import free_ports
from tests.support.time_limits import until_async
from tests.unit.server.in_process import Log, run
from tests.unit.server.test_config import config, error_message
from tests.unit.server.test_daemon import log

__all__ = ("log",)  # a fixture

DNS = "--listen-dns=127.0.0.1:8600"
CONSUL = "--listen-consul=127.0.0.1:8500"
DC2 = "--remote-datacenter=dc2=http://10.0.0.2:8500,dc3=https://c.example:8501,dc2=http://10.0.0.3:8500"


def remotes(*flags: str) -> DatacentersSettings | None:
    settings = read_settings(flags, {})
    return build_datacenters(settings, settings.text("datacenter"))


def test_remote_datacenter_flags_are_parsed() -> None:
    assert remotes() is None
    made = remotes(
        DC2,
        DNS,
        "--datacenter=West",
        "--failover-datacenters=dc3,dc2",
        "--remote-datacenter-ca-file=ca.pem",
        "--remote-datacenter-token-file=dc2=/token",
    )
    assert made == DatacentersSettings(
        own="West",
        urls={
            "dc2": ("http://10.0.0.2:8500", "http://10.0.0.3:8500"),
            "dc3": ("https://c.example:8501",),
        },
        failover=("dc3", "dc2"),
        ca_file="ca.pem",
        token_files={"dc2": "/token"},
    )
    dns = config(DC2, DNS, "--datacenter=West").dns.settings
    assert (dns.consul_domain, dns.datacenter) == (b"\6consul\0", "west")
    nearest = remotes(DC2, DNS, "--failover-datacenters=nearest")
    assert nearest is not None
    assert nearest.failover == (NEAREST,)


def test_unused_datacenter_flags_log_a_warning() -> None:
    def notes(*flags: str) -> list[str]:
        return [each for each in config(DC2, *flags).notes if "datacenter" in each]

    assert notes(CONSUL) == notes(DNS) == []
    assert "--remote-datacenter has no effect" in notes()[0]
    assert "--failover-datacenters has no effect" in notes(CONSUL, "--failover-datacenters=dc2")[0]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--remote-datacenter=http://10.0.0.2:8500"], "expected a value such as dc2=https://"),
        (["--remote-datacenter=a.b=http://10.0.0.2:8500"], "invalid item"),
        (["--remote-datacenter=dc2=10.0.0.2:8500"], "must start with http"),
        (["--remote-datacenter=dc2=unix:///x"], "must start with http"),
        (["--remote-datacenter=dc2=http://10.0.0.2"], "has no port"),
        (["--remote-datacenter=dc2=http://10.0.0.2:8500/v1"], "must not have a path"),
        (["--remote-datacenter=dc2=http://0.0.0.0:8500"], "not a reachable address"),
        (["--remote-datacenter=dc2=http://a:1,dc2=http://a:1"], "twice"),
        (["--remote-datacenter=DC1=http://a:1"], "which is the local datacenter"),
        (["--remote-datacenter=dc2=http://a:1,DC2=http://a:2"], "differ only in case"),
        ([DC2, "--dns-consul-datacenter=dc2"], "both local and remote"),
        ([DC2, "--failover-datacenters=dc4"], "'dc4', which is not defined in --remote-datacenter"),
        ([DC2, "--failover-datacenters=dc2,dc2"], "twice"),
        ([DC2, "--failover-datacenters=nearest,dc2"], "'nearest', which"),
        ([DC2, "--remote-datacenter-token-file=dc4=/x"], "'dc4', which"),
        (["--failover-datacenters=nearest"], "'nearest', which"),
        (["--remote-datacenter-ca-file=x"], "without --remote-datacenter"),
    ],
)
def test_invalid_datacenter_flags_are_rejected(flags: list[str], message: str) -> None:
    assert message in error_message(*flags)


def test_server_forwards_to_a_remote_datacenter(log: Log, tmp_path: Path) -> None:
    (port,) = free_ports(1)

    async def visit(log: Log) -> None:
        (consul,) = log.field(daemon.READY_LINE, "consul")
        (udp,) = log.field(daemon.READY_LINE, "dns")
        (http,) = log.field(daemon.READY_LINE, "http")
        query = dns.message.make_query("web.service.consul", "A")
        host, _, dns_port = udp.partition(":")
        async with fake_consul(port) as there, aiohttp.ClientSession() as session:
            there.put("web", there.instance("a"))
            async with session.get(f"http://{consul}/v1/health/service/web?dc=dc2") as answer:
                assert (await answer.json())[0]["Service"]["Address"] == "10.2.0.1"
            dns_response = await dns.asyncquery.udp(query, host, timeout=5, port=int(dns_port))
            assert [str(each) for each in dns_response.answer[0]] == ["10.2.0.1"]
            query = dns.message.make_query("web.service.DC2.consul", "A")
            dns_response = await dns.asyncquery.udp(query, host, timeout=5, port=int(dns_port))
            assert [str(each) for each in dns_response.answer[0]] == ["10.2.0.1"]
            async with session.get(f"http://{http}/metrics") as answer:
                text = await answer.text()
        assert 'kvstore_datacenter_requests_total{datacenter="dc2",outcome="answered"}' in text
        assert 'kvstore_dns_mirrored_services{datacenter="dc2"} 1' in text

    flags = (
        "--listen-consul=127.0.0.1:0",
        "--listen-dns=127.0.0.1:0",
        f"--remote-datacenter=dc2=http://127.0.0.1:{port}",
        "--failover-datacenters=nearest",
    )
    assert run(log, tmp_path / "d", *flags, visit=visit) == 0


def test_dns_serves_prepared_queries_without_the_consul_api(log: Log, tmp_path: Path) -> None:
    async def create(log: Log) -> None:
        (consul,) = log.field(daemon.READY_LINE, "consul")
        service = {"Node": "n1", "Address": "10.0.0.1", "Service": {"Service": "web", "Port": 80}}
        query = {"Name": "front", "Service": {"Service": "web"}}
        async with aiohttp.ClientSession(f"http://{consul}", raise_for_status=True) as session:
            await session.put("/v1/catalog/register", json=service)
            await session.post("/v1/query", json=query)

    async def resolve(log: Log) -> None:
        host, _, port = log.field(daemon.READY_LINE, "dns")[0].partition(":")
        query = dns.message.make_query("front.query.consul", "A")

        async def loaded() -> dns.message.Message | None:
            response = await dns.asyncquery.udp(query, host, timeout=5, port=int(port))
            return None if response.rcode() == dns.rcode.SERVFAIL else response

        response = await until_async(loaded, "the prepared queries are loaded")
        assert [str(each) for each in response.answer[0]] == ["10.0.0.1"]

    assert run(log, tmp_path, "--listen-consul=127.0.0.1:0", visit=create) == 0
    log.records.clear()
    assert run(log, tmp_path, "--listen-dns=127.0.0.1:0", visit=resolve) == 0


def test_unusable_files_are_rejected_before_the_member_starts(tmp_path: Path) -> None:
    missing = tmp_path / "none"
    message = error_message(DC2, CONSUL, f"--remote-datacenter-ca-file={missing}")
    assert f"{missing} does not exist" in message
    message = error_message(DC2, DNS, f"--remote-datacenter-token-file=dc2={missing}")
    assert f"cannot read {missing}" in message
