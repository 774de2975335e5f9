"""Tests that every check field, in any spelling, is either honored or named in an error."""

from __future__ import annotations

from typing import Any

import pytest

from kvstore.extensions.consul.checks.definitions import (
    CheckRequest,
    parse_agent_check,
    parse_service_checks,
)
from kvstore.extensions.consul.http.body_fields import AGENT_CHECK, AGENT_SERVICE, read
from kvstore.extensions.consul.model.checks import DEFAULT_HEADERS
from kvstore.frontends.http.api_base import ApiError
from kvstore.model.checks.spec import Check, GrpcProbe, HttpProbe, Probe, TcpProbe, to_json

HTTP = {"http": "http://10.0.0.1/health", "interval": "10s"}
HTTPS = {"http": "https://web.example.com/health", "interval": "10s"}
GRPC = {"grpc": "10.0.0.1:90", "interval": "10s"}
TCP = {"tcp": "10.0.0.1:90", "interval": "10s"}
TTL = {"ttl": "10s"}


def parse_check(check: dict[str, Any]) -> CheckRequest:
    """Parses a check as part of a service registration."""
    body = read(AGENT_SERVICE, {"name": "web", "check": check})
    (found,) = parse_service_checks(body, "web", "web")
    return found


@pytest.mark.parametrize(
    "check",
    [
        {**HTTP, "TLSSkipVerify": None, "TLSServerName": "", "Body": None, "OSService": ""},
        {**HTTP, "service_id": "web", "ServiceID": "web"},
        {**HTTP, "success_before_passing": 2, "failures_before_critical": 3},
        {**HTTP, "FailuresBeforeWarning": 3, "FailuresBeforeCritical": 3},
        {**HTTP, "DisableRedirects": True, "tls_skip_verify": True, "TLSServerName": "a b"},
        {**GRPC, "grpc_use_tls": False, "TLSSkipVerify": True},
        {**TCP, "tcp_use_tls": False, "tls_server_name": "web.example.com"},
        {**TTL, "h2ping_use_tls": True, "TLSSkipVerify": True},
    ],
)
def test_fields_without_effect_are_accepted(check: dict[str, Any]) -> None:
    found = parse_check(check)
    assert found.definition.id == "service:web"
    assert found.probe is None or not {"tls_server_name", "tls_skip_verify"} & fields_of(
        found.probe
    )


def fields_of(check: Check) -> set[str]:
    """Returns the JSON fields of a check's probe."""
    return set(to_json(check)[check.kind])


@pytest.mark.parametrize(
    ("check", "probe"),
    [
        (
            {**HTTPS, "TLSServerName": "other.example.com"},
            HttpProbe(
                HTTPS["http"],
                "GET",
                DEFAULT_HEADERS,
                follow=True,
                tls_server_name="other.example.com",
            ),
        ),
        (
            {**HTTPS, "tls_skip_verify": True, "disable_redirects": True},
            HttpProbe(HTTPS["http"], "GET", DEFAULT_HEADERS, tls_skip_verify=True),
        ),
        (  # A redirect may lead to https.
            {**HTTP, "TLSSkipVerify": True},
            HttpProbe(HTTP["http"], "GET", DEFAULT_HEADERS, follow=True, tls_skip_verify=True),
        ),
        (
            {**GRPC, "grpc_use_tls": True, "tls_server_name": "a.example"},
            GrpcProbe("10.0.0.1:90", use_tls=True, tls_server_name="a.example"),
        ),
        (
            {**TCP, "TCPUseTLS": True, "TLSSkipVerify": True},
            TcpProbe("10.0.0.1:90", use_tls=True, tls_skip_verify=True),
        ),
    ],
)
def test_tls_settings_are_honored(check: dict[str, Any], probe: Probe) -> None:
    found = parse_check(check).probe
    assert found is not None
    assert found.probe == probe


@pytest.mark.parametrize(
    ("check", "field"),
    [
        ({**HTTPS, "TLSServerName": "other example"}, "tls_server_name"),
        ({**HTTP, "OutputMaxSize": -1}, "OutputMaxSize"),
        ({**HTTP, "FailuresBeforeWarning": 4}, "FailuresBeforeWarning"),
        ({"os_service": "nginx", "interval": "10s"}, "OSService"),
        ({"udp": "10.0.0.1:53", "interval": "10s"}, "UDP"),
        ({"h2ping": "10.0.0.1:80", "interval": "10s"}, "H2PING"),
        ({"alias_service": "db"}, "AliasService"),
        ({"docker_container_id": "a1", "interval": "10s"}, "DockerContainerID"),
        ({"script_args": ["true"], "interval": "10s"}, "ScriptArgs"),
        ({**HTTP, "check_id": "a"}, "check_id"),
    ],
)
def test_error_names_the_unsupported_field(check: dict[str, Any], field: str) -> None:
    with pytest.raises(ApiError) as rejected:
        parse_check(check)
    assert field in rejected.value.text


def test_snake_case_fields_are_honored() -> None:
    found = parse_check(
        {**HTTP, "disable_redirects": True, "deregister_critical_service_after": "5m"}
    )
    assert found.definition.after_s == 300
    assert found.probe is not None
    assert isinstance(found.probe.probe, HttpProbe)
    assert not found.probe.probe.follow
    body = read(AGENT_CHECK, {"name": "c", "service_id": "web", **TTL})
    assert body["ServiceID"] == "web"
    assert parse_agent_check(body).definition.ttl_s == 10


@pytest.mark.parametrize("field", ["SidecarService", "sidecar_service"])
def test_sidecar_service_accepts_both_spellings(field: str) -> None:
    connect = {"Native": True, field: {}}
    found = read(AGENT_SERVICE, {"Name": "web", "Connect": connect})["Connect"]
    assert found == {"Native": True, "SidecarService": {}}
