"""One run of each load that wrk or dnsperf generates. All raise InvalidRunError."""

from __future__ import annotations

import functools
import json
import uuid
from collections.abc import Callable
from pathlib import Path

from benchmarks.comparison.processes import InvalidRunError, cpu_s
from benchmarks.comparison.results import Run
from benchmarks.discovery.background import checked
from benchmarks.discovery.catalog import INSTANCES, call, name_of
from benchmarks.discovery.contenders import Contender
from benchmarks.discovery.tools import Summary, dnsperf, wrk

__all__ = ("dns_lookups", "health_lookups", "registrations")

_READERS = 32
_WRITERS = 20


def _measured(contender: Contender, tool: Callable[[], Summary]) -> tuple[Run, int]:
    """Runs the tool, and returns the figures and the number of completed requests."""
    before = cpu_s(contender.pids)
    done = tool()
    cpu_us = 1e6 * (cpu_s(contender.pids) - before) / done.count
    return Run(done.rate, cpu_us, done.p99_ms, done.response_bytes), done.count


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
        return _measured(contender, lambda: load(seconds))[0]


def dns_lookups(contender: Contender, scratch: Path, seconds: int, *, churn: bool) -> Run:
    """Queries the A and SRV records of every service in turn."""
    names = [f"{name_of(each)}.service.consul" for each in range(contender.catalog.services)]
    queries = scratch / "queries"
    queries.write_text("".join(f"{name} A\n{name} SRV\n" for name in names))
    load = functools.partial(dnsperf, contender.dns_port, queries, _READERS)
    load(None)
    lookups = [functools.partial(contender.over_dns, record_type=each) for each in ("A", "SRV")]
    with checked(contender, lookups, churn=churn):
        return _measured(contender, lambda: load(seconds))[0]


def registrations(contender: Contender, scratch: Path, seconds: int) -> Run:
    """Registers new instances, each with a check, on the existing nodes. Then counts them."""
    prefix = f"new-{uuid.uuid4().hex[:6]}"
    names = [f"{prefix}-{number}" for number in range(contender.catalog.services)]
    bodies = scratch / "bodies"
    with bodies.open("w") as file:
        for number, name in enumerate(names):
            body = contender.catalog.registration(*divmod(number, INSTANCES))
            body["Service"].update(ID=f"{prefix}-@", Service=name)
            body["Check"].update(CheckID=f"service:{prefix}-@", ServiceID=f"{prefix}-@")
            print(json.dumps(body), file=file)
    port = contender.leader_port
    run, count = _measured(
        contender, lambda: wrk(port, "registrations.lua", [bodies], _WRITERS, seconds)
    )
    stored = sum(
        bool(entry["Checks"])
        for name in names
        for entry in call(port, "GET", f"/v1/health/service/{name}?passing&consistent")[0]
    )
    # Requests that were in flight when wrk stopped may have been stored as well.
    if not count <= stored <= count + _WRITERS:
        raise InvalidRunError(f"{count} registrations succeeded, but {stored} are stored")
    return run
