"""Runs wrk and dnsperf, and parses their output."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.comparison.processes import InvalidRunError, Program, run_tool

__all__ = ("DNSPERF", "WRK", "Summary", "dnsperf", "parse_dnsperf", "parse_wrk", "wrk")

WRK = Program("wrk", "KVSTORE_WRK", "run apt-get install wrk")
DNSPERF = Program("dnsperf", "KVSTORE_DNSPERF", "run apt-get install dnsperf", "-h")

_MILLISECONDS = {"us": 0.001, "ms": 1.0, "s": 1000.0}
_BYTES = {"B": 1, "KB": 2**10, "MB": 2**20, "GB": 2**30}


@dataclass(frozen=True, slots=True)
class Summary:
    """What a tool reported about a run without errors."""

    count: int
    rate: float
    response_bytes: float
    p99_ms: float | None = None


def wrk(port: int, script: str, arguments: Sequence[object], clients: int, seconds: int) -> Summary:
    """Runs one thread of wrk with a script in this directory. Raises InvalidRunError."""
    command = [
        WRK.path(), "--threads=1", f"--connections={clients}", f"--duration={seconds}s",
        "--timeout=10s", "--latency", f"--script={Path(__file__).with_name(script)}",
        f"http://127.0.0.1:{port}", "--", *map(str, arguments),
    ]  # fmt: skip
    return parse_wrk(run_tool(command, seconds + 30))


def dnsperf(port: int, queries: Path, outstanding: int, seconds: int | None) -> Summary:
    """Sends the queries for `seconds`, or once each. Raises InvalidRunError.

    Without EDNS (-e), Consul would return only three of the records.
    """
    limit = ["-n", "1"] if seconds is None else ["-l", str(seconds)]
    command = [
        DNSPERF.path(), "-s", "127.0.0.1", "-p", str(port), "-d", str(queries), "-e",
        "-q", str(outstanding), *limit,
    ]  # fmt: skip
    return parse_dnsperf(run_tool(command, (seconds or 0) + 60))


def _find(pattern: str, output: str) -> re.Match[str]:
    found = re.search(pattern, output)
    if found is None:
        raise InvalidRunError(f"the tool's output does not match {pattern!r}: {output[-500:]!r}")
    return found


def parse_wrk(output: str) -> Summary:
    """Parses the output of `wrk --latency`. Raises InvalidRunError if a request failed."""
    if errors := re.findall(r"(?:Socket errors|Non-2xx or 3xx responses): .*", output):
        raise InvalidRunError(f"wrk reported {'; '.join(errors)}")
    total = _find(r"(\d+) requests in \S+, ([\d.]+)([KMG]?B) read", output)
    count = int(total[1])
    if not count:
        raise InvalidRunError("wrk completed no request")
    p99 = _find(r"99%\s+([\d.]+)(us|ms|s)", output)
    return Summary(
        count,
        float(_find(r"Requests/sec:\s+([\d.]+)", output)[1]),
        float(total[2]) * _BYTES[total[3]] / count,
        float(p99[1]) * _MILLISECONDS[p99[2]],
    )


def parse_dnsperf(output: str) -> Summary:
    """Parses dnsperf's output. Raises InvalidRunError if a query was lost or failed."""
    if lost := int(_find(r"Queries lost:\s+(\d+)", output)[1]):
        raise InvalidRunError(f"dnsperf reported lost queries: {lost}")
    count = int(_find(r"Queries completed:\s+(\d+)", output)[1])
    codes = _find(r"Response codes: *(.*)", output)[1]
    if not count or not codes.startswith(f"NOERROR {count} "):
        raise InvalidRunError(f"dnsperf reported the response codes {codes!r}")
    return Summary(
        count,
        float(_find(r"Queries per second:\s+([\d.]+)", output)[1]),
        float(_find(r"Average packet size:.*response (\d+)", output)[1]),
    )
