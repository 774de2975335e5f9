"""Tests the history check that the kill tests run after each round."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.process.faults.fault_rounds import History

Pairs = dict[str, tuple[str, int]]


def sample_history() -> History:
    """Returns a history with acknowledged writes, an acknowledged delete and two unacknowledged
    requests."""
    return History(
        requested={
            "1": {"a": "1"},
            "2": {"a": "2-0", "b": "2-1"},
            "3": {"c": "3"},
            "4": {"c": None},
            "5": {"a": "5"},
            "6": {"b": None},
        },
        acked={"1": 2, "2": 3, "3": 4, "4": 5},
    )


@pytest.mark.parametrize(
    ("pairs", "revision"),
    [
        ({"a": ("2-0", 3), "b": ("2-1", 3)}, 5),
        ({"a": ("5", 6), "b": ("2-1", 3)}, 6),
        ({"a": ("5", 6)}, 7),
        ({"a": ("2-0", 3)}, 6),
        ({"a": ("2-0", 3), "b": ("2-1", 3), "last": ("x", 9)}, 9),
    ],
)
def test_valid_state_is_accepted(pairs: Pairs, revision: int) -> None:
    sample_history().verify(pairs, revision)


def lost_write(pairs: Pairs) -> int:
    del pairs["a"]
    return 5


def stale_value(pairs: Pairs) -> int:
    pairs["a"] = ("1", 2)
    return 5


def undone_delete(pairs: Pairs) -> int:
    pairs["c"] = ("3", 4)
    return 5


def phantom_key(pairs: Pairs) -> int:
    pairs["d"] = ("7", 6)
    return 6


def value_of_another_key(pairs: Pairs) -> int:
    pairs["b"] = ("2-0", 3)
    return 5


def wrong_revision(pairs: Pairs) -> int:
    pairs["b"] = ("2-1", 4)
    return 5


def late_write_with_old_revision(pairs: Pairs) -> int:
    pairs["a"] = ("5", 2)
    return 5


def decreased_revision(pairs: Pairs) -> int:
    return 4


@pytest.mark.parametrize(
    "wrong",
    [
        lost_write,
        stale_value,
        undone_delete,
        phantom_key,
        value_of_another_key,
        wrong_revision,
        late_write_with_old_revision,
        decreased_revision,
    ],
)
def test_invalid_state_is_rejected(wrong: Callable[[Pairs], int]) -> None:
    pairs = {"a": ("2-0", 3), "b": ("2-1", 3)}
    revision = wrong(pairs)
    with pytest.raises(AssertionError):
        sample_history().verify(pairs, revision)
