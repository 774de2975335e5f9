"""Tests for parsing --cors and --host-whitelist."""

from __future__ import annotations

import pytest

from kvstore.server.config import allowed_hosts, allowed_origins
from kvstore.server.settings import read_settings


@pytest.mark.parametrize(
    ("given", "compared", "said"),
    [
        ("*", ("*",), ""),
        ("http://App.example:8080", ("http://app.example:8080",), ""),
        # etcd requires the default port, and then never matches browsers, which omit it.
        (
            "http://a.example:80,https://b.example:443",
            ("http://a.example", "https://b.example"),
            "",
        ),
        ("https://b.example:80", ("https://b.example:80",), ""),
        ("app.example", ("app.example",), "--cors contains 'app.example', which matches no origin"),
        ("http://a.example/", ("http://a.example/",), "matches no origin"),
    ],
)
def test_origins_are_normalized_and_invalid_ones_warn(
    given: str, compared: tuple[str, ...], said: str
) -> None:
    notes: list[str] = []
    assert allowed_origins(read_settings([f"--cors={given}"], {}), notes) == compared
    assert said in "".join(notes)
    assert bool(said) == bool(notes)


@pytest.mark.parametrize(
    ("given", "expected_notes"),
    [("*", 0), ("good.example,127.0.0.1,::1", 0), ("http://good.example", 1), ("good:2379", 1)],
)
def test_hosts_with_scheme_or_port_warn(given: str, expected_notes: int) -> None:
    notes: list[str] = []
    hosts = allowed_hosts(read_settings([f"--host-whitelist={given}"], {}), notes)
    assert ",".join(hosts) == given
    assert len(notes) == expected_notes
