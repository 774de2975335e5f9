"""Content negotiation and rendering of both /metrics formats."""

from __future__ import annotations

import math

import pytest
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram
from prometheus_client.openmetrics.parser import text_string_to_metric_families as openmetrics
from prometheus_client.parser import text_string_to_metric_families as plain

from kvstore.frontends.http.exposition import OPENMETRICS, TEXT, Exposition, negotiate_type

PROMETHEUS = (
    "application/openmetrics-text;version=1.0.0;q=0.5,application/openmetrics-text;version=0.0.1;"
    "q=0.4,text/plain;version=0.0.4;q=0.3,*/*;q=0.1"
)


@pytest.mark.parametrize(
    ("accept", "expected"),
    [
        ("", TEXT),
        ("*/*", TEXT),
        ("text/plain;version=0.0.4", TEXT),
        (PROMETHEUS, OPENMETRICS),
        ("application/openmetrics-text", OPENMETRICS),
        ("application/openmetrics-text;q=0.3, text/plain;q=0.5", TEXT),
        ("application/openmetrics-text;q=0, */*", TEXT),
        ("application/openmetrics-text;q=x", TEXT),
        ("application/openmetrics-text;q=0.3, text/*", TEXT),
        ("application/openmetrics-text;q=0.3, text/plain;q=0, */*", OPENMETRICS),
    ],
)
def test_preferred_format_is_chosen(accept: str, expected: str) -> None:
    assert negotiate_type(accept) == expected


def registry() -> CollectorRegistry:
    made = CollectorRegistry()
    Counter("a_total", 'With "quotes"\nand \\ a line.', ["x"], registry=made).labels(
        'say "hi"\n\\'
    ).inc(3)
    gauge = Gauge("b", "Text.", ["kind"], registry=made)
    for kind, value in (("half", 0.5), ("large", 1e15), ("nan", math.nan), ("inf", -math.inf)):
        gauge.labels(kind).set(value)
    Histogram("c_seconds", "Text.", buckets=(0.1, 1), registry=made).observe(0.5)
    return made


def test_integers_and_names_follow_each_format() -> None:
    text = Exposition().write(registry().collect(), TEXT).decode()
    lines = text.splitlines()
    assert "# TYPE a_total counter" in lines
    assert 'a_total{x="say \\"hi\\"\\n\\\\"} 3' in lines
    assert 'b{kind="large"} 1000000000000000' in lines
    assert "c_seconds_count 1" in lines
    assert text.endswith("\n")
    assert "# EOF" not in text
    text = Exposition().write(registry().collect(), OPENMETRICS).decode()
    assert "# TYPE a counter" in text.splitlines()
    assert text.endswith("\n# EOF\n")


def test_both_formats_parse_to_the_original_samples() -> None:
    expected = [each for family in registry().collect() for each in family.samples]
    expected = [each for each in expected if not each.name.endswith("_created")]
    for parse, kind in ((plain, TEXT), (openmetrics, OPENMETRICS)):
        exposition = Exposition()
        for _ in range(2):  # The second pass uses the cached line prefixes.
            text = exposition.write(registry().collect(), kind).decode()
            got = [each for family in parse(text) for each in family.samples]
            got = [each for each in got if not each.name.endswith("_created")]
            assert [repr((each.name, each.labels, float(each.value))) for each in got] == [
                repr((each.name, each.labels, float(each.value))) for each in expected
            ]
