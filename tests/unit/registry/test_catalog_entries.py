"""Tests that template-based parsing of similar instances matches full parsing."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import strategies as st

from kvstore.model.instances import Instance, ValidationError, decode, encode
from kvstore.model.names import InstanceName
from kvstore.registry import catalog_entries, limits
from tests.support.sizes import for_examples
from tests.unit.model.test_instances import instance, instances


def number(n: int, **fields: Any) -> Instance:
    like = instance(zone="west", tags=("a",), metadata={"a": "b"})._replace(**fields)
    times = {"registered_ms": 10**12 + n // 2, "changed_ms": 10**12 + n}
    return like._replace(id=f"payment-{n}", address=f"10.0.0.{n}", lease=n + 1, **times)


def read(value: bytes, name: InstanceName) -> Instance | str:
    """Parses a value with `catalog_entries.read` and asserts that `decode` agrees."""
    results: list[Instance | str] = []
    for reader in (catalog_entries.read, decode):
        try:
            results.append(reader(value, name))
        except ValidationError as error:
            results.append(str(error))
    assert results[0] == results[1]
    return results[0]


def test_equal_fields_are_shared() -> None:
    read_ = [read(encode(each), each.name) for each in map(number, range(5))]
    assert read_ == [number(n) for n in range(5)]
    last, other = read_[-1], read_[-2]
    assert isinstance(last, Instance)
    assert isinstance(other, Instance)
    assert last.ports is other.ports
    assert last.metadata is other.metadata


@pytest.mark.integration
@for_examples(15, 200, instances, st.lists(st.integers(0, 200), min_size=3, max_size=5))
def test_template_parsing_matches_decode(like: Instance, numbers: list[int]) -> None:
    for n in numbers:
        one = like._replace(id=f"i{n}", address=f"h{n}", lease=n)
        one = one._replace(registered_ms=n, changed_ms=n // 9)
        read(encode(one), one.name)


@pytest.mark.parametrize(
    "written",
    [
        lambda n: encode(number(n, metadata={"registered_at": f"2026-03-01T12:00:00.00{n}Z"})),
        lambda n: encode(number(n, extra={"registered_at2": f"2026-03-01T12:00:00.00{n}Z"})),
        lambda n: encode(number(n)).replace(b'"zone"', b'"address":"10.9.9.9","zone"'),
        lambda n: encode(number(n)).replace(b'"registered_at":"20', b'"registered_at":"9x'),
        lambda n: encode(number(n)).replace(b'"changed_at":"2001-09', b'"changed_at":"2001-13'),
        lambda n: encode(number(n)) + b" " * n,
        lambda n: json.dumps(json.loads(encode(number(n)))).encode(),
    ],
)
def test_noncanonical_values_match_decode(written: Any) -> None:
    for n in range(5):
        read(encode(number(n)), number(n).name)
    for n in range(5):
        read(written(n), number(n).name)


def test_value_under_wrong_key_is_rejected() -> None:
    for n in range(4):
        read(encode(number(n)), number(n).name)
    value = encode(number(1))
    assert read(value, number(2).name) == "id in the value does not match the key"
    elsewhere = InstanceName("default", "cart", "payment-1")
    assert read(value, elsewhere) == "service in the value does not match the key"


def test_template_cache_is_bounded() -> None:
    for n in range(limits.TEMPLATES_MAX + 10):
        catalog_entries.read(encode(number(1, version=str(n))), number(1).name)
    assert len(catalog_entries._templates) <= limits.TEMPLATES_MAX
