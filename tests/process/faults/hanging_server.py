"""A server whose disk or event loop hangs while a marker file exists.

Run it as `python hanging_server.py serve …` with HANG=PATH. `PATH.disk` blocks every file sync.
`PATH.loop` blocks the event loop, like a read from a detached volume, and `PATH.busy` keeps it
computing. `MAX_CHECKS` sets the watchdog's limit, as a number of checks.
"""

from __future__ import annotations

import os
import sys
import time

from kvstore.cli.main import main
from kvstore.server import watchdog
from kvstore.store.member.loop import MemberLoop
from kvstore.store.storage.disk import OsFile

HANG = os.environ["HANG"]


def wait_for(what: str) -> None:
    while os.path.exists(f"{HANG}.{what}"):
        time.sleep(0.02)


def hang() -> None:
    sync, tick = OsFile.datasync, MemberLoop._tick

    def datasync(self: OsFile) -> None:
        wait_for("disk")
        sync(self)

    def ticks(self: MemberLoop) -> None:
        wait_for("loop")
        while os.path.exists(f"{HANG}.busy"):
            sum(range(10_000))
        tick(self)

    OsFile.datasync = datasync  # type: ignore[method-assign]
    MemberLoop._tick = ticks  # type: ignore[method-assign]
    if max_checks := int(os.environ.get("MAX_CHECKS", "0")):
        watchdog.LOOP_TIMEOUT_CHECKS = max_checks  # type: ignore[misc]
        watchdog.SHUTDOWN_TIMEOUT_CHECKS = max_checks  # type: ignore[misc]


if __name__ == "__main__":
    hang()
    sys.argv[0] = "kvstore"
    main()
