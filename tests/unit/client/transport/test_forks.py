"""A stalled fork. tests/process/client/test_fork.py has the tests that really fork."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.client.transport import forks


@pytest.mark.patches
def test_no_thread_resumes_before_the_spare_threads_exist(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the child would reuse the stack of a thread that is inside gRPC, and crash."""
    fork, started, both_wait = forks._Fork(), threading.Event(), threading.Barrier(2)

    def start_slowly(*_: object) -> None:
        time.sleep(0.1)
        started.set()

    def resume(_: int) -> bool:
        both_wait.wait()
        forks.yield_to_fork()
        return started.is_set()

    monkeypatch.setattr(forks, "FORK_WAIT_S", 0.001)
    monkeypatch.setattr(forks, "_start_idle_threads", start_slowly)
    monkeypatch.setitem(forks._forking, None, fork)
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(resume, range(2))) == [True, True]
