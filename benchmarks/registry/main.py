"""Measures the service registry against its targets, on a local three-member cluster.

    python -m benchmarks registry                             # everything, about 10 minutes
    python -m benchmarks registry --only heartbeats vanish
    python -m benchmarks registry --scale 0.01                # a hundredth of the instances

Prints one result per line, with "pass" or "MISS" if it has a target. The exit code is 1 if a target
was missed. The clients run in this process and compete with the members for CPU.
"""

from __future__ import annotations

import argparse

from benchmarks.registry.command import Work, add_options, run_measurements
from benchmarks.registry.lifecycle import crash, quorum, stop
from benchmarks.registry.scale import heartbeats, subscribers, vanish

_MEASUREMENTS = {
    "heartbeats": heartbeats,
    "vanish": vanish,
    "subscribers": subscribers,
    "crash": crash,
    "quorum": quorum,
    "stop": stop,
}


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    add_options(parser, _MEASUREMENTS)
    options = parser.parse_args(arguments)

    def work(name: str) -> Work:
        return lambda notes, scratch: _MEASUREMENTS[name](notes, scratch, options.scale)

    return run_measurements(options, {name: work(name) for name in options.only})
