"""A canceled waiter leaves a lock's queue at a cost that does not depend on the queue's length."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from kvstore.frontends.grpc.services.queue import QueuePosition
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.txn_outline import outline_of


@pytest.mark.parametrize("value", [None, b"candidate"])
def test_the_usual_undo_examines_no_range(value):
    submitted = []
    store = SimpleNamespace(submit_undo=lambda request, otherwise=None: submitted.append(request))
    QueuePosition(store, b"queue", 7, value)._undo()
    (request,) = submitted
    outline = outline_of(CommandKind.TXN, request.SerializeToString())
    assert outline is not None, "a transaction that compares a range must be measured"
    assert (outline.range_reads, outline.range_deletes) == ([], [])
