"""Tests filter expressions on a `health/service` row."""

from __future__ import annotations

import pytest

from kvstore.extensions.consul.http.filtering import CATALOG_SERVICE, HEALTH_SERVICE, read_filter
from kvstore.frontends.http.api_base import ApiError

ROW = {
    "Node": {"Node": "n1", "Meta": {}},
    "Service": {
        "ID": "web-1",
        "Tags": ["v1", "blue"],
        "Port": 8080,
        "Meta": {"zone": "a", "a-b": "c"},
        "EnableTagOverride": False,
        "TaggedAddresses": {"lan": {"Address": "10.0.0.1", "Port": 80}},
    },
    "Checks": [{"Status": "passing", "ServiceTags": ["v1"]}, {"Status": "warning"}],
}


@pytest.mark.parametrize(
    ("text", "holds"),
    [
        ('Service.Tags contains "v1"', True),
        ('"v1" in Service.Tags', True),
        ("v2 not in Service.Tags", True),
        ("Service.Tags not contains blue", False),
        ("not (Service.Tags is empty)", True),
        ("Service.Tags is not empty", True),
        ("Node.Meta is empty", True),
        ("Service.Meta.zone == a", True),
        ("Service.Meta.none != a", True),
        ("Service.Meta.none == a", False),
        ('Service.Meta["a-b"] == `c`', True),
        ("zone in Service.Meta", True),
        ("Service.Port == 8080", True),
        ('Service.Port == "8080"', True),
        ("Service.Port != 8080", False),
        ("Service.EnableTagOverride == false", True),
        ('Service.ID contains "eb"', True),
        ('Service.ID matches "^web-[0-9]$"', True),
        ('Service.ID not matches "^db"', True),
        ("Checks.Status == passing", True),
        ("Checks.Status != passing", True),
        ("not Checks.Status != passing", False),
        ("not Checks.Status == critical", True),
        ("pass not in Checks.Status", True),
        ('Checks.Status not matches "^pass"', True),
        ("Checks.ServiceTags is empty", True),
        ("Checks.ServiceTags is not empty", True),
        ("v1 not in Checks.ServiceTags", True),
        ('Checks.Notes == ""', True),
        ("Service.Ports.Name != http", False),
        ("Service.Proxy.Upstreams.DestinationName != db", False),
        ("Service.Proxy.Upstreams is empty", True),
        ("Service.Meta.none matches a", True),
        ("Service.Meta.none not matches a", True),
        ("a in Service.Meta.none", False),
        ("a not in Service.Meta.none", True),
        ('Service.Port == "0x1f90"', True),
        ("Service.EnableTagOverride == 0", True),
        ("Checks.Status != critical", True),
        ("Service.TaggedAddresses.lan.Port == 80", True),
        ("Node.Node == n2 or Node.Node == n1 and Service.Port == 8080", True),
        ("(Node.Node == n2 or Node.Node == n1) and not Service.Port == 8080", False),
        ('Service.ID == "web-1"', True),
        ('Service.Kind == ""', True),
        ('Service.Kind != "connect-proxy"', True),
        ("Service.Connect.Native == true", False),
        ("Service.Ports.Name == http", False),
        ("Service.TaggedAddresses.wan.Port == 0", False),
    ],
)
def test_filter_evaluation(text: str, holds: bool) -> None:
    test = read_filter(text, HEALTH_SERVICE)
    assert test is not None
    assert test(ROW) is holds


@pytest.mark.parametrize(
    ("text", "expected_error"),
    [
        ("Service.Port > 1", "no match found"),
        ("service.port == 1", 'Selector "service" is not valid'),
        ("Service.ID == web-1", "no match found"),
        ("Service.Address == 10.0.0.1", "no match found"),
        ("Service.ID = a", "no match found"),
        ("Service.ID == 'a'", "no match found"),
        ("Service.ID == a AND Service.ID == b", "no match found"),
        ("Service.ID == ", "no match found, expected"),
        ('Service.Port == "abc"', 'Failed to coerce value "abc" for selector "Service.Port"'),
        ('Service.ID matches "("', 'Failed to compile regular expression "("'),
        ("Service.Tags == v1", "Invalid match operator"),
    ],
)
def test_invalid_filters_are_rejected(text: str, expected_error: str) -> None:
    with pytest.raises(ApiError) as rejected:
        read_filter(text, HEALTH_SERVICE)
    assert rejected.value.status == 500
    assert rejected.value.text.startswith("Failed to create boolean expression evaluator: ")
    assert expected_error in rejected.value.text


@pytest.mark.parametrize(
    ("text", "expected_error"),
    [
        (" or ".join(["Service.ID matches a"] * 9), "more than 8 regular expressions"),
        ("Service.ID matches " + "a" * 257, "pattern is too long"),
        ("(" * 100 + "Service.ID == a", "nested"),
        ("not " * 2000, "characters"),
    ],
)
def test_filters_beyond_the_limits_are_bad_requests(text: str, expected_error: str) -> None:
    with pytest.raises(ApiError, match=expected_error) as rejected:
        read_filter(text, HEALTH_SERVICE)
    assert rejected.value.status == 400


def test_empty_filter_and_per_endpoint_selectors() -> None:
    assert read_filter(" ", HEALTH_SERVICE) is None
    flat = read_filter("ServiceName == web", CATALOG_SERVICE)
    assert flat is not None
    assert flat({"ServiceName": "web", "ServiceTags": []})
    with pytest.raises(ApiError, match="is not valid"):
        read_filter("Service.Tags contains v1", CATALOG_SERVICE)
