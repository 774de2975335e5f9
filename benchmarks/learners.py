"""Measures the leader's CPU time per put with increasing numbers of learners.

CPU time is reported because, unlike throughput, it barely depends on other load on the host. One
lightweight process simulates all learners.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

from kvstore.client import AsyncClient
from tests.support.servers import Server, make_cluster
from tests.support.traffic import leader_of

VALUE = b"v" * 100
IDLE_S = 3


async def put(endpoint: str, count: int, in_flight: int) -> None:
    """Sends `count` puts, `in_flight` at a time."""
    async with AsyncClient(endpoint) as client:

        async def work(first: int) -> None:
            for number in range(first, count, in_flight):
                await client.put(f"k{number % 1000}", VALUE)

        await asyncio.gather(*map(work, range(in_flight)))


def cpu_s(server: Server) -> float:
    """Returns the CPU time that a member has used."""
    assert server.process is not None
    fields = Path(f"/proc/{server.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@contextmanager
def learners_of(endpoint: str, count: int) -> Iterator[None]:
    """Runs a process that simulates `count` learners."""
    command = [sys.executable, "-m", "tests.support.fake_learners", endpoint, str(count)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as players:
        assert players.stdout is not None
        assert players.stdout.readline() == "ready\n", "the learners did not start"
        yield
        players.communicate()


def measure(count: int, flags: argparse.Namespace) -> None:
    """Measures a cluster with `count` learners and prints the result."""
    extra = (f"--max-learners={max(count, 1)}",)
    with (
        tempfile.TemporaryDirectory() as directory,
        make_cluster(Path(directory), size=flags.voters, extra=extra) as cluster,
    ):
        leader = leader_of(cluster)
        asyncio.run(put(leader.endpoint, 2_000, flags.in_flight))
        with learners_of(leader.endpoint, count) if count else nullcontext():
            before = cpu_s(leader)
            time.sleep(IDLE_S)
            idle = (cpu_s(leader) - before) / IDLE_S
            before, began = cpu_s(leader), time.perf_counter()
            asyncio.run(put(leader.endpoint, flags.puts, flags.in_flight))
            took_s = time.perf_counter() - began
            used_s = cpu_s(leader) - before
            assert leader_of(cluster) is leader, "the leader changed during the run"
    print(
        f"{count} learners: {used_s / flags.puts * 1000000.0:.0f} µs of leader CPU time per put, "
        f"{used_s / took_s:.0%} of a core at {flags.puts / took_s:,.0f} puts/s, {idle:.1%} when "
        "idle",
        flush=True,
    )


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    """Prints a line for each number of learners."""
    parser.add_argument(
        "--learners", default="0,10,30,100", help="comma-separated numbers of learners to measure"
    )
    parser.add_argument("--puts", type=int, default=20_000)
    parser.add_argument("--in-flight", type=int, default=128)
    parser.add_argument("--voters", type=int, default=3)
    flags = parser.parse_args(arguments)
    for count in map(int, flags.learners.split(",")):
        measure(count, flags)
