"""Tests resource-limited regular expressions against Python's `re`."""

from __future__ import annotations

import random
import re
import time

import pytest

from kvstore.extensions.consul.http.filtering import Pattern, PatternError
from tests.support.time_limits import within_s


@pytest.mark.parametrize(
    "text",
    [
        "web",
        "^web-[0-9]+$",
        "a|bc|",
        "(?:a|b)*c",
        "(ab){2,3}c?",
        "a{2}b",
        "[^a-c_]x",
        "[]a]+",
        "[a-]z",
        r"\bweb\b",
        r"\d+\.\d+",
        r"\w\W\s?",
        "(?i)WeB",
        "a.c",
        "x*?y+?",
        r"[\d_]+$",
        "",
    ],
)
def test_matches_agree_with_re(text: str) -> None:
    pattern, own = Pattern(text), re.compile(text, re.ASCII)
    rng = random.Random(text)
    existing = ["", "web", "web-12", "my web 3", "abababc", "aab", "a{,2}", "xyxyy", "1.25", "a]"]
    letters = "abcwex_-. 12]"
    existing += ["".join(rng.choices(letters, k=rng.randrange(8))) for _ in range(300)]
    for each in existing:
        assert pattern.search(each) == bool(own.search(each)), each


def test_invalid_repetition_is_literal() -> None:
    assert Pattern("a{,2}").search("a{,2}")
    assert not Pattern("a{x}").search("aa")


def test_unicode_classes_are_supported() -> None:
    assert Pattern(r"^\p{Lu}[[:alpha:]]").search("Éa")


def test_pathological_patterns_take_bounded_time() -> None:
    started = time.process_time()
    assert not Pattern("(a*)*b").search("a" * 16_000)
    assert not Pattern("[" + "b" * 250 + "]Z").search("a" * 16_000)
    assert not Pattern("(a?){500}a{500}b").search("a" * 4_000)
    assert time.process_time() - started < within_s(1)


@pytest.mark.parametrize(
    "text",
    ["(", ")", "[a", "a\\", "*a", r"\1", "(?=a)", "a{3,1}", "[z-a]", "(" * 60]
    + ["(a{100}){100}", "a{9999}", r"\p{Nonsense}", "[[:nonsense:]]"],
)
def test_invalid_patterns_are_rejected(text: str) -> None:
    with pytest.raises(PatternError):
        Pattern(text)
