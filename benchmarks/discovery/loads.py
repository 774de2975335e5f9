"""One run of each load that wrk or dnsperf generates. All raise InvalidRunError."""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path

from benchmarks.comparison.processes import cpu_s
from benchmarks.comparison.results import Run
from benchmarks.discovery.background import checked
from benchmarks.discovery.catalog import name_of
from benchmarks.discovery.contenders import Contender
from benchmarks.discovery.tools import Summary, dnsperf, wrk

__all__ = ("dns_lookups", "health_lookups")

_READERS = 32


def _measured(contender: Contender, tool: Callable[[], Summary]) -> Run:
    """Runs the tool, and returns its figures."""
    before = cpu_s(contender.pids)
    done = tool()
    cpu_us = 1e6 * (cpu_s(contender.pids) - before) / done.count
    return Run(done.rate, cpu_us, done.p99_ms, done.response_bytes)


def health_lookups(contender: Contender, scratch: Path, seconds: int, *, churn: bool) -> Run:
    """Looks up the healthy instances of every service in turn."""
    services = contender.catalog.services
    paths = scratch / "paths"
    paths.write_text("".join(f"{contender.health_path(each)}\n" for each in range(services)))
    load = functools.partial(wrk, contender.http_port, "lookups.lua", [paths], _READERS)
    # Warm up until every name has been requested. Each run of wrk starts with the first one.
    warm_up_s = 1
    while load(warm_up_s).count < services and warm_up_s < 8:
        warm_up_s *= 2
    with checked(contender, [contender.over_http], churn=churn):
        return _measured(contender, lambda: load(seconds))


def dns_lookups(contender: Contender, scratch: Path, seconds: int, *, churn: bool) -> Run:
    """Queries the A and SRV records of every service in turn."""
    names = [f"{name_of(each)}.service.consul" for each in range(contender.catalog.services)]
    queries = scratch / "queries"
    queries.write_text("".join(f"{name} A\n{name} SRV\n" for name in names))
    load = functools.partial(dnsperf, contender.dns_port, queries, _READERS)
    load(None)
    lookups = [functools.partial(contender.over_dns, record_type=each) for each in ("A", "SRV")]
    with checked(contender, lookups, churn=churn):
        return _measured(contender, lambda: load(seconds))
