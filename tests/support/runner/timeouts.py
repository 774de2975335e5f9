"""A pytest plugin that makes the limits of pytest-timeout reliable on a busy host."""

from __future__ import annotations

import signal
from collections.abc import Generator

import pytest

SIDE_BY_SIDE_MIN_S = 900
"""The shortest limit while files run in parallel. A test may then get a twentieth of a core."""
REPEAT_S = 10.0


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Extends the limits, which are meant for a test that runs alone."""
    if not config.option.side_by_side:
        return
    extended = pytest.mark.timeout(SIDE_BY_SIDE_MIN_S)
    for item in items:
        marker = item.get_closest_marker("timeout")
        if marker is None or 0 < marker.args[0] < SIDE_BY_SIDE_MIN_S:
            item.add_marker(extended, append=False)


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer() -> Generator[None, object, object]:
    """Repeats the timeout's signal, because an event loop swallows the exception of a callback."""
    result = yield
    signal.setitimer(signal.ITIMER_REAL, signal.getitimer(signal.ITIMER_REAL)[0], REPEAT_S)
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Stops the timer while a failure is formatted, because its signal would crash pytest."""
    timer = signal.setitimer(signal.ITIMER_REAL, 0)
    try:
        return (yield)
    finally:
        signal.setitimer(signal.ITIMER_REAL, *timer)
