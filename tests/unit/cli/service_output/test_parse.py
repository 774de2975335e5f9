"""Tests for parsing instances and times from the command line."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from kvstore.cli.exits import BAD_ARGS, CliError
from kvstore.cli.service_output import checks, parse, times
from kvstore.cli.service_output.columns import Style, columns, truncate, width_of
from kvstore.client.registry.values import (
    Check,
    GrpcCheck,
    HttpCheck,
    Status,
    TcpCheck,
    to_json,
)
from tests.support import sample_services as sample


def from_json(data: object) -> object:
    return parse.from_json(json.dumps(data).encode(), "payment", "default")


def test_get_output_can_be_registered_again() -> None:
    again = parse.from_json(json.dumps(to_json(sample.SET)).encode(), "payment", "default")
    same = ("id", "address", "zone", "region", "version", "weight", "tags", "metadata", "ports")
    for name in (*same, "ttl_s", "grace_s", "drain_s"):
        assert getattr(again, name) == getattr(sample.SET, name), name
    assert again.reported is Status.UP  # the operator override is not carried over


def test_json_port_selects_the_primary_port() -> None:
    data = {"ports": {"admin": 9000, "http": 80}, "port": 80}
    assert parse.from_json(json.dumps(data).encode(), "payment", "default").port == 80
    assert parse.from_json(b'{"port": 80}', "payment", "default").ports == {"main": 80}


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ([], "expected an object"),
        ({"colour": "blue"}, "unknown JSON field 'colour'"),
        ({"port": "80"}, 'invalid JSON field port: expected an integer, got "80"'),
        ({"port": True}, "expected an integer, got true"),
        ({"port": 2**40}, "out of range"),
        ({"ports": [80]}, "expected an object with integer values"),
        ({"ports": {"a": 1}, "port": 2}, "2 is not listed in ports"),
        ({"tags": "blue"}, "expected a list of strings"),
        ({"metadata": {"a": 1}}, "expected a string, got 1"),
        ({"status": "FINE"}, "'FINE' is not one of STARTING, UP"),
        ({"service": "other"}, "service does not match the command line: 'other'"),
        ({"checks": {"tcp": {}}}, "checks: expected a list"),
        ({"checks": [{"cmd": ["true"]}]}, "exactly one of http, tcp and grpc"),
        ({"checks": [{"http": {"url": "ftp://a"}}]}, "neither an http or https URL"),
        ({"ttl_s": 0}, "ttl_s: must be at least 1"),
        ({"ttl_s": -1}, "out of range"),
    ],
)
def test_invalid_instance_json(data: object, message: str) -> None:
    with pytest.raises(CliError) as caught:
        from_json(data)
    assert message in caught.value.message
    assert caught.value.code == BAD_ARGS


def test_checks_are_read_as_get_prints_them() -> None:
    checked = replace(
        sample.SET,
        checks=checks.from_options(
            ["http://10.0.0.1:8080/healthz", "/alive", "tcp", "grpc://10.0.0.1:9090/pay"]
        ),
    )
    assert [each.name for each in checked.checks] == ["", "http-2", "", ""]
    assert checked.checks[0].probe == HttpCheck("http://10.0.0.1:8080/healthz", "GET")
    assert checked.checks[2:] == (
        Check(TcpCheck(), "", 10.0, 2.0, 1, 3),
        Check(GrpcCheck("10.0.0.1:9090", "pay"), "", 10.0, 2.0, 1, 3),
    )
    again = parse.from_json(json.dumps(to_json(checked)).encode(), "payment", "default")
    assert again.checks == checked.checks


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("cmd:true", "require an agent"),
        ("ttl:30s:/tmp/x", "require an agent"),
        ("ftp://a", "invalid check"),
        ("tcp://nowhere", "is not host:port"),
    ],
)
def test_checks_that_the_cluster_cannot_run(text: str, message: str) -> None:
    with pytest.raises(CliError) as caught:
        checks.from_options([text])
    assert message in caught.value.message
    assert caught.value.code == BAD_ARGS


@pytest.mark.parametrize("text", ["", "{", "nul", "[" * 100_000, '{"port": 1e999}'])
def test_malformed_json(text: str) -> None:
    with pytest.raises(CliError, match="JSON"):
        parse.from_json(text.encode(), "payment", "default")


@pytest.mark.parametrize(
    ("values", "found"),
    [(["80"], {"main": 80}), (["http=80", "9"], {"http": 80, "main": 9}), ([], {})],
)
def test_ports(values: list[str], found: dict[str, int]) -> None:
    assert list(parse.ports(values).items()) == list(found.items())


@pytest.mark.parametrize(
    "values", [["x"], ["http="], ["=80"], ["1", "2"], ["-1"], ["1234567"], ["٣"]]
)
def test_invalid_ports(values: list[str]) -> None:
    with pytest.raises(CliError, match="--port"):
        parse.ports(values)


def test_metadata_and_statuses() -> None:
    assert parse.pairs(["a=b=c", "d="]) == {"a": "b=c", "d": ""}
    assert parse.parse_status("out-of-service") is Status.OUT_OF_SERVICE
    for wrong in (lambda: parse.pairs(["a"]), lambda: parse.parse_status("bad")):
        with pytest.raises(CliError):
            wrong()


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(-5, "0s"), (59, "59s"), (60, "1m"), (192, "3m12s"), (7_500, "2h5m"), (90_000, "1d1h")],
)
def test_ages(seconds: int, text: str) -> None:
    assert times.age(sample.NOW_MS - seconds * 1000, sample.NOW_MS) == text
    assert times.age(0, sample.NOW_MS) == ""


@pytest.mark.parametrize(
    ("text", "ago_ms"),
    [
        ("2026-01-01T12:00:00Z", 0),
        ("2026-01-01T13:00:00+01:00", 0),
        ("2026-01-01T11:59:59.5", 500),
        ("2026-01-01", 43_200_000),
        ("5m", 300_000),
        ("-1m30s", 90_000),
    ],
)
def test_timestamps(text: str, ago_ms: int) -> None:
    assert times.parse_moment(text, sample.NOW_MS) == sample.NOW_MS - ago_ms


@pytest.mark.parametrize("text", ["", "noon", "2026-13-01T00:00:00Z", "5", "12:00:00Z"])
def test_invalid_timestamps(text: str) -> None:
    with pytest.raises(CliError, match="is not a time"):
        times.parse_moment(text, sample.NOW_MS)


def test_wide_characters_take_two_columns() -> None:
    assert width_of("日本") == 4
    assert truncate("日本語", 4) == "日…"
    assert list(columns(("a", "b"), [["日本", "x"], ["abc", ""]], Style())) == [
        "A     B",
        "日本  x",
        "abc   -",
    ]
