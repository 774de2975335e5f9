"""Tests prepared query lookup, failover order and templates."""

from __future__ import annotations

import json
from typing import Any

import pytest

from kvstore.extensions.consul.model.prepared_queries import (
    MalformedQueryError,
    Query,
    failover_order,
    find_query,
    read_query,
    ttl_s_of,
)
from kvstore.model.names import ValidationError

TEMPLATE = {"Type": "name_prefix_match"}


def query(name: str, service: str = "web", **fields: Any) -> Query:
    more = {key: fields.pop(key) for key in ("Template", "DNS") if key in fields}
    data = {"Name": name, "Service": {"Service": service, **fields}, **more}
    return {"ID": f"id-of-{name}", **read_query(data)}


def test_names_are_case_insensitive_and_exact_match_wins() -> None:
    queries = [
        query("Readers", "a"),
        query("readers", "b"),
        query("Geo-", "${name.suffix}", Template=TEMPLATE),
        query("", "${name.full}", Template=TEMPLATE),
    ]
    for requested, service in (
        ("Readers", "a"),
        ("readers", "b"),
        ("READERS", "a"),
        ("id-of-readers", "b"),
        ("geo-db", "db"),
        ("Geo-db", "db"),
        ("other", "other"),
    ):
        found = find_query(queries, requested)
        assert found is not None
        assert found["Service"]["Service"] == service, requested
    assert find_query(queries[:3], "other") is None


@pytest.mark.parametrize(
    ("text", "ttl_s"),
    [("", None), ("10s", 10), ("1m30s", 90), ("0", 0), ("-5s", None), ("x", None)],
)
def test_dns_ttl(text: str, ttl_s: int | None) -> None:
    assert ttl_s_of(query("q", DNS={"TTL": text})) == ttl_s


def test_failover_order() -> None:
    def nearest() -> list[str]:
        return ["dc3", "dc2", "dc4"]

    def found(**failover: Any) -> list[str]:
        data = query("q", Failover=failover)["Service"]
        existing = {name: name for name in ("dc2", "dc3", "dc4")}
        return failover_order(data, existing, nearest)

    assert found() == []
    assert found(NearestN=2) == ["dc3", "dc2"]
    assert found(Datacenters=["dc9", "dc2", "dc3"]) == ["dc2", "dc3"]
    assert found(NearestN=1, Datacenters=["dc2", "dc3"]) == ["dc3", "dc2"]
    assert found(Targets=[{"Datacenter": "dc4"}, {"Peer": "x"}, 5]) == ["dc4"]


@pytest.mark.parametrize("field", ["Tags", "IgnoreCheckIDs"])
def test_lists_must_contain_strings(field: str) -> None:
    with pytest.raises(MalformedQueryError, match=field):
        query("q", **{field: [5]})


@pytest.mark.parametrize(
    ("regexp", "name", "service", "tags"),
    [
        ("^geo-(.*?)-([^-]+?)$", "geo-my-db-v1", "my-db", ["v1"]),
        (r"(?P<service>\pL+)(?:\.(v\d))?$", "geo-büro", "büro", []),
        ("^geo-(db)$", "geo-web", "", []),
        ("^geo-(d+)", "geo-" + "d" * 300, "", []),
        ("^geo-(.*)$", "GEO-db", "db", []),
        ("((a+)+)b", "geo-" + "a" * 200, "", []),
        ("", "geo-db", "", []),
    ],
)
def test_template_capture_groups(regexp: str, name: str, service: str, tags: list[str]) -> None:
    template = {**TEMPLATE, "Regexp": regexp, "RemoveEmptyTags": True}
    variables = ["${ match(2) }", "${match(9)}", "${match(-1)}", "${agent.segment}"]
    found = find_query([query("geo-", "${match(1)}", Tags=variables, Template=template)], name)
    assert found is not None
    assert (found["Service"]["Service"], found["Service"]["Tags"]) == (service, tags)


@pytest.mark.parametrize("regexp", ["(", r"(a)\1", "a" * 257, r"\pL{1000}", "[ab]{1000}" * 3])
def test_invalid_or_oversized_expression_is_rejected(regexp: str) -> None:
    with pytest.raises(ValidationError, match="Bad Regexp"):
        query("geo-", Template={**TEMPLATE, "Regexp": regexp})


def test_template_expansion_is_limited() -> None:
    def template(name: str, **service: object) -> dict[str, object]:
        fields = {"Name": name, "Template": {"Type": "name_prefix_match"}, "Service": service}
        return {"ID": "1", **read_query(fields)}

    service = "${name.full}" * 300
    with pytest.raises(ValidationError, match="expand to over 65536 characters"):
        template("a" * 250, Service=service)
    assert find_query([template("a", Service=service)], "ab") is not None
    assert find_query([template("a", Service=service)], "a" * 250) is None
    with pytest.raises(ValidationError, match="nested over 16 levels"):
        template("a", Service="web", ServiceMeta={"key": json.loads("[" * 600 + "]" * 600)})
