"""Tests of the random number generator: reference values, distribution and forking."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.sim.prng import Prng


def test_matches_the_splitmix64_reference() -> None:
    prng = Prng(1234567)
    assert [prng.next64() for _ in range(3)] == [
        6457827717110365317,
        3203168211198807973,
        9817491932198370423,
    ]


def test_seeds_are_stable() -> None:
    prng = Prng(7).fork("disk")
    drawn = [prng.below(1000) for _ in range(4)], prng.shuffled("abcdef"), prng.between(5, 9)
    assert drawn == ([739, 932, 930, 185], list("cbefda"), 5)


def test_fork_depends_only_on_seed_and_name() -> None:
    prng = Prng(1)
    before = prng.fork("network").next64()
    prng.next64()
    assert prng.fork("network").next64() == before
    assert prng.fork("disk").next64() != before
    assert Prng(2).fork("network").next64() != before


def test_copy_continues_identically() -> None:
    prng = Prng(3)
    prng.next64()
    twin = prng.copy()
    assert [twin.next64() for _ in range(5)] == [prng.next64() for _ in range(5)]


def test_draws_cover_exactly_their_range() -> None:
    prng = Prng(4)
    assert {prng.below(5) for _ in range(200)} == {0, 1, 2, 3, 4}
    assert {prng.between(-2, 1) for _ in range(200)} == {-2, -1, 0, 1}
    assert {prng.pick("xy") for _ in range(50)} == {"x", "y"}
    hits = Counter(prng.chance(1, 4) for _ in range(4000))
    assert 850 < hits[True] < 1150
    weighed = Counter(prng.weighted([(3, "a"), (0, "never"), (1, "b")]) for _ in range(4000))
    assert set(weighed) == {"a", "b"}
    assert 2800 < weighed["a"] < 3200
    places = Counter("".join(prng.shuffled("abc")) for _ in range(6000))
    assert len(places) == 6
    assert min(places.values()) > 850


def test_below_rejects_a_zero_limit() -> None:
    with pytest.raises(AssertionError):
        Prng(5).below(0)
