"""Tests the cache of parsed headers that all HTTP connections share."""

from __future__ import annotations

import pytest

from kvstore.frontends.http.http1 import _HEADS, parse_head


@pytest.mark.parametrize("name", ["Authorization", "AUTHORIZATION", "proxy-authorization"])
def test_credentials_are_not_retained(name: str) -> None:
    public = b"\r\nHost: localhost"
    assert parse_head(public) is parse_head(public)
    raw = public + f"\r\n{name}: Basic YWw6c2VjcmV0".encode()
    assert parse_head(raw).headers[name] == "Basic YWw6c2VjcmV0"
    assert parse_head(raw) is not parse_head(raw)
    assert not any(b"YWw6c2VjcmV0" in each for each in _HEADS.list_keys())
