"""Runs one of kvstore's benchmarks. `python -m benchmarks NAME --help` lists its options."""

from __future__ import annotations

import argparse
import importlib
import signal
import sys
from typing import NamedTuple

from benchmarks.comparison.processes import InvalidRunError
from benchmarks.sides import StoreError


class Tool(NamedTuple):
    module: str
    """Defines `main(parser, arguments)`. It is imported only when it runs, as some need extras."""
    summary: str


TOOLS = {
    "requests": Tool("requests.main", "common requests, beside Consul, etcd and ZooKeeper"),
    "etcd-tool": Tool("etcd_tool", "the loads of etcd's own `benchmark` tool, beside etcd"),
    "discovery": Tool("discovery.main", "DNS and cached lookups, beside Consul and CoreDNS"),
    "scenarios": Tool("scenarios.main", "watches, failover and puts during snapshots, beside etcd"),
    "expiry": Tool("expiry.main", "the delay from a deadline to its event, beside etcd"),
    "operations": Tool("operations.main", "backups, compaction and catching up, beside etcd"),
    "comparison": Tool("comparison.main", "runs discovery, etcd-tool, scenarios and expiry"),
    "teams": Tool("teams.main", "one team's latency while another floods, beside etcd"),
    "config": Tool("config", "the commands of `kvstore config`, beside `consul kv import`"),
    "million": Tool("million", "memory, startup and heavy requests with a million keys"),
    "learners": Tool("learners", "the leader's CPU time per put with many learners"),
    "audit": Tool("audit", "the CPU time that the audit log adds to a put"),
    "scheduled-backups": Tool("scheduled_backups", "put latency during scheduled backups"),
    "registry": Tool("registry.main", "heartbeats, subscribers and failures of instances"),
    "blocking": Tool("blocking", "the cost of thousands of Consul blocking queries"),
    "eureka": Tool("eureka", "the cost of 1,000 Eureka clients"),
    "xds": Tool("xds", "the delay until proxies have a change, and Envoy's startup"),
    "company": Tool("company.main", "the resource use of a mesh of 1,000 services"),
    "mesh": Tool("mesh", "the latency and memory that sidecars add"),
    "gateway": Tool("gateway", "the latency that the gateway adds"),
    "quotas": Tool("quotas", "the rate of API key and quota checks"),
    "clients": Tool("clients.main", "the Python clients, beside `etcd3` and `aetcd`"),
    "http-clients": Tool("http_clients", "the CPU time that discovery adds to an HTTP request"),
    "summary": Tool("summary", "writes the manual's tables and charts from result files"),
    "pictures": Tool("pictures", "takes the manual's screenshots of the web UI"),
}


def main(arguments: list[str]) -> int | None:
    """Runs the tool that the first argument names, and returns its exit code."""
    listing = "\n".join(f"  {name:19}{tool.summary}" for name, tool in TOOLS.items())
    chooser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        usage="%(prog)s NAME [OPTION ...]",
        description=f"{__doc__}\n\ntools:\n{listing}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    chooser.add_argument("name", choices=TOOLS, metavar="NAME", help="the tool to run")
    name = chooser.parse_args(arguments[:1] or ["--help"]).name
    module = importlib.import_module(f"benchmarks.{TOOLS[name].module}")
    parser = argparse.ArgumentParser(
        prog=f"{chooser.prog} {name}",
        description=module.__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    try:
        return module.main(parser, arguments[1:])
    except (InvalidRunError, StoreError, ValueError) as error:
        print(f"{parser.prog}: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 128 + signal.SIGINT


if __name__ == "__main__":
    # Unwind on SIGTERM, so that the tool stops its servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    sys.exit(main(sys.argv[1:]))
