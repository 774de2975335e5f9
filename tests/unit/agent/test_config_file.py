"""Tests for the agent's configuration file and its error messages."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.agent.config import (
    AgentLogin,
    ClusterConfig,
    ConfigError,
    EnvoyConfig,
    MeshConfig,
)
from kvstore.agent.config_file import read_config
from kvstore.model.checks.spec import Check, CommandProbe, GrpcProbe, HttpProbe, TcpProbe, TtlProbe
from tests.support.agent_config import parse_config

EVERYTHING = """
endpoints: [https://n1:2379, https://n2:2379]
cacert: ca.pem
cert: own.pem
key: own.key
command: [./serve, --all]
stop_timeout: 1m
stop_with_agent: false
services:
  - service: payment
    namespace: shop
    id: payment-1
    address: 10.0.1.6
    ports: {http: 8080, admin: 9090}
    ttl: 5s
    grace: 1m
    drain: 2500ms
    zone: a
    region: eu
    version: 1.10
    weight: 3
    tags: [blue, 7]
    meta: {team: pay, on-call: no}
    command: [./payment]
    mesh:
      calls: [order, "mail.office:25"]
      ports: {admin: 19090}
      envoy: /opt/envoy
      envoy_threads: 4
      envoy_memory: 512MiB
    checks:
      - http: /healthz
        name: ready
        method: HEAD
        headers: {X-Probe: "1"}
        expected: [200, 204]
        interval: 5s
        timeout: 500ms
        healthy_after: 2
        unhealthy_after: 4
      - tcp:
      - tcp: db.example:5432
      - grpc: 127.0.0.1:9000/pay.Pay
      - grpc:
        service: other
      - cmd: [./check.sh, --fast]
      - ttl: /run/alive
        max_age: 30s
  - service: small
    port: 81
    mesh:
"""


def test_all_fields() -> None:
    assert parse_config(EVERYTHING).cluster == ClusterConfig(
        endpoints=("https://n1:2379", "https://n2:2379"),
        cacert="ca.pem",
        cert="own.pem",
        key="own.key",
    )
    config = parse_config(EVERYTHING)
    assert config.command == ("./serve", "--all")
    assert (config.stop_timeout_s, config.stop_with_agent) == (60.0, False)
    payment, small = config.services
    assert (payment.namespace, payment.service, payment.id) == ("shop", "payment", "payment-1")
    assert (payment.address, dict(payment.ports)) == ("10.0.1.6", {"http": 8080, "admin": 9090})
    assert (payment.ttl_s, payment.grace_s, payment.drain_s) == (5, 60, 2.5)
    assert (payment.zone, payment.region, payment.version) == ("a", "eu", "1.10")
    assert (payment.weight, payment.tags) == (3, ("blue", "7"))
    assert payment.metadata == {"team": "pay", "on-call": "no"}
    assert payment.command == ("./payment",)
    assert payment.mesh == MeshConfig(
        calls=("order", "mail.office:25"),
        ports={"admin": 19_090},
        envoy="/opt/envoy",
        share=EnvoyConfig(threads=4, memory_bytes=512 * 1024**2),
    )
    assert small.mesh == MeshConfig()
    assert payment.checks[0] == Check(
        HttpProbe("/healthz", "HEAD", {"X-Probe": "1"}, (200, 204)), "ready", 5.0, 0.5, 2, 4
    )
    assert [check.probe for check in payment.checks[1:]] == [
        TcpProbe(),
        TcpProbe("db.example:5432"),
        GrpcProbe("127.0.0.1:9000", "pay.Pay"),
        GrpcProbe("", "other"),
        CommandProbe(("./check.sh", "--fast")),
        TtlProbe("/run/alive", 30.0),
    ]
    titles = [check.title for check in payment.checks]
    assert titles == ["ready", "tcp", "tcp-2", "grpc", "grpc-2", "cmd", "ttl"]
    assert (small.ports, small.ttl_s, small.grace_s, small.drain_s) == ({"main": 81}, 10, 30, 5.0)
    assert (small.namespace, small.id, small.address, small.checks) == ("default", "", "", ())


ONE = "services:\n  - service: payment\n    port: 8080\n"


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("", "services.yaml: the file is empty; it needs a list of services"),
        ("services: [", "services.yaml:1: invalid YAML: "),
        ("a: b: c", "services.yaml:1: invalid YAML: mapping values are not allowed here"),
        ("\tx", "services.yaml:1: invalid YAML"),
        ("- a", "services.yaml:1: expected a mapping"),
        ("command: [a]", "services.yaml:1: services is missing"),
        ("services: []", "services.yaml:1: services: at least one service is required"),
        ("services: payment", "services.yaml:1: services: expected a list"),
        ("services:\n  - payment", "services.yaml:2: services[0]: expected a mapping"),
        (ONE + "service: x", "services.yaml:4: service: unknown field; did you mean services?"),
        (
            ONE + "    prot: 1",
            "services.yaml:4: services[0].prot: unknown field; did you mean port?",
        ),
        (ONE + "    port: 1", "services.yaml:4: services[0]: duplicate key port"),
        (
            ONE + "    ports: {a: 1}",
            "services.yaml:2: services[0]: set exactly one of port and ports",
        ),
        (
            "services:\n  - service: a",
            "services.yaml:2: services[0]: set exactly one of port and ports",
        ),
        ("services:\n  - port: 1", "services.yaml:2: services[0]: service is missing"),
        (
            ONE + "    mesh: {calls: [a b]}",
            "services.yaml:4: services[0].mesh: invalid host 'a b': use letters",
        ),
        (
            ONE + "    mesh: {envoy_memory: 1MB}",
            "services.yaml:4: services[0].mesh.envoy_memory: 1MB is too small",
        ),
        (
            "services:\n  - service: a\n    port: 70000",
            "services.yaml:3: services[0].port: invalid port 70000",
        ),
        (
            'services:\n  - service: a\n    port: "80"',
            "services.yaml:3: services[0].port: expected an integer",
        ),
        (
            "services:\n  - service: a\n    ports: {A: 1}",
            "services.yaml:3: services[0].ports.A: invalid name 'A'",
        ),
        (
            "services:\n  - service: Pay_ment\n    port: 1",
            "services.yaml:2: services[0].service: invalid name 'Pay_ment'",
        ),
        (ONE + "    ttl: 0s", "services.yaml:4: services[0].ttl: 0s is too short"),
        (ONE + "    ttl: 10", "services.yaml:4: services[0].ttl: '10' is not a duration"),
        (ONE + "    ttl: 1.5s", "services.yaml:4: services[0].ttl: 1.5s is not a whole number"),
        (ONE + "    tags: a", "services.yaml:4: services[0].tags: expected a list"),
        (ONE + "    tags: [[a]]", "services.yaml:4: services[0].tags[0]: expected a string"),
        (ONE + "    meta: {a: {b: c}}", "services.yaml:4: services[0].meta.a: expected a string"),
        (ONE + "    command: ls -l", "services.yaml:4: services[0].command: expected a list"),
        (
            ONE + "    checks:\n      - interval: 1s",
            "services.yaml:5: services[0].checks[0]: a check needs exactly one of http, tcp",
        ),
        (
            ONE + "    checks:\n      - tcp:\n        interval: 1ms",
            "services.yaml:5: services[0].checks[0]: check 'tcp': invalid interval 0.001 s",
        ),
        (
            ONE + "    checks:\n      - http: ftp://x",
            "services.yaml:5: services[0].checks[0]: check 'http': 'ftp://x' is neither",
        ),
        (
            ONE + "    checks:\n      - tcp:\n        method: GET",
            "services.yaml:6: services[0].checks[0].method: unknown field",
        ),
        (
            ONE + "    checks:\n      - ttl: /run/x",
            "services.yaml:5: services[0].checks[0]: max_age is missing",
        ),
        (
            ONE + "    checks: [{tcp: a:1, name: x}, {tcp: a:2, name: x}]",
            "services.yaml:4: services[0].checks: duplicate check name 'x'",
        ),
        (
            ONE + "stop_with_agent: maybe",
            "services.yaml:4: stop_with_agent: expected true or false",
        ),
        ("&a [*a]", "services.yaml:1: "),
    ],
)
def test_errors_include_line_and_field(text: str, error: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_config(text)
    assert str(caught.value).startswith(error)


def test_credentials() -> None:
    services = "services: [{service: a, port: 1}]"
    assert parse_config(services).login is None
    by_password = parse_config(f"user: al\npassword_file: /run/pw\n{services}").login
    assert by_password == AgentLogin(user="al", password_file=Path("/run/pw"))
    by_token = parse_config(f"token_file: /run/token\n{services}").login
    assert by_token == AgentLogin(token_file=Path("/run/token"))
    for wrong, message in (
        ("user: al", "set either user and password_file"),
        ("user: al\npassword_file: a\ntoken_file: b", "or only token_file"),
        ("user: al\npassword: hidden", "use password_file or token_file"),
    ):
        with pytest.raises(ConfigError, match=message) as error:
            parse_config(f"{wrong}\n{services}")
        assert "hidden" not in str(error.value)


def test_oversized_or_missing_file(tmp_path: Path) -> None:
    file = tmp_path / "services.yaml"
    with pytest.raises(FileNotFoundError):
        read_config(file)
    file.write_bytes(b"#" * (1024**2 + 1))
    with pytest.raises(ConfigError, match="larger than"):
        read_config(file)
    file.write_text(ONE)
    assert read_config(file).services[0].service == "payment"
