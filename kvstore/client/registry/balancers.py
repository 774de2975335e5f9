"""Client-side load balancing algorithms.

Balancers are not thread-safe; a resolver calls its balancer under a lock. Pass a seeded `random`
function for reproducible results. No balancer picks an instance on standby (see
`kvstore.model.routability`).
"""

from __future__ import annotations

import random as random_module
from abc import ABC, abstractmethod
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Container, Sequence
from hashlib import blake2b
from itertools import chain

from kvstore.client.registry.values import Instance
from kvstore.model.routability import routable

__all__ = (
    "Balancer",
    "ConsistentHash",
    "LeastRequests",
    "Random",
    "RoundRobin",
    "Weighted",
    "ZoneAware",
)

RandomSource = Callable[[], float]
"""Returns a random number in [0, 1)."""


class Balancer(ABC):
    """Base class of load balancing algorithms."""

    @abstractmethod
    def pick(
        self, instances: Sequence[Instance], *, key: str = "", avoid: Container[str] = ()
    ) -> Instance | None:
        """Selects the instance for the next request.

        Args:
            instances: The candidates. Pass the same object while they are unchanged, because
                balancers cache data derived from it.
            key: Hash key, for balancers that send equal keys to the same instance.
            avoid: IDs of instances to exclude.

        Returns:
            An instance, or None if there is no eligible one.
        """

    def began(self, id: str) -> None:
        """Records that a request to the instance `id` has started. Does nothing by default."""
        return

    def ended(self, id: str) -> None:
        """Records that a request to the instance `id` has finished. Does nothing by default."""
        return


class _RoutableCache:
    """Omits instances on standby, and caches the result for a resolver's tuple."""

    def __init__(self) -> None:
        self._instances: Sequence[Instance] = ()
        self._routable: Sequence[Instance] = ()

    def of(self, instances: Sequence[Instance]) -> Sequence[Instance]:
        if instances is not self._instances or not isinstance(instances, tuple):
            self._instances, self._routable = instances, routable(instances)
        return self._routable


class RoundRobin(Balancer):
    """Picks instances in ID order from a random start, keeping its position when they change."""

    def __init__(self, random: RandomSource = random_module.random) -> None:
        self._random = random
        self._instances: Sequence[Instance] = ()
        self._order: list[Instance] = []
        self._ids: list[str] = []
        self._last: str | None = None

    def pick(
        self, instances: Sequence[Instance], *, key: str = "", avoid: Container[str] = ()
    ) -> Instance | None:
        if instances is not self._instances:
            self._instances = instances
            self._order = sorted(routable(instances), key=lambda each: each.id)
            self._ids = [each.id for each in self._order]
        count = len(self._order)
        if self._last is None:
            start = int(self._random() * count)
        else:
            start = bisect_right(self._ids, self._last)
        for step in range(count):
            chosen = self._order[(start + step) % count]
            if chosen.id not in avoid:
                self._last = chosen.id
                return chosen
        return None


class Random(Balancer):
    """Picks an instance uniformly at random."""

    def __init__(self, random: RandomSource = random_module.random) -> None:
        self._random = random
        self._routable = _RoutableCache()

    def pick(
        self, instances: Sequence[Instance], *, key: str = "", avoid: Container[str] = ()
    ) -> Instance | None:
        allowed = _allowed(self._routable.of(instances), avoid)
        return allowed[int(self._random() * len(allowed))] if allowed else None


class Weighted(Balancer):
    """Smooth weighted round-robin: weights of 3 and 1 give a a b a, not a a a b.

    Each pick adds every instance's weight to its credit, selects the instance with the most credit,
    and subtracts the total weight from it.
    """

    def __init__(self) -> None:
        self._credit: dict[str, int] = {}
        self._routable = _RoutableCache()

    def pick(
        self, instances: Sequence[Instance], *, key: str = "", avoid: Container[str] = ()
    ) -> Instance | None:
        allowed = _allowed(self._routable.of(instances), avoid)
        if not allowed:
            return None
        if len(self._credit) > len(instances):
            present = {each.id for each in instances}
            self._credit = {id: left for id, left in self._credit.items() if id in present}
        credit = self._credit
        for each in allowed:
            credit[each.id] = credit.get(each.id, 0) + (each.weight or 1)
        chosen = max(allowed, key=lambda each: credit[each.id])
        credit[chosen.id] -= sum(each.weight or 1 for each in allowed)
        return chosen


