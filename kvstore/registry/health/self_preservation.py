"""Self-preservation for one service. Performs no I/O.

When many instances miss their heartbeats together, the cause may be the network. A service can
choose to assume so, at the price of sending traffic to instances that have really crashed. Unless
its settings say otherwise, only the instances of extensions that declare it are *covered*.

Self-preservation *engages* if more than a percentage of a service's covered instances, and at least
a minimum number, miss their heartbeats within a time window. Those instances are then *held*: they
are not removed, and if the others lack the capacity to replace them, those that are not DOWN yet
retain their status and are marked stale (see `held_instances`). It ends in one of these cases:

- RECOVERED: the held instances fell below the threshold, usually because enough came back.
- TIMED_OUT: the hold time elapsed.
- LIFTED: an operator ended it, and the instances get their grace period again.
- CONFIRMED: an operator confirmed that the instances are gone.

The instances still held are then released and become DOWN. The same outage never engages it twice.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final, NamedTuple

from kvstore.base.extension import installed
from kvstore.model.instances import Instance
from kvstore.model.names import ValidationError
from kvstore.registry import limits

_SETTING_TYPES: Final[Mapping[str, tuple[type, ...]]] = {
    "enabled": (bool,),
    "percent": (int,),
    "at_least": (int,),
    "window_s": (int, float),
    "hold_s": (int, float),
}


@dataclass(frozen=True, slots=True)
class SelfPreservationSettings:
    """Thresholds and duration of a service's self-preservation."""

    enabled: bool | None = None
    """Whether it covers all of the service's instances or none. None leaves that to
    `is_covered_by_default`."""
    percent: int = limits.SELF_PRESERVATION_PERCENT
    """More than this percentage of the instances must miss their heartbeats."""
    at_least: int = limits.SELF_PRESERVATION_AT_LEAST
    """At least this many instances must miss their heartbeats."""
    window_s: float = limits.SELF_PRESERVATION_WINDOW_S
    """The time window within which they must do so."""
    hold_s: float = limits.SELF_PRESERVATION_HOLD_S
    """Maximum time for which instances are held."""

    @classmethod
    def of_json(cls, raw: Any) -> SelfPreservationSettings:
        """Parses service settings of the form {"guard": {"percent": …, …}}. Raises
        `ValidationError`."""
        if not isinstance(raw, Mapping):
            raise ValidationError("settings must be a JSON object")
        values = raw.get("guard", {})
        if not isinstance(values, Mapping):
            raise ValidationError("guard: expected an object")
        fields = {name: values[name] for name in _SETTING_TYPES if name in values}
        for name, value in fields.items():
            if type(value) not in _SETTING_TYPES[name]:
                raise ValidationError(f"invalid guard.{name}: {value!r}")
        settings = cls(**fields)
        if not 0 <= settings.percent <= 100 or settings.at_least < 1:
            raise ValidationError(
                "guard: percent must be between 0 and 100, and at_least must be at least 1"
            )
        if not 0 < settings.window_s <= 3600 or not 0 <= settings.hold_s <= 3600:
            raise ValidationError(
                "guard: window_s must be above 0, hold_s at least 0, and both at most 3600"
            )
        return settings


def is_covered_by_default(instance: Instance) -> bool:
    """Returns whether an instance belongs to an API whose clients expect self-preservation."""
    extra = instance.extra
    return bool(extra) and any(it.self_preservation and it.name in extra for it in installed())


def too_many(silent: int, total: int, settings: SelfPreservationSettings) -> bool:
    """Returns whether `silent` of `total` covered instances exceeds the threshold."""
    enough = silent >= settings.at_least
    return settings.enabled is not False and enough and 100 * silent > settings.percent * total


