"""Compares three kvstore members with three etcd members, using etcd's own `benchmark` tool.

benchmarks/README.md explains how to build the tool. A full run takes about six minutes.
"""

from __future__ import annotations

import argparse
import contextlib
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.comparison.processes import InvalidRunError, Program, cpu_s, run_tool
from benchmarks.comparison.results import Result, Run
from benchmarks.comparison.session import Session, add_options, run_session
from benchmarks.generator.caller import CallError
from benchmarks.security import Security
from benchmarks.sides import FLAGS, Kind, Leader, Side, StoreError, kinds, version_of
from kvstore.pb import rpc_pb2
from tests.support.servers import Cluster, make_cluster

__all__ = ("BENCHMARK", "ROWS", "module_version", "parse_report")

BENCHMARK = Program(
    "benchmark", "KVSTORE_ETCD_BENCHMARK", "build it as benchmarks/README.md describes"
)

_FLAGS = (*FLAGS, "--bcrypt-cost=4")
"""The tool logs in before it starts its clock. A cheap hash keeps that out of the CPU time too."""
_KEY = "bench/key"
_VALUE_BYTES = 256
_WRITES = ("--key-size=8", f"--val-size={_VALUE_BYTES}", "--key-space-size=10000")
_PUT = ("put", *_WRITES, "--sequential-keys")
_TXN = ("txn-put", *_WRITES)
_MIXED = ("txn-mixed", *_WRITES, "--limit=10", "--rw-ratio=4")
_LARGE_TXN = (*_TXN, "--txn-ops=64")
_LARGE_PUT = ("put", "--key-size=8", "--val-size=512000", "--key-space-size=100")
_RANGE = ("range", _KEY)
_KEEP_ALIVE = ("lease-keepalive",)


@dataclass(frozen=True, slots=True)
class Row:
    name: str
    operation: str
    arguments: tuple[str, ...]
    clients: int
    connections: int
    secure: bool = False
    """Whether it uses TLS and authentication, and all members rather than the leader."""
    all_members: bool = False
    requests_min: int = 4000

    @property
    def title(self) -> str:
        clients = "1 client" if self.clients == 1 else f"{self.clients:,} clients"
        return f"{self.operation}, {clients}{', TLS and authentication' if self.secure else ''}"


ROWS = (
    Row("put-1", "Puts", _PUT, 1, 1, requests_min=200),
    Row("put", "Puts", _PUT, 128, 16),
    Row("put-1000", "Puts", _PUT, 1000, 100),
    Row("range", "Linearizable reads", _RANGE, 128, 16),
    Row("serializable", "Serializable reads", (*_RANGE, "--consistency=s"), 128, 16),
    Row("txn", "Transactions", _TXN, 128, 16),
    Row("txn-mixed", "Short ranges and puts", _MIXED, 128, 16, all_members=True),
    Row("txn-64", "Transactions of 64 puts", _LARGE_TXN, 32, 8, requests_min=200),
    Row("put-512k", "Puts of 512 KB", _LARGE_PUT, 8, 4, requests_min=120),
    Row("keepalive", "Keep-alives", _KEEP_ALIVE, 64, 8),
    Row("secure-put-1", "Puts", _PUT, 1, 1, secure=True, requests_min=200),
    Row("secure-put", "Puts", _PUT, 128, 16, secure=True),
    Row("secure-range", "Linearizable reads", _RANGE, 128, 16, secure=True),
    Row("secure-txn", "Transactions", _TXN, 128, 16, secure=True),
    Row("secure-keepalive", "Keep-alives", _KEEP_ALIVE, 64, 8, secure=True),
)


def parse_report(output: str, total: int) -> tuple[float, float]:
    """Returns the rate and the p99 in ms. Raises InvalidRunError unless all requests succeeded.

    The tool exits with status 0 even if every request failed. For a mixed load, it prints one
    report for the reads and one for the writes.
    """
    report, _, errors = output.partition("Error distribution:")
    if errors:
        raise InvalidRunError(f"benchmark reported errors: {' '.join(errors.split())[:500]}")
    rates = re.findall(r"Requests/sec:\s+(\S+)", report)
    p99s = re.findall(r"\s99% in (\S+) secs", report)
    if not rates or not p99s:
        raise InvalidRunError(f"benchmark printed no rate or no p99: {output[-500:]!r}")
    count = sum(map(int, re.findall(r" \[(\d+)\]\s+\|", report)))
    if count != total:
        raise InvalidRunError(f"benchmark's histogram has {count} of {total} requests")
    return sum(map(float, rates)), 1000 * max(map(float, p99s))


def module_version(binary: bytes) -> str:
    """Returns the version in the tool's Go build information, since it has no --version flag."""
    found = re.search(rb"\n(?:mod|dep)\tgo\.etcd\.io/etcd/v3\tv([\d.]+)\t", binary)
    return found[1].decode() if found else "(unknown version)"


