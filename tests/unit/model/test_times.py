"""Tests RFC 3339 conversion against `datetime`."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import strategies as st

from kvstore.base.timestamps import format_minute, format_second, rfc3339
from kvstore.model.names import ValidationError
from kvstore.model.times import milliseconds
from tests.support.sizes import for_examples

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


@for_examples(30, 200, st.integers(-62_135_596_800_000, 253_402_300_799_999))
def test_round_trip_agrees_with_datetime(unix_ms: int) -> None:
    text = rfc3339(unix_ms)
    expected = EPOCH + timedelta(milliseconds=unix_ms)
    assert text == expected.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    assert milliseconds(text) == unix_ms


@pytest.mark.parametrize(
    ("text", "same"),
    [
        ("1970-01-01T00:00:00Z", "1970-01-01T00:00:00.000Z"),
        ("2024-02-29T23:59:59.9999z", "2024-02-29T23:59:59.999Z"),
        ("2026-03-01T01:00:00+02:30", "2026-02-28T22:30:00.000Z"),
        ("2026-03-01t01:00:00.5-01:00", "2026-03-01T02:00:00.500Z"),
        ("0000-02-29T00:00:00Z", "0000-02-29T00:00:00.000Z"),
        ("0001-01-01T00:00:00+01:00", "0000-12-31T23:00:00.000Z"),
        ("9999-12-31T23:00:00-01:00", "10000-01-01T00:00:00.000Z"),
    ],
)
def test_other_spellings(text: str, same: str) -> None:
    assert rfc3339(milliseconds(text)) == same


@pytest.mark.parametrize(
    "text",
    [
        "",
        "\u0662026-03-01T12:00:00Z",
        "now",
        "2026-01-01",
        "2026-13-01T00:00:00Z",
        "2023-02-29T00:00:00Z",
        "2026-01-00T00:00:00Z",
    ]
    + [
        "2026-01-01T24:00:00Z",
        "2026-01-01T00:60:00Z",
        "2026-01-01T00:00:00",
        "2026-04-31T00:00:00Z",
    ],
)
def test_invalid_timestamps(text: str) -> None:
    with pytest.raises(ValidationError):
        milliseconds(text)


def test_coarse_formats_truncate() -> None:
    unix_ms = milliseconds("2026-03-01T12:00:59.999Z")
    assert format_second(unix_ms / 1000) == "2026-03-01T12:00:59Z"
    assert format_minute(unix_ms) == "2026-03-01 12:00 UTC"
