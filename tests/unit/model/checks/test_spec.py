"""Tests check validation and JSON conversion."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import strategies as st

from kvstore.model.checks.spec import (
    BadCheckError,
    Check,
    CommandProbe,
    GrpcProbe,
    HttpProbe,
    TcpProbe,
    TtlProbe,
    check_from_json,
    to_json,
    validate,
)
from tests.support.sizes import for_examples

SERVER_NAMES = st.sampled_from(("", "web.example.com", "a_b", "::1"))
PROBES = st.one_of(
    st.builds(
        HttpProbe,
        st.sampled_from(("/healthz", "http://h/a?b=c", "https://[::1]:8443/x")),
        st.sampled_from(("GET", "HEAD")),
        st.dictionaries(st.sampled_from(("X-A", "Accept")), st.sampled_from(("", "b c"))),
        st.lists(st.integers(100, 599), max_size=3).map(tuple),
    ),
    st.builds(TcpProbe, st.sampled_from(("", "h:1", ":1", "[::1]:80"))),
    st.builds(GrpcProbe, st.sampled_from(("", "h:1")), st.sampled_from(("", "a.B"))),
    st.builds(
        HttpProbe,
        st.just("https://h/"),
        body=st.sampled_from(("", '{"é": 1}\n')),
        follow=st.booleans(),
        tls_server_name=SERVER_NAMES,
        tls_skip_verify=st.booleans(),
    ),
    st.builds(TcpProbe, st.just("h:1"), st.just(True), SERVER_NAMES, st.booleans()),
    st.builds(GrpcProbe, st.just(""), st.just("a"), st.just(True), SERVER_NAMES, st.booleans()),
)
CHECKS = st.builds(
    Check,
    probe=PROBES,
    name=st.sampled_from(("", "ready")),
    interval_s=st.integers(1000, 3_600_000).map(lambda ms: ms / 1000),
    timeout_s=st.integers(10, 1000).map(lambda ms: ms / 1000),
    healthy_after=st.integers(1, 100),
    unhealthy_after=st.integers(1, 100),
)


@pytest.mark.integration
@for_examples(30, 200, CHECKS)
def test_json_round_trip(check: Check) -> None:
    assert check_from_json(json.loads(json.dumps(to_json(check)))) == check


def test_defaults() -> None:
    check = check_from_json({"tcp": {}})
    assert (check.interval_s, check.timeout_s) == (10.0, 2.0)
    assert (check.healthy_after, check.unhealthy_after) == (1, 3)
    assert check.title == "tcp"
    assert check_from_json({"tcp": {}, "interval_ms": 1000}).timeout_s == 1.0


@pytest.mark.parametrize(
    ("data", "words"),
    [
        ([], "object"),
        ({}, "exactly one of http, tcp and grpc"),
        ({"http": {"url": "/"}, "tcp": {}}, "exactly one"),
        ({"cmd": {"argv": ["rm"]}}, "exactly one of http, tcp and grpc"),
        ({"http": "x"}, "http must be an object"),
        ({"http": {"url": "ftp://h/"}}, "neither an http or https URL"),
        ({"http": {"url": "h:80"}}, "neither an http or https URL"),
        ({"http": {"url": "//evil.example/x"}}, "neither an http or https URL"),
        ({"http": {"url": "http://"}}, "has no host"),
        ({"http": {"url": "http://h:99999/"}}, "invalid URL"),
        ({"http": {"url": "http://h:0/"}}, "port 0"),
        ({"http": {"url": "http://u:p@h/"}}, "password"),
        ({"http": {"url": "/a b"}}, "space"),
        ({"http": {"url": "/a\r\nX: y"}}, "printable characters"),
        ({"http": {"url": "/", "method": "GET / HTTP/1.1"}}, "method"),
        ({"http": {"url": "/", "headers": {"A": "b\r\nC: d"}}}, "printable characters"),
        ({"http": {"url": "/", "headers": {"A b": "c"}}}, "cannot be set"),
        ({"http": {"url": "/", "headers": {"Content-Length": "5"}}}, "cannot be set"),
        ({"http": {"url": "/", "headers": {"A": 1}}}, "string values"),
        ({"http": {"url": "/", "headers": {"A": "x" * 5000}}}, "exceed the limit"),
        ({"http": {"url": "/", "expected_statuses": [99]}}, "99"),
        ({"http": {"url": "/", "expected_statuses": ["200"]}}, "numbers"),
        ({"tcp": {"target": "h"}}, "host:port"),
        ({"tcp": {"target": "::1:80"}}, "[address]:port"),
        ({"tcp": {"target": "h:0"}}, "between 1 and 65535"),
        ({"grpc": {"service": "a\nb"}}, "printable characters"),
        ({"tcp": {"use_tls": "yes"}}, "use_tls must be true or false"),
        ({"tcp": {"tls_skip_verify": True}}, "require TLS"),
        ({"http": {"url": "http://h/", "tls_server_name": "a"}}, "require TLS"),
        ({"grpc": {"use_tls": True, "tls_server_name": "a b"}}, "expected a host name"),
        ({"tcp": {}, "interval_ms": 999}, "invalid interval 0.999 s"),
        ({"tcp": {}, "interval_ms": 86_400_001}, "between 1 s and 86400 s"),
        ({"tcp": {}, "timeout_ms": 3_601_000}, "invalid timeout 3601 s"),
        ({"tcp": {}, "degraded_after": 3}, "invalid degraded_after 3"),
        ({"tcp": {"target": ":0"}}, "between 1 and 65535"),
        ({"http": {"url": "/", "body": "é" * 9000}}, "body has 18000 bytes"),
        ({"http": {"url": "/", "body": "\ud800"}}, "not valid Unicode"),
        ({"tcp": {}, "healthy_after": 101}, "invalid healthy_after 101"),
        ({"tcp": {}, "unhealthy_after": -1}, "invalid unhealthy_after -1"),
        ({"tcp": {}, "interval_ms": True}, "must be an integer"),
        ({"tcp": {}, "name": "n" * 64}, "63"),
        ({"tcp": {}, "name": 5}, "name must be a string"),
    ],
)
def test_invalid_checks_are_rejected(data: Any, words: str) -> None:
    with pytest.raises(BadCheckError) as rejected:
        check_from_json(data)
    assert words in str(rejected.value)


@pytest.mark.parametrize("probe", [CommandProbe(("true",)), TtlProbe("/run/alive", 30)])
def test_host_local_checks_have_no_json_form(probe: Any) -> None:
    with pytest.raises(BadCheckError, match="only in an agent"):
        to_json(validate(Check(probe)))


@pytest.mark.parametrize("probe", [CommandProbe(()), CommandProbe(("a\0",)), TtlProbe("", 1)])
def test_invalid_commands_and_files_are_rejected(probe: Any) -> None:
    with pytest.raises(BadCheckError):
        validate(Check(probe))
