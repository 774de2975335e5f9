"""Fixtures shared by the front end tests."""

import gc

import pytest

from kvstore.base.memory import MEMORY


@pytest.fixture(scope="module", autouse=True)
def _empty_account() -> None:
    """Isolates each module from the process-wide account's earlier users.

    A test that closes its event loop in the middle of a request leaves a reservation behind, which
    is released only when the request is garbage collected, if at all.
    """
    if any(share.used_bytes for share in MEMORY.shares):
        gc.collect()
        for share in MEMORY.shares:
            share.used_bytes = 0
