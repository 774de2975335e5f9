"""Measures the resource use and change propagation of a large mesh on three local members.

    python -m benchmarks company                              # about 5 minutes
    python -m benchmarks company --scale 0.01                 # a quick check
    python -m benchmarks company --proxies 10000 --only drains

Scale 1 has 1,000 services with 20 instances each, 200 mesh resources, 1,000 proxies and 1,000
proxyless gRPC clients. Every xDS client calls `service-0` and four other services, and the
instances send heartbeats. The simulated clients compete with the members for CPU, so compare CPU
times rather than latencies.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from benchmarks.company.client_pool import run_clients
from benchmarks.company.measurements import MEASUREMENTS, Scenario
from benchmarks.company.topology import Company, apply, manifest
from benchmarks.registry.command import add_options, run_measurements
from benchmarks.registry.harness import Report, memory_mb, start

_INSTANCES = 20


async def measure(notes: Report, options: argparse.Namespace, directory: Path) -> None:
    """Registers the instances, connects the xDS clients, and runs the measurements."""
    services = max(3, round(1_000 * options.scale))
    proxies = options.proxies or max(3, round(1_000 * options.scale))
    programs = options.programs or max(3, round(1_000 * options.scale))
    async with start(directory) as stage:
        endpoints = [server.endpoint for server in stage.servers]
        company = Company(endpoints, services, _INSTANCES)
        try:
            took = await company.crowd.register_all()
            notes.record("instances", company.crowd.size)
            notes.record("instances: registrations/s", round(company.crowd.size / took))
            await apply(stage.apis[0], manifest(max(2, round(200 * options.scale))))
            ports = [server.client_port for server in stage.servers]
            async with run_clients(
                ports, services, proxies, programs, options.processes
            ) as clients:
                scenario = Scenario(notes, stage, company, clients, options.rounds, directory)
                before = sum(map(memory_mb, scenario.pids))
                with scenario.cost("xDS clients connect", clients.count):
                    await clients.command("complete")
                notes.record("xDS clients", clients.count)
                grown = 1024 * (sum(map(memory_mb, scenario.pids)) - before)
                notes.record(
                    "xDS clients: member memory per client, KB", round(grown / clients.count)
                )
                for name in options.only:
                    await MEASUREMENTS[name](scenario)
                notes.record("CPU of the xDS client processes, s", round(clients.cpu_s, 1))
            company.crowd.check()
            notes.check("instances lost", len(company.lost), not company.lost, "none")
        finally:
            await company.crowd.close()


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    add_options(parser, MEASUREMENTS)
    parser.add_argument("--proxies", type=int, help="number of proxies (overrides --scale)")
    parser.add_argument(
        "--programs", type=int, help="number of proxyless gRPC clients (overrides --scale)"
    )
    parser.add_argument("--rounds", type=int, default=20, help="number of changes of each kind")
    parser.add_argument(
        "--processes", type=int, default=1, help="number of processes for the simulated xDS clients"
    )
    options = parser.parse_args(arguments)
    return run_measurements(options, {"company": lambda notes, at: measure(notes, options, at)})
