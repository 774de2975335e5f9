"""Tests of the validity and lifetime of simple tokens."""

from __future__ import annotations

import tracemalloc

from kvstore.security.tokens import (
    _PER_USER_MAX,
    Tokens,
    digest_of,
    index_of,
    new_letters,
    new_secret,
)
from kvstore.store.statemachine.auth.principal import AuthMethod, Principal


class Clock:
    now_s = 0.0

    def __call__(self) -> float:
        return self.now_s


def test_use_refreshes_token_and_idle_token_expires() -> None:
    clock = Clock()
    tokens: Tokens[str] = Tokens(3.0, clock)
    tokens.add("al", digest_of("letters"), 7, "al")
    for _ in range(4):
        clock.now_s += 1.5
        found = tokens.find("letters.7")
        assert found is not None
        assert found.holder == "al"
    clock.now_s += 4.5
    assert tokens.find("letters.7") is None
    tokens.add("bo", digest_of("others"), 8, "bo")
    assert len(tokens) == 1, "expired tokens are discarded"


def test_prefix_and_index_must_both_match() -> None:
    tokens: Tokens[str] = Tokens(3.0, Clock())
    tokens.add("al", digest_of("letters"), 7, "al")
    for wrong in ("letters.8", "letters", "letters.", "letters.07", "Letters.7", ".7"):
        assert tokens.find(wrong) is None, wrong


def test_per_user_limit_evicts_no_token(monkeypatch) -> None:
    monkeypatch.setattr("kvstore.security.tokens._PER_USER_MAX", 3)
    clock = Clock()
    tokens: Tokens[int] = Tokens(10.0, clock)
    for number in range(5):  # other members may accept logins at the same time
        assert tokens.is_full("al") is (number >= 3)
        tokens.add("al", digest_of(f"al{number}"), 2, number)
    assert all(tokens.find(f"al{number}.2") for number in range(5))
    assert not tokens.is_full("bo")
    clock.now_s += 6
    assert tokens.find("al0.2")
    clock.now_s += 6
    assert not tokens.is_full("al")
    assert len(tokens) == 1


def test_large_fleet_shares_a_user_within_the_documented_memory() -> None:
    hosts, tokens = 5000, Tokens(10.0, Clock())
    tracemalloc.start()
    try:
        for index in range(hosts):
            assert not tokens.is_full("host")
            tokens.add(
                "host", digest_of(f"t{index}"), index, Principal(AuthMethod.LOGIN, "host", 1)
            )
        size_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert all(tokens.find(f"t{index}.{index}") for index in range(hosts))
    assert _PER_USER_MAX == 100_000
    assert size_bytes / hosts * _PER_USER_MAX < 50e6


def test_only_simple_tokens_have_an_index() -> None:
    assert index_of(f"{new_letters()}.61") == 61
    for other in (new_secret(), "a.b.c", "a.", ".5", "a.-5", "a.5 ", "a." + "9" * 20, ""):
        assert index_of(other) is None, other
