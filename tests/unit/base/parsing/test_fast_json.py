"""Compares the codec of stored values with the standard library, and tests the request parser."""

from __future__ import annotations

import json
import random
from collections.abc import Callable

import pytest

from kvstore.base.parsing.fast_json import dumps, loads, loads_input

DOCUMENTS = (
    b'{"b":1,"a":[true,false,null],"b":{"":"x"}}\r\n',
    b"[0,-0,-0.0,0.1,1E5,1e400,5e-324,2.2250738585072011e-308,NaN,Infinity,-Infinity]",
    b"[9223372036854775808,-123456789012345678901234567890,123456789012345678901.5]",
    b"[9223372036854775807,-9223372036854775808,18446744073709551615]",
    b"[922337203685477580,-922337203685477580,0.1,-0,-0.0,1E5,5e-324,2.225073858507201e-308]",
    '["é😀\x7f","\\u00e9\\ud83d\\ude00\\u0000\\/\\b\\f\\n\\r\\t\\"\\\\"]'.encode(),
    b'["\\ud800","\\udc00\\ud800","\xed\xa0\x80"]',
    *('{"a":"é"}'.encode(each) for each in ("utf-8-sig", "utf-16", "utf-16-le", "utf-32-be")),
    b"",
)
LARGE = (b"[" * 300 + b"]" * 300, b"[" * 200_000, b"1" * 4300, b"-" + b"1" * 4300, b"1" * 4301)


def outcome(parse: Callable[[bytes], object], data: bytes) -> str:
    """Distinguishes types, signs of zero and key order, unlike `==`."""
    try:
        return repr(parse(data))
    except (ValueError, RecursionError) as error:
        return repr(error)


@pytest.mark.parametrize("count", [3000, pytest.param(500_000, marks=pytest.mark.slow)])
def test_results_and_errors_are_those_of_the_standard_library(count: int) -> None:
    for data in (*DOCUMENTS, *LARGE):
        assert outcome(loads, data) == outcome(json.loads, data), data[:80]
    rng = random.Random(1)
    for _ in range(count):
        mutated = bytearray(rng.choice(DOCUMENTS))
        for _ in range(rng.randint(1, 2)):
            start = rng.randint(0, len(mutated))
            inserted = rng.choices(b'0123456789eE+-.,:"\\u[]{} \t\n\f\0\xff', k=rng.randint(0, 2))
            mutated[start : start + rng.randint(0, 2)] = inserted
        data = bytes(mutated)
        assert outcome(loads, data) == outcome(json.loads, data), data


def test_values_are_serialized_as_by_the_standard_library() -> None:
    chars = [*map(chr, range(0x100)), "\u2028", "\ud7ff", "\ue000", "\uffff", "😀"]
    values: list[object] = [json.loads(each) for each in DOCUMENTS if each]
    values += [dict.fromkeys(reversed(chars), "".join(chars)), {2: None, 1: True}, (1, (1e16,))]
    values += [json.loads(LARGE[0]), 2**64 - 1, 2**64, -(2**63), -(2**63) - 1, 1e-7, float("nan")]
    for value in values:
        for each in (value, {"b": [value], "a": ()}):
            text = json.dumps(each, ensure_ascii=False, sort_keys=True, separators=(",", ":"))
            assert dumps(each, value, "replace") == text.encode(errors="replace")
    with pytest.raises(UnicodeEncodeError):
        dumps(["\ud800"], None)


@pytest.mark.parametrize("other", [b"1", b"NaN", b"18446744073709551616"])
@pytest.mark.parametrize("later", [b"a", b"b"])
def test_depth_of_stored_values_has_one_limit(other: bytes, later: bytes) -> None:
    def nested(levels: int) -> bytes:
        return b'{"a":%b,"%b":%b}' % (b"[" * (levels - 1) + b"]" * (levels - 1), later, other)

    assert later.decode() in loads(nested(1024))
    with pytest.raises(ValueError, match="more than 1024 levels"):
        loads(nested(1025))


@pytest.mark.parametrize(
    "data",
    [
        b"[-9223372036854775808,18446744073709551615]",
        b'["18446744073709551616",0.18446744073709551616,18446744073709551616.0]',
        '\ufeff{"é":\r\n["\\ud83d\\ude00",9223372036854775807]}\r\n'.encode(),
    ],
)
def test_input_is_parsed_exactly(data: bytes) -> None:
    assert repr(loads_input(data)) == repr(json.loads(data))


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b'{"a":[18446744073709551616]}', "18446744073709551616 does not fit in 64 bits"),
        (b"-9223372036854775809", "does not fit in 64 bits"),
        (b'"\\ud800"', "surrogate"),
        (b'"\xed\xa0\x80"', "UTF-8"),
        ("{}".encode("utf-16"), "UTF-8"),
        (b"NaN", "unexpected character"),
    ],
)
def test_input_that_only_stored_values_may_hold(data: bytes, cause: str) -> None:
    assert outcome(loads, data) == repr(json.loads(data))
    with pytest.raises(ValueError, match=cause):
        loads_input(data)
