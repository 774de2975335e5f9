"""Tests for escaping client-supplied strings for display (see kvstore/base/sanitize.py)."""

from __future__ import annotations

import pytest

from kvstore.base.sanitize import escape_unprintable


@pytest.mark.parametrize(
    ("text", "seen"),
    [
        ("Zoë's key 東京", "Zoë's key 東京"),
        ("\x1b[2J\nall is well", r"\x1b[2J\nall is well"),
        ("\x9b2J", r"\x9b2J"),
        ("invoice\u202egpj.exe", r"invoice\u202egpj.exe"),
        (b"\xff\x00".decode("utf-8", "surrogateescape"), r"\xff\x00"),
    ],
)
def test_terminal_control_characters_are_escaped(text, seen):
    assert escape_unprintable(text) == seen


def test_newlines_and_tabs_can_be_preserved():
    assert escape_unprintable("a\tb\nc\rd", keep="\n\t") == "a\tb\nc\\rd"
