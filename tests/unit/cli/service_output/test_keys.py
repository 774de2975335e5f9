"""Tests for parsing terminal input into keys."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.cli.service_output.top_state import Key, TopState, handle_key, parse_keys


@pytest.mark.parametrize(
    ("sent", "keys"),
    [
        ("q", ["q"]),
        ("\x1b[A\x1b[B", [Key.UP, Key.DOWN]),
        ("\x1bOC", [Key.RIGHT]),
        ("\x1b", [Key.ESCAPE]),
        ("\x1b\x1b[D", [Key.ESCAPE, Key.LEFT]),
        ("a\x7f\r", ["a", Key.BACKSPACE, Key.ENTER]),
        ("\x1b[5~x", ["x"]),
        ("\x1b[1;5Cx", ["x"]),
        ("\x01é", ["é"]),
    ],
)
def test_keys(sent: str, keys: list[str]) -> None:
    assert list(parse_keys(sent)) == keys


@pytest.mark.integration
@given(st.text(alphabet=st.sampled_from("\x1b[OABq/r~1;\r\x7f \x00é")))
def test_arbitrary_input_is_handled(sent: str) -> None:
    state = TopState()
    for key in parse_keys(sent):
        state = handle_key(state, key, [])
    assert state.order
