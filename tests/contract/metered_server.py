"""A server that records the most work that its event loop has done without running its timers.

Run it as `python -m tests.contract.metered_server serve …` with METER=PATH. The file holds a
`Meter`. Nothing that is compiled is patched, so it works on both builds.
"""

from __future__ import annotations

import asyncio
import cProfile
import ctypes
import mmap
import os
import sys
import time
from pathlib import Path

from kvstore.cli.main import main
from kvstore.server.watchdog import Watchdog

INTERVAL_S = 0.002


class Meter(ctypes.Structure):
    """Shared with the test, which resets the maxima. Calls are counted while `counts` is set, which
    slows the server down. Calls within compiled code are invisible."""

    _fields_ = (
        ("cpu_s", ctypes.c_double),
        ("calls", ctypes.c_long),
        ("samples", ctypes.c_long),
        ("counts", ctypes.c_bool),
    )


def open_meter(path: Path) -> Meter:
    with path.open("r+b") as file:
        return Meter.from_buffer(mmap.mmap(file.fileno(), 0))


def measure(meter: Meter) -> None:
    loop = asyncio.get_running_loop()
    profile = cProfile.Profile(subcalls=False)  # much faster than a hook written in Python

    def sample(started_s: float) -> None:
        profile.disable()
        now_s = time.thread_time()
        meter.cpu_s = max(meter.cpu_s, now_s - started_s)
        meter.calls = max(meter.calls, sum(each.callcount for each in profile.getstats()))
        profile.clear()
        meter.samples += 1
        loop.call_later(INTERVAL_S, sample, now_s)
        if meter.counts:
            profile.enable()

    sample(time.thread_time())


if __name__ == "__main__":
    start = Watchdog.start

    def start_with_meter(self: Watchdog, stop_requested: asyncio.Event) -> None:
        start(self, stop_requested)
        measure(open_meter(Path(os.environ["METER"])))

    Watchdog.start = start_with_meter  # type: ignore[method-assign]
    sys.argv[0] = "kvstore"
    main()
