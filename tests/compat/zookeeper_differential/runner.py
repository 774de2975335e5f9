"""Starts both servers, runs scenarios and rounds against each, and compares the transcripts."""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import zip_longest
from pathlib import Path

from tests.compat.zookeeper_differential.scenarios import SCENARIOS, SECURED_SCENARIOS
from tests.compat.zookeeper_differential.transcript import Transcript
from tests.compat.zookeeper_differential.workload import Round
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.zookeeper.real import SMALL_JVM, real_zookeeper
from tests.support.zookeeper.security import Security

ROUND_OPERATIONS = 500
CONCURRENT_ROUNDS = 32
CONTEXT_LINES = 8

Script = Callable[[Transcript], None]


@contextmanager
def zookeeper(
    directory: Path, size: int = 1, security: Security | None = None
) -> Iterator[Sequence[int]]:
    """Runs ZooKeeper and yields its client ports. With `security`, `size` must be 1."""
    options = [*SMALL_JVM, "-Dznode.container.checkIntervalMs=200"]
    settings = {"authProvider.1": "org.apache.zookeeper.server.auth.SASLAuthenticationProvider"}
    (tls_port,) = free_ports(1)
    if security:
        assert size == 1, "a secured ZooKeeper runs as a single server"
        options += security.server_options()
        settings |= {"secureClientPort": str(tls_port), "secureClientPortAddress": "127.0.0.1"}
    with real_zookeeper(directory, size, settings=settings, jvm_options=options) as ensemble:
        if security:
            security.tls_ports[ensemble.ports[0]] = tls_port
        yield ensemble.ports


@contextmanager
def kvstore(
    directory: Path, size: int = 1, security: Security | None = None
) -> Iterator[Sequence[int]]:
    """Runs a cluster and yields its ZooKeeper ports."""
    cluster, ports = make_cluster(directory, size=size), free_ports(size)
    for server, port in zip(cluster.servers, ports, strict=True):
        server.extra = (f"--listen-zookeeper=127.0.0.1:{port}",)
        if security:
            server.extra = tuple(security.flags(port, *free_ports(1)))
    with cluster:
        yield ports


def random_round(seed: int, number: int, operations: int = ROUND_OPERATIONS) -> Script:
    return lambda transcript: Round(transcript, seed, number).run(operations)


def record(script: Script, ports: Sequence[int], security: Security | None = None) -> Transcript:
    transcript = Transcript(ports, security)
    try:
        script(transcript)
    except (OSError, struct.error, LookupError, AssertionError) as error:
        transcript.failure = repr(error)
        transcript.note(f"failed: {error!r}")
    finally:
        transcript.close()
    return transcript


def first_difference(expected: Sequence[str], actual: Sequence[str]) -> str | None:
    """Describes the first line that differs, after the lines that lead up to it."""
    for index, (left, right) in enumerate(zip_longest(expected, actual)):
        if left != right:
            context = [f"  {line}" for line in expected[max(0, index - CONTEXT_LINES) : index]]
            return "\n".join([*context, f"ZooKeeper: {left}", f"kvstore:   {right}"])
    return None


@dataclass
class Report:
    counts: Counter[tuple[str, str]] = field(default_factory=Counter)
    """Requests by operation and result, and watch events by type, of the identical scripts."""
    differences: dict[str, str] = field(default_factory=dict)
    interrupted: bool = False
    """Whether Ctrl-C ended the run. The report then covers the rounds that had finished."""

    @property
    def operations(self) -> int:
        return sum(count for (name, _), count in self.counts.items() if name != "watch event")


def compare(
    reference: Sequence[int],
    subject: Sequence[int],
    operations: int,
    seed: int,
    *,
    scenarios: bool = True,
    security: Security | None = None,
) -> Report:
    """Compares two empty servers or clusters, given their ports."""
    report = Report()
    # The same layout on both sides, so that the rounds choose the same operations.
    reference = [reference[index % len(reference)] for index in range(len(subject))]

    def run(name: str, script: Script) -> tuple[str, Transcript, str | None]:
        expected, actual = record(script, reference, security), record(script, subject, security)
        return name, actual, first_difference(expected.lines, actual.lines) or expected.failure

    scripts = SECURED_SCENARIOS if security else SCENARIOS
    results = [run(*item) for item in scripts.items()] if scenarios else []
    numbers = range(-(-operations // ROUND_OPERATIONS))
    with ThreadPoolExecutor(CONCURRENT_ROUNDS) as pool:
        try:
            for result in pool.map(lambda n: run(f"round {n}", random_round(seed, n)), numbers):
                results.append(result)  # noqa: PERF402
        except KeyboardInterrupt:
            report.interrupted = True
            pool.shutdown(cancel_futures=True)
    for name, transcript, difference in results:
        if difference is None:
            report.counts += transcript.counts
        else:
            report.differences[name] = difference
    return report
