"""Filters and orders a service's instances. Performs no I/O.

Most selections evaluate each instance independently (`Selection.is_plain`). Two options depend on
the whole service: falling back to all instances if none is healthy, and restricting to a zone if it
has any. Instances on standby (`kvstore.model.routability`) are then removed from the healthy ones.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from kvstore.model.instances import Instance, is_routable
from kvstore.model.routability import StandbyRule, routable, standby_rule


class HealthFilter(Enum):
    """Health filter. The values match the protobuf enum."""

    HEALTHY = 0
    """UP and DEGRADED."""
    ALL = 1
    HEALTHY_OR_ELSE_ALL = 2
    """Healthy instances, or all instances if none is healthy."""


@dataclass(frozen=True, slots=True)
class Selection:
    """Filter and ordering options of a lookup. Hashable, so equal selections can share a feed."""

    health: HealthFilter = HealthFilter.HEALTHY
    tags: tuple[str, ...] = ()
    """Tags that an instance must all have."""
    version: str = ""
    prefer_zone: str = ""
    """Instances in this zone come first."""
    only_preferred: bool = False
    """Whether to omit other zones if any instance in the preferred zone qualifies."""
    unknown_is_healthy: bool = False
    include_standby: bool = False

    @property
    def omits_standby(self) -> bool:
        """Whether healthy instances on standby are omitted."""
        return self.health is not HealthFilter.ALL and not self.include_standby

    @property
    def is_plain(self) -> bool:
        """Whether each instance can be evaluated independently, apart from standby."""
        zone_decides = self.only_preferred and self.prefer_zone
        return self.health is not HealthFilter.HEALTHY_OR_ELSE_ALL and not zone_decides

    def matches(self, instance: Instance) -> bool:
        """Returns whether an instance has the requested version and tags, regardless of health."""
        if self.version and instance.version != self.version:
            return False
        return all(tag in instance.tags for tag in self.tags)

    def is_healthy(self, instance: Instance) -> bool:
        """Returns whether this selection considers an instance healthy."""
        return is_routable(instance.status, unknown=self.unknown_is_healthy)

    def takes(self, instance: Instance) -> bool:
        """Returns whether an `is_plain` selection includes this instance, ignoring standby."""
        healthy = self.health is HealthFilter.ALL or self.is_healthy(instance)
        return healthy and self.matches(instance)

    def choose(self, instances: Iterable[Instance]) -> SelectionResult:
        """Returns the selected instances in order."""
        selected = [each for each in instances if self.matches(each)]
        fell_back = False
        if self.health is not HealthFilter.ALL:
            healthy = [each for each in selected if self.is_healthy(each)]
            fell_back = (
                self.health is HealthFilter.HEALTHY_OR_ELSE_ALL and not healthy and bool(selected)
            )
            if not fell_back:
                selected = healthy if self.include_standby else list(routable(healthy))
        if self.only_preferred and self.prefer_zone:
            near = [each for each in selected if each.zone == self.prefer_zone]
            selected = near or selected
        selected.sort(key=self.rank)
        return SelectionResult(selected, fell_back)

    def standby_rule(self, instances: Iterable[Instance]) -> StandbyRule:
        """Returns the rule for those of a service's instances that are healthy and match."""
        return standby_rule(
            [each for each in instances if self.is_healthy(each) and self.matches(each)]
        )

    def rank(self, instance: Instance) -> tuple[bool, str, str, str]:
        """Returns the sort key: the preferred zone first, then by name."""
        far = bool(self.prefer_zone) and instance.zone != self.prefer_zone
        return far, instance.namespace, instance.service, instance.id


HEALTHY = Selection()
EVERYTHING = Selection(HealthFilter.ALL)


class SelectionResult(NamedTuple):
    """The instances selected from a service."""

    instances: list[Instance]
    fell_back: bool
    """Whether all matching instances were returned because none was healthy."""
