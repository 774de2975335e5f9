"""Fixtures shared by the front end tests."""

import gc

import pytest

from kvstore.base.network.request_budget import REQUEST_BUDGET


@pytest.fixture(scope="module", autouse=True)
def _empty_request_budget() -> None:
    """Isolates each module from the process-wide budget's earlier users.

    A test that closes its event loop in the middle of a request leaves a reservation behind, which
    is released only when the request is garbage collected, if at all.
    """
    if REQUEST_BUDGET.bytes:
        gc.collect()
        REQUEST_BUDGET.bytes = 0
