"""The encoding of a batch's items and outcomes."""

from __future__ import annotations

from itertools import product

import msgpack
import pytest

from kvstore.store.statemachine.command import (
    BatchAction,
    BatchFailure,
    BatchItem,
    CommandError,
    batch_payload,
    outcomes_body,
    read_batch,
    read_outcomes,
)

ITEM = BatchItem(b"key", -1, BatchAction.PUT_NEW_LEASE, b"value", 2**63 - 1, 10, "registered")


def test_a_batch_is_plain_msgpack_even_after_one_that_cannot_be_encoded() -> None:
    with pytest.raises(UnicodeEncodeError):
        batch_payload(1, 2, [ITEM._replace(reason="\ud800")])
    payload = batch_payload(1, 2, [ITEM, ITEM])
    assert payload == msgpack.packb([1, 2, [list(ITEM)] * 2])
    time_ms, term, items = read_batch(payload)
    assert (time_ms, term, items, items[0].reason) == (1, 2, [ITEM, ITEM], "registered")


def test_an_item_needs_exactly_its_fields_and_types() -> None:
    invalid: list[object] = [None, [], list(ITEM[:-1]), [*ITEM, ""]]
    for position, value in product(range(len(ITEM)), (None, True, 1, 1.0, b"", "", [])):
        if not isinstance(ITEM[position], type(value)):
            invalid.append([*ITEM[:position], value, *ITEM[position + 1 :]])
    for fields in invalid:
        with pytest.raises(CommandError, match="invalid batch item"):
            read_batch(msgpack.packb([1, 2, [fields]]))


def test_outcomes_are_read_as_they_were_written() -> None:
    outcomes = read_outcomes(outcomes_body([(failure, 7, "") for failure in BatchFailure]))
    for outcome, failure in zip(outcomes, BatchFailure, strict=True):
        assert outcome.failure is failure
        assert outcome.revision == 7
