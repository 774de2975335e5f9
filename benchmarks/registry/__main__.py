"""Measures the service registry against its targets, on a local three-member cluster.

    python -m benchmarks.registry                             # everything, about 10 minutes
    python -m benchmarks.registry --only heartbeats vanish
    python -m benchmarks.registry --scale 0.01                # a hundredth of the instances

Prints one result per line, with "pass" or "MISS" if it has a target. The exit code is 1 if a target
was missed. The clients run in this process and compete with the members for CPU.
"""

from __future__ import annotations

import sys

from benchmarks.registry.command import Work, parser, run_measurements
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


def main() -> int:
    options = parser("benchmarks.registry", __doc__, _MEASUREMENTS).parse_args()

    def work(name: str) -> Work:
        return lambda notes, scratch: _MEASUREMENTS[name](notes, scratch, options.scale)

    return run_measurements(options, {name: work(name) for name in options.only})


if __name__ == "__main__":
    sys.exit(main())
