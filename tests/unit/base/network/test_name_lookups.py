"""Tests the sharing and the limits of lookups. `tests/process/name_cases.py` tests their users."""

from __future__ import annotations

import os
import socket
import threading
from types import SimpleNamespace

import pytest

from kvstore.base.network import name_lookups
from kvstore.base.network.name_lookups import LOOKUPS, LookupExecutor, is_name
from tests.support.time_limits import until, within_s


class Resolver:
    """Hangs until released. Later lookups return `address` at once, if it is set."""

    def __init__(self):
        self.lookups, self.address, self.released, self.now = [], "", threading.Event(), 0.0

    def __call__(self, name):
        address = self.address
        self.lookups.append(name)
        return address or (self.released.wait() and "late")


@pytest.fixture
def resolver(monkeypatch):
    resolver = Resolver()
    monkeypatch.setattr(name_lookups, "time", SimpleNamespace(monotonic=lambda: resolver.now))
    before = set(threading.enumerate())
    yield resolver
    resolver.released.set()
    for thread in set(threading.enumerate()) - before:
        thread.join()


def test_callers_that_give_up_leave_few_lookups_and_share_a_slow_result(resolver):
    executor, before = LookupExecutor(), set(threading.enumerate())
    for resolver.now in range(100):
        last = executor.submit(resolver, "slow")
        last.cancel()
    assert len(set(threading.enumerate()) - before) == 4
    resolver.released.set()
    assert last.result(within_s(1)) == "late"


def test_name_that_is_back_does_not_wait_for_its_hanging_lookup(resolver):
    executor = LookupExecutor()
    first = executor.submit(resolver, "name")
    until(lambda: resolver.lookups)
    resolver.address, resolver.now = "new", 1.0
    assert executor.submit(resolver, "name").result(within_s(1)) == "new"
    assert first.result() == "new"
    resolver.address = "newer"
    assert executor.submit(resolver, "name").result(within_s(1)) == "newer"


def test_limit_rejects_only_further_names_and_only_while_it_is_reached(resolver):
    executor = LookupExecutor(names_max=1)
    first = executor.submit(resolver, "first")
    with pytest.raises(socket.gaierror, match="too many lookups"):
        executor.submit(resolver, "second")
    assert executor.submit(resolver, "first") is first
    resolver.released.set()
    first.result(within_s(1))
    assert executor.submit(resolver, "second").result(within_s(1)) == "late"


def test_lookup_without_a_thread_fails_and_leaves_nothing_behind(resolver, monkeypatch):
    def start(_):
        raise RuntimeError("can't start new thread")

    executor, resolver.address = LookupExecutor(), "found"
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", start)
        with pytest.raises(OSError, match="new thread"):
            executor.submit(resolver, "name")
    assert executor.submit(resolver, "name").result(within_s(1)) == "found"


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_does_not_wait_for_its_parents_lookup(resolver):
    LOOKUPS.submit(resolver, "name")
    until(lambda: resolver.lookups)
    resolver.address = "found"
    if not (child := os.fork()):
        try:
            os._exit(LOOKUPS.submit(resolver, "name").result(within_s(1)) != "found")
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0


def test_only_plain_ip_addresses_bypass_the_resolver():
    assert not any(map(is_name, ("10.0.0.1", "::1", "::ffff:10.0.0.1")))
    assert all(map(is_name, ("db", "127.1", "fe80::1%lo", "::1%]@other#")))