class _Runner:
    """Runs one row against one cluster."""

    def __init__(self, row: Row, side: Side, seconds: int) -> None:
        self._row, self._side, self._seconds = row, side, seconds
        self._rate = 0.0
        self.pids = side.pids()

    def find_leader(self) -> Leader:
        return self._side.find_leader()

    def __call__(self) -> Run:
        """Measures one run. The tool takes a number of requests, so the last rate determines it."""
        warm_up = self._row.requests_min
        try:
            if not self._rate:
                self._rate = self._run(warm_up).value
            run = self._run(max(warm_up, int(self._rate * self._seconds)))
        except CallError as error:
            raise InvalidRunError(str(error)) from None
        finally:
            self._side.disconnect()
        self._rate = run.value
        return run

    def _run(self, total: int) -> Run:
        row, side = self._row, self._side
        command = [
            BENCHMARK.path(), *row.arguments, f"--total={total}", f"--clients={row.clients}",
            f"--conns={row.connections}", "--precise", "--dial-timeout=10s",
        ]  # fmt: skip
        security = side.protection
        if security is None or security.identity is None:
            members = side.cluster.servers if row.all_members else [side.leader]
            command.append(f"--endpoints={','.join(each.endpoint for each in members)}")
        else:
            endpoints = ",".join(f"https://{each.endpoint}" for each in side.cluster.servers)
            command += [
                f"--endpoints={endpoints}",
                f"--cacert={security.authority}",
                f"--cert={security.identity[0]}",
                f"--key={security.identity[1]}",
            ]
            # With --user, the tool logs in before every keep-alive, and so would measure logins.
            # Without it, the certificate identifies the user.
            if row.arguments != _KEEP_ALIVE:
                command.append(f"--user={security.credentials}")
        revision, before = side.revision(), cpu_s(side.pids())
        output = run_tool(command, 60 + 10 * self._seconds)
        used_s = cpu_s(side.pids()) - before
        rate, p99_ms = parse_report(output, total)
        writes = re.search(r"Total Write Ops: (\d+)", output)
        expected = int(writes[1]) if writes else total * row.arguments[0].endswith("put")
        written = side.revision() - revision
        if written != expected:
            raise InvalidRunError(f"the revision advanced by {written}, expected {expected}")
        return Run(rate, 1e6 * used_s / total, p99_ms)


@contextlib.contextmanager
def _running(name: str, cluster: Cluster, security: Security | None) -> Iterator[Side]:
    if security is not None:
        security.prepare(cluster)
    with cluster:
        side = Side(Kind(name, ()), cluster)
        side.protect(security)
        side.settle()
        put = rpc_pb2.PutRequest(key=_KEY.encode(), value=bytes(_VALUE_BYTES))
        side.call(side.leader, "/etcdserverpb.KV/Put", put.SerializeToString())
        side.disconnect()
        yield side


def _measure(session: Session, rows: Sequence[Row], etcd: Kind | None) -> None:
    """Starts new clusters, and measures rows that have the same security settings."""
    with session.scratch() as scratch, contextlib.ExitStack() as stack:
        security = None
        if rows[0].secure:
            # The user is not root, so permissions are checked. The tool's keys are binary.
            security = Security(
                scratch,
                tls=True,
                users=True,
                client_certificates=True,
                allowed=[(b"\0", b"\xff\xff")],
            )
        clusters = {build: session.members(build, scratch, _FLAGS) for build in session.builds}
        if etcd is not None:
            clusters["etcd"] = make_cluster(scratch / "etcd", size=3, argv=etcd.argv, extra=_FLAGS)
            if security is not None:
                etcd.separate_http(clusters["etcd"])
        sides = {
            name: stack.enter_context(_running(name, cluster, security))
            for name, cluster in clusters.items()
        }
        for build in session.builds:
            print(f"{build}: the first leader is process {sides[build].pids()[0]}", flush=True)
        for row in rows:
            runners = {name: _Runner(row, side, session.seconds) for name, side in sides.items()}
            session.measure(Result(row.name, row.title, BENCHMARK.name), runners, runners)


def run(session: Session) -> None:
    tool = BENCHMARK.find()
    if tool is None:
        print(f"skipping the comparison with etcd: {BENCHMARK.missing()}")
        return
    session.document.versions[BENCHMARK.name] = module_version(Path(tool).read_bytes())
    etcd = None
    if not session.alone:
        try:
            _, etcd = kinds()
        except StoreError as error:
            print(f"skipping the comparison with etcd: {error}")
            return
        session.document.versions["etcd"] = ".".join(map(str, version_of(etcd.version())))
    for secure in (False, True):
        if rows := [row for row in ROWS if row.name in session.rows and row.secure == secure]:
            _measure(session, rows, etcd)


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    add_options(parser, [row.name for row in ROWS], seconds=2)
    return run_session("etcd_tool", parser.parse_args(arguments), run)
