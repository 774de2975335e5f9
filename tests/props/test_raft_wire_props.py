"""Any input parses as a message that round-trips, or raises WireError."""

from __future__ import annotations

from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from raft.errors import WireError
from raft.messages import from_wire, to_wire
from tests.props.example_counts import examples

LEAF = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-2, 2**65),
    st.binary(max_size=12),
    st.sampled_from(["", "a", "\0é"]),  # `st.text` takes seconds to build its Unicode table
    st.floats(),
)
VALUE = st.recursive(LEAF, lambda inner: st.lists(inner, max_size=5), max_leaves=12)
NUMBERS = st.integers(0, 4)
ENTRY = st.tuples(NUMBERS, NUMBERS, st.integers(0, 2), st.binary(max_size=3))
NEARLY = st.tuples(
    st.integers(0, 15),
    st.integers(0, 2),
    st.integers(0, 2),
    NUMBERS,
).flatmap(
    lambda head: st.lists(
        st.one_of(
            NUMBERS, st.booleans(), st.binary(max_size=3), st.lists(ENTRY, max_size=3), VALUE
        ),
        max_size=4,
    ).map(lambda rest: [*head, *rest])
)


@examples(40)
@given(st.one_of(VALUE, NEARLY))
def test_arbitrary_input_parses_or_raises_wire_error(wire: Any) -> None:
    try:
        message = from_wire(wire)
    except WireError:
        return
    assert from_wire(to_wire(message)) == message
