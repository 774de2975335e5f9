"""Defines which instances receive traffic, for every API, resolver, balancer and proxy. Performs no
I/O.

A lookup first finds the healthy instances that match its filters. Of those, two kinds are on
*standby*, and the rest are *routable*:

1. Instances of weight 0, if any other has a positive weight.
2. Stale instances (self-preservation holds them although they miss their heartbeats), if those that
   still send heartbeats have at least `LIVE_PERCENT_MIN` of the total weight.

A non-empty set of healthy instances therefore always has a routable one. Clients import this
module, so it is not compiled.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, Protocol

LIVE_PERCENT_MIN: Final = 50
"""At this threshold the load on each live instance doubles. Below it, a network fault is the more
likely cause of the missing heartbeats, and the live instances could be overloaded."""


class Candidate(Protocol):
    """A healthy instance, in the server's or the client's representation."""

    @property
    def weight(self) -> int: ...

    @property
    def stale(self) -> bool: ...


class StandbyRule(NamedTuple):
    """Which kinds of instances are on standby in one set of healthy instances."""

    zero_weight: bool = False
    stale: bool = False

    def excludes(self, instance: Candidate) -> bool:
        """Returns whether this instance of the set is on standby."""
        return (self.zero_weight and not instance.weight) or (self.stale and instance.stale)


class Capacity:
    """Running totals over a set of healthy instances, from which its rule follows."""

    __slots__ = ("_live_weight", "_live_zeros", "_weight", "_zeros")

    def __init__(self, healthy: Iterable[Candidate] = ()) -> None:
        self._weight = self._live_weight = self._zeros = self._live_zeros = 0
        for instance in healthy:
            self.add(instance)

    def add(self, instance: Candidate, count: int = 1) -> None:
        """Adds an instance to the set, or removes it if `count` is -1."""
        weight, zeros = count * instance.weight, 0 if instance.weight else count
        self._weight += weight
        self._zeros += zeros
        if not instance.stale:
            self._live_weight += weight
            self._live_zeros += zeros

    def rule(self) -> StandbyRule:
        """Returns the rule for the current set."""
        live, total = self._live_weight, self._weight
        if not total:  # all weights are 0, so they are equal
            live, total = self._live_zeros, self._zeros
        return StandbyRule(
            zero_weight=self._weight > 0 and self._zeros > 0,
            stale=live < total and 100 * live >= LIVE_PERCENT_MIN * total,
        )


_NO_STANDBY: Final = StandbyRule()


def standby_rule(healthy: Sequence[Candidate]) -> StandbyRule:
    """Returns the rule for these healthy instances."""
    for instance in healthy:
        if instance.stale or not instance.weight:
            return Capacity(healthy).rule()
    return _NO_STANDBY


def routable[C: Candidate](healthy: Sequence[C]) -> Sequence[C]:
    """Returns the instances that receive traffic, in order; `healthy` itself if all of them do."""
    rule = standby_rule(healthy)
    if rule == _NO_STANDBY:
        return healthy
    return tuple(instance for instance in healthy if not rule.excludes(instance))
