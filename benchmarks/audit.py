"""Measures the cost of the audit log as the leader's CPU time per put.

A cluster with the log and one without run at the same time, so that other load affects both.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import grpc

from benchmarks import calls
from benchmarks.generator.jobs import Job
from benchmarks.sides import generate
from kvstore.pb import rpc_pb2
from kvstore.testing import Member, TemporaryCluster

__all__ = ("main",)

ROUNDS = 7


def _cpu_us_per_put(member: Member) -> float:
    assert member._process is not None
    done = generate(
        Job(
            kind="unary",
            ports=[int(member.endpoint.rpartition(":")[2])],
            connections=8,
            inflight=256,
            seconds=5.0,
            warmup_s=0.2,
            pids=[member._process.pid],
            methods=[calls.put(256).to_json()],
            keys=100_000,
        )
    )
    if done.failures:
        raise RuntimeError(f"puts failed: {done.failures}")
    return sum(done.server_cpu_s) / done.count * 1e6


def _leader(cluster: TemporaryCluster) -> Member:
    for member in cluster.members:
        with grpc.insecure_channel(member.endpoint) as channel:
            response = channel.unary_unary("/etcdserverpb.Maintenance/Status")(b"")
        status = rpc_pb2.StatusResponse.FromString(response)
        if status.leader == status.header.member_id:
            return member
    raise RuntimeError("the cluster has no leader")


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    parser.add_argument("members", type=int, nargs="?", default=3, help="cluster size (default: 3)")
    size = parser.parse_args(arguments).members
    with ExitStack() as stack:
        path = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "audit.log"
        leaders = [
            _leader(stack.enter_context(TemporaryCluster(size, flags=flags)))
            for flags in ([], [f"--audit-log={path}"])
        ]
        with ThreadPoolExecutor(len(leaders)) as pool:
            rounds = [list(pool.map(_cpu_us_per_put, leaders)) for _ in range(ROUNDS)]
    for off, on in rounds:
        print(f"off {off:.1f} us, on {on:.1f} us")
    loss = statistics.median(1 - off / on for off, on in rounds)
    print(f"median loss of CPU-bound throughput: {loss:.1%}")