class LeastRequests(Balancer):
    """Picks the less loaded of two random instances (power of two choices).

    Load is this client's number of in-flight requests relative to the instance's weight. This is
    nearly as even as picking the least loaded instance, without all clients choosing the same one.
    """

    def __init__(self, random: RandomSource = random_module.random) -> None:
        self._random = random
        self._in_flight: Counter[str] = Counter()
        self._routable = _RoutableCache()

    def pick(
        self, instances: Sequence[Instance], *, key: str = "", avoid: Container[str] = ()
    ) -> Instance | None:
        allowed = _allowed(self._routable.of(instances), avoid)
        if len(allowed) < 2:
            return allowed[0] if allowed else None
        first = int(self._random() * len(allowed))
        second = int(self._random() * (len(allowed) - 1))
        one, other = allowed[first], allowed[second + (second >= first)]
        return one if self._load(one) <= self._load(other) else other

    def began(self, id: str) -> None:
        self._in_flight[id] += 1

    def ended(self, id: str) -> None:
        self._in_flight[id] -= 1
        if self._in_flight[id] <= 0:
            del self._in_flight[id]

    def in_flight(self, id: str) -> int:
        """Returns the number of in-flight requests to the instance `id`."""
        return self._in_flight[id]

    def _load(self, instance: Instance) -> float:
        return (self._in_flight[instance.id] + 1) / (instance.weight or 0.001)


class ZoneAware(Balancer):
    """Prefers instances in the local zone, and uses all zones if it has too few.

    Args:
        inner: Balancer that picks among the eligible instances.
        zone: The local zone.
        at_least: Minimum number of local instances, which prevents the last few from being
            overloaded by the entire zone's traffic.
    """

    def __init__(self, inner: Balancer, zone: str, *, at_least: int = 1) -> None:
        self._inner = inner
        self._zone = zone
        self._at_least = at_least
        self._instances: Sequence[Instance] = ()
        self._local: tuple[Instance, ...] = ()

    def pick(
        self, instances: Sequence[Instance], *, key: str = "", avoid: Container[str] = ()
    ) -> Instance | None:
        if instances is not self._instances:
            self._instances = instances
            self._local = tuple(each for each in routable(instances) if each.zone == self._zone)
        if len(_allowed(self._local, avoid)) >= self._at_least:
            return self._inner.pick(self._local, key=key, avoid=avoid)
        return self._inner.pick(instances, key=key, avoid=avoid)

    def began(self, id: str) -> None:
        self._inner.began(id)

    def ended(self, id: str) -> None:
        self._inner.ended(id)


class ConsistentHash(Balancer):
    """Sends equal keys to the same instance, using a hash ring.

    When an instance joins or leaves, only its own keys move. Picks without a key are random.

    Args:
        points: Ring positions per unit of weight. Weights are capped at 100.
        random: Source of random numbers in [0, 1).
    """

    def __init__(self, points: int = 100, random: RandomSource = random_module.random) -> None:
        self._points = points
        self._random = random
        self._instances: Sequence[Instance] = ()
        self._ring: list[tuple[int, str]] = []
        self._positions: list[int] = []
        self._by_id: dict[str, Instance] = {}
        self._points_of: dict[tuple[str, int], list[tuple[int, str]]] = {}

    def pick(
        self, instances: Sequence[Instance], *, key: str = "", avoid: Container[str] = ()
    ) -> Instance | None:
        if instances is not self._instances:
            self._build(instances)
        if not self._ring:
            return None
        position = _hashes(key, 1)[0] if key else int(self._random() * 2**64)
        start = bisect_right(self._positions, position)
        seen: set[str] = set()
        for step in range(len(self._ring)):
            id = self._ring[(start + step) % len(self._ring)][1]
            if id not in avoid:
                return self._by_id[id]
            seen.add(id)
            if len(seen) == len(self._by_id):
                break
        return None

    def _build(self, instances: Sequence[Instance]) -> None:
        self._instances = instances
        eligible = routable(instances)
        before, self._points_of = self._points_of, {}
        for each in eligible:
            count = self._points * min(each.weight or 1, 100)
            name = (each.id, count)
            points = before.get(name)
            if points is None:
                points = sorted((position, each.id) for position in _hashes(each.id, count))
            self._points_of[name] = points
        self._ring = sorted(chain.from_iterable(self._points_of.values()))
        self._positions = [position for position, _ in self._ring]
        self._by_id = {each.id: each for each in eligible}


def _hashes(text: str, count: int) -> list[int]:
    """Derives `count` 64-bit hashes from `text`."""
    hashes: list[int] = []
    for part in range((count + 7) // 8):
        digest = blake2b(text.encode(), salt=part.to_bytes(8, "big")).digest()
        hashes += (int.from_bytes(digest[at : at + 8], "big") for at in range(0, 64, 8))
    return hashes[:count]


def _allowed(instances: Sequence[Instance], avoid: Container[str]) -> Sequence[Instance]:
    if not avoid:
        return instances
    return [each for each in instances if each.id not in avoid]
