"""Tests of the validity and lifetime of simple tokens."""

from __future__ import annotations

from kvstore.security.tokens import Tokens, digest_of, index_of, new_letters, new_secret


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


def test_per_user_limit_evicts_only_that_users_tokens() -> None:
    clock = Clock()
    tokens: Tokens[int] = Tokens(1e9, clock)
    tokens.add("bo", digest_of("bo"), 1, 0)
    for number in range(1_001):
        clock.now_s += 1
        tokens.add("al", digest_of(f"al{number}"), 2, number)
    assert tokens.find("al0.2") is None
    assert tokens.find("al1.2") is not None
    assert tokens.find("bo.1") is not None


def test_only_simple_tokens_have_an_index() -> None:
    assert index_of(f"{new_letters()}.61") == 61
    for other in (new_secret(), "a.b.c", "a.", ".5", "a.-5", "a.5 ", "a." + "9" * 20, ""):
        assert index_of(other) is None, other
