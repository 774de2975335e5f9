"""Scenarios that exit with a client in various states. None of them may hang.

    python -m tests.process.client.exit_child ENDPOINT

Each input line has the form "SCENARIO TIMES" and produces a JSON line with the exit codes of that
many runs. Runs are forked to avoid import time, and exit through the interpreter's normal shutdown.
A run that hangs prints its stack to stderr, is killed after a few seconds, and cancels the
remaining runs of that line.
"""

from __future__ import annotations

import asyncio
import faulthandler
import io
import json
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any

from kvstore.client import AsyncClient, AsyncWatch, Client, Watch, WatchResponse
from tests.support.time_limits import within_s

HANGS_AFTER_S = round(within_s(8))
SCENARIOS: dict[str, Callable[[], None]] = {}
RETAINED: list[Any] = []
"""Objects that stay referenced until the interpreter exits."""


def scenario(body: Callable[[], None]) -> Callable[[], None]:
    SCENARIOS[body.__name__] = body
    return body


def keep(*what: Any) -> Any:
    RETAINED.extend(what)
    return what[0]


def client() -> Client:
    return Client(sys.argv[1])


def watching(of: Client) -> Watch:
    """Returns a watch that has received an event."""
    watch = of.watch("exit/", prefix=True)
    of.put("exit/key", "")
    next(watch)
    return watch


# Clean and unclean shutdowns.


@scenario
def closes_all() -> None:
    with client() as mine, watching(mine):
        pass


@scenario
def closes_the_watch() -> None:
    keep(watching(keep(client()))).cancel()


@scenario
def closes_the_client() -> None:
    mine = keep(client())
    keep(watching(mine))
    mine.close()


@scenario
def closes_nothing() -> None:
    keep(watching(keep(client())))


@scenario
def forgets_everything() -> None:
    watching(client())


@scenario
def raises() -> None:
    watching(client())
    raise RuntimeError("intentional failure")


@scenario
def calls_exit() -> None:
    keep(watching(keep(client())))
    sys.exit(3)


@scenario
def iterates_in_a_thread() -> None:
    watch = watching(keep(client()))
    threading.Thread(target=lambda: list(watch), daemon=True).start()


@scenario
def works_in_threads() -> None:
    mine = keep(client())
    watch, seen = watching(mine), threading.Event()

    def write() -> None:
        while True:
            mine.put("exit/key", "")

    def read() -> None:
        for _ in watch:
            seen.set()

    for work in (read, write):
        threading.Thread(target=work, daemon=True).start()
    seen.wait()


# Objects that the interpreter finalizes after it has killed the threads.


def resumed_never(open_one: Callable[[Client], AbstractContextManager[Any]]) -> None:
    def generator() -> Iterator[Any]:
        with client() as mine, open_one(mine) as it:
            yield it

    next(keep(generator()))


@scenario
def leaves_a_watch_to_the_end() -> None:
    resumed_never(watching)


@scenario
def raises_out_of_a_loop() -> None:
    def changes() -> Iterator[WatchResponse]:
        with client() as mine, mine.watch("exit/", prefix=True) as watch:
            mine.put("exit/key", "")
            yield from watch

    mine = changes()
    for _ in mine:
        raise RuntimeError("intentional failure")


@scenario
def leaves_a_lease_to_the_end() -> None:
    resumed_never(lambda mine: mine.lease(5))


@scenario
def leaves_a_lock_to_the_end() -> None:
    resumed_never(lambda mine: mine.lock(f"exit/{os.getpid()}"))


@scenario
def leaves_a_tree_to_the_end() -> None:
    resumed_never(lambda mine: mine.tree_cache("exit/"))


@scenario
def leaves_a_registration_to_the_end() -> None:
    resumed_never(lambda mine: mine.registry.register("exit", port=1, address="127.0.0.1"))


@scenario
def leaves_a_resolver_to_the_end() -> None:
    resumed_never(lambda mine: mine.registry.resolver("exit").wait_ready(5))


@scenario
def leaves_a_registry_watch_to_the_end() -> None:
    resumed_never(lambda mine: mine.registry.watch("exit"))


@scenario
def observes_an_election() -> None:
    mine = keep(client())
    mine.election(f"exit/{os.getpid()}").campaign("me")
    next(keep(mine.election(f"exit/{os.getpid()}").observe()))


@scenario
def leaves_streams_of_heartbeats() -> None:
    mine = keep(client())
    streams = [keep(mine.registry.heartbeat_stream([[1]] * 3)) for _ in range(8)]
    threads = [threading.Thread(target=next, args=(each,)) for each in streams]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


@scenario
def breaks_a_snapshot_off() -> None:
    class Full(io.BytesIO):
        def write(self, data: Any) -> int:
            raise OSError("no space")

    try:
        keep(client()).snapshot(Full())
    except OSError as error:
        keep(error)


class Owner:
    """An object that cleans up in its finalizer."""

    def __init__(self) -> None:
        self.client = client()
        self.watch = watching(self.client)

    def __del__(self) -> None:
        self.watch.cancel()
        self.client.close()


@scenario
def closes_in_a_finalizer() -> None:
    keep(Owner())


@scenario
def writes_in_a_finalizer() -> None:
    """Without client threads, a call from a finalizer works like any other."""

    class Writer:
        def __init__(self) -> None:
            self.client = client()
            self.client.put("exit/writer", "")

        def __del__(self) -> None:
            if self.client.delete("exit/writer").deleted == 1:
                os._exit(4)

    keep(Writer())


# The asyncio client.


async def awaited() -> tuple[AsyncClient, AsyncWatch]:
    mine = AsyncClient(sys.argv[1])
    watch = await mine.watch("exit/", prefix=True)
    await mine.put("exit/key", "")
    await anext(watch)
    return keep(mine, watch), watch


@scenario
def awaits_and_closes_the_watch() -> None:
    async def main() -> None:
        _mine, watch = await awaited()
        await watch.cancel()

    asyncio.run(main())


@scenario
def awaits_and_closes_nothing() -> None:
    asyncio.run(awaited())


@scenario
def awaits_in_a_thread() -> None:
    begun = threading.Event()

    async def main() -> None:
        _mine, watch = await awaited()
        begun.set()
        async for _ in watch:
            pass

    threading.Thread(target=lambda: asyncio.run(main()), daemon=True).start()
    begun.wait()


def fork(times: int) -> bool:
    """Forks the runs in sequence. Returns True in a child, and False in the parent at the end."""
    codes = []
    for _ in range(times):
        process = os.fork()
        if process == 0:
            faulthandler.dump_traceback_later(HANGS_AFTER_S - 1)
            signal.alarm(HANGS_AFTER_S)
            return True
        codes.append(os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]))
        if codes[-1] < 0:
            break
    print(json.dumps(codes), flush=True)
    return False


def next_scenario() -> Callable[[], None] | None:
    """Returns the scenario to run in a child, or None in the parent at the end of the input."""
    for line in sys.stdin:
        name, times = line.split()
        if fork(int(times)):
            return SCENARIOS[name]
    return None


if __name__ == "__main__" and (body := next_scenario()) is not None:
    body()
