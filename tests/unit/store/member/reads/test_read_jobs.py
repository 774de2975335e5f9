"""Tests for read scheduling: single keys first, round robin between clients, and no abandoned
reads."""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from typing import Any

import pytest

from kvstore.errors import STOPPED, TIMEOUT, TOO_MANY_REQUESTS, EtcdError
from kvstore.store.member import limits
from kvstore.store.member.reads.read_jobs import Read, ReadJobs
from kvstore.store.statemachine import StateMachine, StateView
from tests.unit.store.member.dict_store import DictStore


class Client:
    def __init__(self, peer: str) -> None:
        self.peer = peer
        self.principal = None
        self.deliverable = True


class Reads:
    """Read jobs with configurable durations on a fake clock."""

    def __init__(self) -> None:
        self.now = 0.0
        self.jobs = ReadJobs(lambda: StateMachine(DictStore()), lambda: self.now)
        self.finished: list[str] = []
        self.errors: dict[str, EtcdError] = {}

    def add(
        self,
        name: str,
        client: Client | None = None,
        *,
        slices: int = 1,
        slice_s: float = 1.5 * limits.SLICE_S,
        short: bool = False,
        has_memory: bool = False,
    ) -> None:
        def reading(_view: StateView) -> Iterator[None]:
            for number in range(slices):
                if number:
                    yield
                self.now += slice_s

        def done(_value: Any, error: EtcdError | None) -> None:
            self.finished.append(name)
            if error is not None:
                self.errors[name] = error

        self.jobs.add(Read(reading, done, client, short, has_memory))

    def run(self) -> list[str]:
        while self.jobs.step():
            pass
        assert self.jobs.idle
        return self.finished


@pytest.fixture
def reads() -> Reads:
    return Reads()


def test_a_read_of_one_key_overtakes_ranges(reads: Reads) -> None:
    greedy = Client("greedy")
    for number in range(5):
        reads.add(f"range {number}", greedy)
    reads.jobs.step()
    reads.add("get", Client("other"), slice_s=0, short=True)
    reads.jobs.step()
    assert reads.finished == ["range 0", "get", "range 1"]


def test_a_small_range_does_not_wait_for_a_view(reads: Reads) -> None:
    count = limits.MAX_PINNED_VIEWS + 2
    for number in range(count):
        reads.add(f"large {number}", Client(f"{number}"), slices=100)
    reads.add("small", Client("other"))
    finished = reads.run()
    assert finished[0] == "small"
    assert len(set(finished)) == len(finished) == count + 1
    assert not reads.errors


def test_a_finished_read_is_freed_while_others_are_queued(reads: Reads) -> None:
    """A read refers to its result through its callback."""
    clients = weakref.WeakSet[Client]()
    for number in range(10):
        clients.add(client := Client(f"{number}"))
        reads.add("range", client)
    for _ in range(5):
        reads.jobs.step()
    assert (len(reads.finished), len(clients)) == (5, 5)


def test_single_key_reads_do_not_starve_ranges(reads: Reads) -> None:
    reads.add("range", slices=3)
    for _ in range(3):
        for _ in range(2):
            reads.add("get", short=True)
        reads.jobs.step()
    assert "range" in reads.finished


@pytest.mark.parametrize("short", [False, True])
def test_clients_are_served_round_robin(reads: Reads, short: bool) -> None:
    greedy, modest = Client("greedy"), Client("modest")
    for number in range(100):
        reads.add(f"{number}", greedy, short=short)
    reads.add("a", modest, short=short)
    reads.add("b", modest, short=short)
    assert reads.run()[:5] == ["0", "a", "1", "b", "2"]


@pytest.mark.parametrize("peers", [1, 50])
def test_a_read_that_holds_its_memory_starts_first(reads: Reads, peers: int) -> None:
    for number in range(50):
        reads.add(f"{number}", Client(f"{number % peers}"))
    reads.add("granted", Client(f"{49 % peers}"), has_memory=True)
    assert reads.run()[0] == "granted"


@pytest.mark.parametrize("client", [Client("other"), None], ids=["client", "member"])
@pytest.mark.parametrize("slices", [1, 3])
def test_pages_of_a_read_that_holds_memory_do_not_starve_others(
    reads: Reads, slices: int, client: Client | None
) -> None:
    reads.add("page", has_memory=True)
    reads.add("range", client, slices=slices)
    for _ in range(2 * slices):
        reads.jobs.step()
        reads.add("page", has_memory=True)
    assert "range" in reads.finished


def test_pages_of_different_reads_start_in_order(reads: Reads) -> None:
    for number in range(3):
        reads.add(f"{number}", has_memory=True)
    assert reads.run() == ["0", "1", "2"]


def test_one_client_does_not_hold_all_views(reads: Reads) -> None:
    greedy = Client("greedy")
    for number in range(2 * limits.MAX_PINNED_VIEWS):
        reads.add(f"{number}", greedy, slices=100, slice_s=1e-6)
    for _ in range(10):
        reads.jobs.step()
    reads.add("modest", Client("modest"), slices=2)
    for _ in range(2 * limits.MAX_PINNED_VIEWS):
        reads.jobs.step()
    assert reads.finished == ["modest"]
    assert len(reads.run()) == 2 * limits.MAX_PINNED_VIEWS + 1


@pytest.mark.parametrize("short", [False, True])
def test_abandoned_reads_are_skipped(reads: Reads, short: bool) -> None:
    client = Client("gone")
    for number in range(100):
        reads.add(f"{number}", client, short=short)
    reads.jobs.step()
    client.deliverable = False
    before = reads.now
    assert len(reads.run()) == 100
    assert reads.now == before
    assert reads.errors["99"] is TOO_MANY_REQUESTS


def test_long_read_is_canceled_on_disconnect_or_timeout(reads: Reads) -> None:
    client = Client("leaves")
    reads.add("left", client, slices=10**6)
    reads.add("too long", slices=10**6, slice_s=1)
    reads.jobs.step()
    client.deliverable = False
    reads.run()
    assert reads.errors == {"left": TOO_MANY_REQUESTS, "too long": TIMEOUT}
    assert reads.now < limits.READ_PIN_LIMIT_S + 10


def test_no_read_starts_while_paused_and_all_can_be_abandoned(reads: Reads) -> None:
    reads.add("running", slices=10)
    reads.jobs.step()
    reads.jobs.paused = True
    reads.add("get", short=True)
    reads.add("range")
    reads.jobs.abandon(TIMEOUT, waiting=False)
    assert (reads.finished, reads.jobs.idle, reads.jobs.busy) == (["running"], True, False)
    reads.jobs.abandon(STOPPED)
    assert reads.errors == {"running": TIMEOUT, "get": STOPPED, "range": STOPPED}


@pytest.mark.patches
def test_reads_beyond_the_queue_limit_are_rejected(
    reads: Reads, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.store.member.reads.read_jobs.MAX_WAITING_READS", 2)
    for short in (False, True):
        for number in range(3):
            reads.add(f"{short} {number}", short=short)
    assert reads.finished == ["False 2", "True 2"]
    assert set(reads.errors.values()) == {TOO_MANY_REQUESTS}
