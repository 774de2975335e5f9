"""Global test setup: selects the build, and installs the runner and its plugins."""

import gc
import os
import signal
from collections.abc import Generator
from contextlib import nullcontext

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests.support import builds
from tests.support.preloading import preloaded
from tests.support.runner import heap, nightly_seeds, side_by_side

pytest_plugins = (
    "tests.support.runner.cpu_times",
    "tests.support.runner.pauses",
    "tests.support.runner.timeouts",
)

# Must run before any project module is imported.
builds.choose(builds.chosen())
builds.adopt()

preloaded.install()

# With the default of 700 allocations, garbage collection dominates the tests that build large
# object graphs. Members and the CLI raise the threshold too.
gc.set_threshold(50_000)

# Elapsed time is meaningless while other tests run in parallel. Only nightly runs try new examples.
settings.register_profile(
    "repeatable",
    suppress_health_check=[HealthCheck.too_slow],
    deadline=None,
    derandomize=not nightly_seeds.NIGHT,
)
settings.load_profile("repeatable")
if not nightly_seeds.NIGHT:
    # Hypothesis would take constants from all imported modules. That costs seconds in each worker,
    # and a test would get other examples when it runs alone.
    providers._get_local_constants = lambda: providers._local_constants

# A shell's background job ignores SIGINT and its children inherit that, so commands under test
# would miss the signal.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_addoption(parser: pytest.Parser) -> None:
    side_by_side.add_option(parser)


def pytest_configure(config: pytest.Config) -> None:
    if config.option.side_by_side and not config.option.collectonly:
        preloaded.start()


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool | None:
    return side_by_side.run(session)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Runs tests marked `fresh`, and the fixtures they set up, with new interpreters."""
    with preloaded.fresh() if item.get_closest_marker("fresh") else nullcontext():
        return (yield)


def _fail_if_skipped(report):
    """With KVSTORE_REQUIRE_ALL=1, turns a skip into a failure."""
    is_required = os.environ.get("KVSTORE_REQUIRE_ALL") == "1"
    if is_required and report.skipped and not hasattr(report, "wasxfail"):
        report.outcome = "failed"
        report.longrepr = f"{report.longrepr[-1]}, but KVSTORE_REQUIRE_ALL=1 allows no skips"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return _fail_if_skipped((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return _fail_if_skipped((yield))


def pytest_collection_finish() -> None:
    """The collected tests and their imports last for the whole run, and all workers share them."""
    heap.freeze()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Omits tests marked `patches` on the compiled build, where calls cannot be monkeypatched."""
    from kvstore.base.versions import build

    if build() == "compiled":
        config.hook.pytest_deselected(
            items=[it for it in items if it.get_closest_marker("patches")]
        )
        items[:] = [it for it in items if not it.get_closest_marker("patches")]
