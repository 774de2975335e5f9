"""Fixtures: a clock that the test drives, and both clients on it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from kvstore.client import Client
from tests.support.client.bridge import BridgedClient
from tests.support.client.clock import Clock, clock

__all__ = ("clock",)


@pytest.fixture(params=["blocking", "asyncio"])
def client_type(request: pytest.FixtureRequest, clock: Clock) -> Callable[..., Any]:
    """Runs the test with the blocking client, and with the asyncio client behind a bridge."""
    bridged = partial(BridgedClient, new_loop=clock.new_loop)
    return Client if request.param == "blocking" else bridged
