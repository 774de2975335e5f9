"""A stalled fork. tests/process/client/test_fork.py has the tests that really fork."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.client.transport import forks

pytestmark = pytest.mark.patches


@pytest.fixture(autouse=True)
def stalled_fork(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forks, "_STALLED_WAITS", 0)
    monkeypatch.setitem(forks._forking, None, forks._Fork())


def test_no_thread_resumes_before_the_spare_threads_exist(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the child would reuse the stack of a thread that is inside gRPC, and crash."""
    started, both_wait = threading.Event(), threading.Barrier(2)

    def start_slowly(*_: object) -> None:
        time.sleep(0.1)
        started.set()

    def resume(_: int) -> bool:
        both_wait.wait()
        forks.yield_to_fork()
        return started.is_set()

    monkeypatch.setattr(forks, "_start_idle_threads", start_slowly)
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(resume, range(2))) == [True, True]


def test_a_thread_resumes_if_the_one_that_starts_them_waits_for_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A signal handler can interrupt the start of the spare threads, and join a worker."""
    resumed = []

    def join_a_worker(*_: object) -> None:
        (worker := threading.Thread(target=forks.yield_to_fork, daemon=True)).start()
        worker.join(5)
        resumed.append(not worker.is_alive())

    monkeypatch.setattr(forks, "FORK_WAIT_S", 0.01)
    monkeypatch.setattr(forks, "_start_idle_threads", join_a_worker)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(forks.yield_to_fork).result()
    assert resumed == [True, True]
