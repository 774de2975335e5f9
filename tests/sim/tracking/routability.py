"""The simulator's model of which instances receive traffic, independent of the product's code."""

from __future__ import annotations

from collections.abc import Mapping

from tests.sim.tracking.instances import InstanceState

__all__ = ("routable",)


def routable(states: Mapping[str, InstanceState]) -> dict[str, InstanceState]:
    """Returns the routable instances of each service. Keys are `namespace/service/id`."""
    services: dict[str, dict[str, InstanceState]] = {}
    for name, state in states.items():
        if state.routable:
            services.setdefault(name.rpartition("/")[0], {})[name] = state
    result: dict[str, InstanceState] = {}
    for healthy in services.values():
        weighted = {name: state for name, state in healthy.items() if state.weight} or healthy
        live = {name: state for name, state in weighted.items() if not state.stale}
        result |= live if 2 * _weight(live) >= _weight(weighted) else weighted
    return result


def _weight(states: Mapping[str, InstanceState]) -> int:
    return sum(state.weight or 1 for state in states.values())