class DecisionKind(Enum):
    """The type of a self-preservation decision."""

    ENGAGED = "engaged"
    HELD = "held"
    """More instances missed their heartbeats while it was engaged."""
    RECOVERED = "recovered"
    TIMED_OUT = "timed out"
    LIFTED = "lifted"
    CONFIRMED = "confirmed"

    @property
    def ends(self) -> bool:
        """Whether this decision ends self-preservation."""
        return self not in (DecisionKind.ENGAGED, DecisionKind.HELD)


class Decision(NamedTuple):
    """A decision and the instances that it holds or releases."""

    kind: DecisionKind
    instances: tuple[int, ...]


class SelfPreservation:
    """One service's self-preservation state machine. Instances are lease IDs, and times are in
    seconds.

    It is notified only of covered instances, and `total` is their number.
    """

    def __init__(self, settings: SelfPreservationSettings | None = None) -> None:
        self.settings = settings or SelfPreservationSettings()
        self._recent: OrderedDict[int, float] = OrderedDict()
        """Time of each recently missed heartbeat by instance, oldest first."""
        self._held: dict[int, None] = {}
        self.engaged = False
        self.until = 0.0
        """When the hold times out. Valid only while engaged."""

    @property
    def idle(self) -> bool:
        """Whether the state is the same as that of a new object."""
        return not self.engaged and not self._recent

    @property
    def held(self) -> tuple[int, ...]:
        """The held instances."""
        return tuple(self._held)

    @property
    def held_count(self) -> int:
        """The number of held instances."""
        return len(self._held)

    @property
    def missed(self) -> tuple[int, ...]:
        """The instances that count toward the threshold."""
        return (*self._held, *self._recent)

    def __contains__(self, instance: int) -> bool:
        return instance in self._held

    def resume(self, held: Iterable[int], until: float) -> None:
        """Starts a hold, or resumes one that the previous leader started."""
        self.engaged = True
        self.until = until
        self._held = dict.fromkeys(held)

    def record_missed(self, instances: Iterable[int], now: float, total: int) -> Decision | None:
        """Records instances that just missed their heartbeats."""
        if self.engaged:
            more = tuple(each for each in instances if each not in self._held)
            self._held.update(dict.fromkeys(more))
            return Decision(DecisionKind.HELD, more) if more else None
        for each in instances:
            self._recent.pop(each, None)
            self._recent[each] = now
        self._prune(now)
        if not too_many(len(self._recent), total, self.settings):
            return None
        self.resume(self._recent, now + self.settings.hold_s)
        self._recent.clear()
        return Decision(DecisionKind.ENGAGED, self.held)

    def also_hold(self, instances: Iterable[int]) -> None:
        """Adds instances to an active hold, regardless of when they missed their heartbeats."""
        assert self.engaged, "self-preservation is not engaged"
        self._held.update(dict.fromkeys(instances))

    def discard(self, instances: Iterable[int], total: int) -> Decision | None:
        """Records instances that recovered or were removed."""
        for each in instances:
            self._recent.pop(each, None)
            self._held.pop(each, None)
        if self.engaged and not too_many(len(self._held), total, self.settings):
            return self._end(DecisionKind.RECOVERED)
        return None

    def tick(self, now: float) -> Decision | None:
        """Ends the hold if it has timed out, and discards misses outside the window."""
        if self.engaged and now >= self.until:
            return self._end(DecisionKind.TIMED_OUT)
        self._prune(now)
        return None

    def lift(self) -> Decision | None:
        """Ends the hold at an operator's request."""
        return self._end(DecisionKind.LIFTED) if self.engaged else None

    def confirm(self) -> Decision | None:
        """Ends the hold because an operator confirmed that the held instances are gone."""
        return self._end(DecisionKind.CONFIRMED) if self.engaged else None

    def _end(self, kind: DecisionKind) -> Decision:
        released = self.held
        self.engaged = False
        self._held.clear()
        self._recent.clear()
        return Decision(kind, released)

    def _prune(self, now: float) -> None:
        oldest = now - self.settings.window_s
        while self._recent:
            first = next(iter(self._recent))
            if self._recent[first] >= oldest:
                return
            del self._recent[first]
