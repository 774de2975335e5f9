"""The data, the view state and the key bindings of `service top`. Performs no I/O."""

from __future__ import annotations

import re
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from kvstore.client.registry.results import Update
from kvstore.client.registry.values import Instance, InstanceEvent, ServiceName, Status
from kvstore.model.routability import routable


class Key(StrEnum):
    """Special keys."""

    UP = "up"
    DOWN = "down"
    LEFT = "left"
    RIGHT = "right"
    ENTER = "enter"
    ESCAPE = "escape"
    BACKSPACE = "backspace"


_SEQUENCES: Final[Mapping[str, Key]] = MappingProxyType(
    {
        "\x1b[A": Key.UP,
        "\x1b[B": Key.DOWN,
        "\x1b[C": Key.RIGHT,
        "\x1b[D": Key.LEFT,
        "\x1bOA": Key.UP,
        "\x1bOB": Key.DOWN,
        "\x1bOC": Key.RIGHT,
        "\x1bOD": Key.LEFT,
        "\x1b": Key.ESCAPE,
        "\r": Key.ENTER,
        "\n": Key.ENTER,
        "\x7f": Key.BACKSPACE,
        "\b": Key.BACKSPACE,
    }
)


_KEY: Final = re.compile(r"\x1b[\[O][^A-Za-z~]*.?|.", re.DOTALL)
"""An escape sequence, which a letter or ~ terminates, or a single character."""


def parse_keys(text: str) -> Iterator[str]:
    """Splits terminal input into keys, skipping unknown escape sequences."""
    for key in _KEY.findall(text):
        if key in _SEQUENCES:
            yield _SEQUENCES[key]
        elif key.isprintable():
            yield key


ORDERS: Final[Mapping[str, Callable[[ServiceRow], Any]]] = MappingProxyType(
    {
        "name": lambda row: row.name,
        "instances": lambda row: (-row.instances, row.name),
        "unhealthy": lambda row: (-row.by_status.get(Status.DOWN, 0) - row.stale, row.name),
        "changed": lambda row: (-row.changed_ms, row.name),
    }
)
"""Sort keys by column name."""


@dataclass(frozen=True, slots=True)
class TopState:
    """Immutable view state. Each key press produces a new one."""

    order: str = "name"
    reverse: bool = False
    name_filter: str = ""
    """Substring that service names must contain."""
    typing: bool = False
    """Whether the filter is being edited."""
    selected: ServiceName | None = None
    opened: ServiceName | None = None
    """The service whose instances are displayed, or None for the service list."""
    first: int = 0
    """Scroll offset in the instance list."""
    ended: bool = False


def visible(rows: Sequence[ServiceRow], state: TopState) -> list[ServiceRow]:
    """Returns the filtered and sorted rows."""
    matching = [
        row for row in rows if state.name_filter in f"{row.name.namespace}/{row.name.service}"
    ]
    return sorted(matching, key=ORDERS[state.order], reverse=state.reverse)


def handle_key(state: TopState, key: str, rows: Sequence[ServiceRow]) -> TopState:
    """Returns the state after a key press. `rows` are the visible rows."""
    if state.typing:
        return _edit_filter(state, key)
    match key:
        case "q":
            return replace(state, ended=True)
        case "/":
            return replace(state, typing=True)
        case "r":
            return replace(state, reverse=not state.reverse)
        case Key.LEFT | Key.RIGHT:
            names = list(ORDERS)
            step = 1 if key == Key.RIGHT else -1
            return replace(state, order=names[(names.index(state.order) + step) % len(names)])
        case Key.UP | Key.DOWN:
            return _moved(state, -1 if key == Key.UP else 1, rows)
        case Key.ENTER if state.opened is None and rows:
            visible_names = [row.name for row in rows]
            opened = state.selected if state.selected in visible_names else visible_names[0]
            return replace(state, opened=opened, selected=opened, first=0)
        case Key.ESCAPE | Key.BACKSPACE if state.opened is not None:
            return replace(state, opened=None, first=0)
        case Key.ESCAPE:
            return replace(state, name_filter="")
    return state


def _edit_filter(state: TopState, key: str) -> TopState:
    match key:
        case Key.ENTER:
            return replace(state, typing=False)
        case Key.ESCAPE:
            return replace(state, typing=False, name_filter="")
        case Key.BACKSPACE:
            return replace(state, name_filter=state.name_filter[:-1])
        case _ if len(key) == 1:
            return replace(state, name_filter=state.name_filter + key)
    return state


def _moved(state: TopState, step: int, rows: Sequence[ServiceRow]) -> TopState:
    if state.opened is not None:
        return replace(state, first=max(0, state.first + step))
    if not rows:
        return state
    names = [row.name for row in rows]
    if state.selected not in names:
        return replace(state, selected=names[0])
    position = names.index(state.selected) + step
    return replace(state, selected=names[max(0, min(position, len(names) - 1))])


# ---- top model ----------------------------------------------------------------------------------
# The data model of `service top`: instances by service, and recent changes.


CHANGES_MAX: Final = 200
"""Number of recent changes to retain."""


class ServiceRow(NamedTuple):
    """Instance counts of one service."""

    name: ServiceName
    instances: int
    routable: int
    stale: int
    by_status: Mapping[Status, int]
    changed_ms: int
    """Time of the latest instance change, or 0 if it is unknown or there are no instances."""
    routable_stale: int = 0
    """Stale instances that still receive traffic."""


class TopModel:
    """The registry state built from a watch's updates."""

    def __init__(self) -> None:
        self._services: dict[ServiceName, dict[str, Instance]] = {}
        self._rows: dict[ServiceName, ServiceRow] = {}
        self.changes: deque[tuple[int, InstanceEvent]] = deque(maxlen=CHANGES_MAX)
        """Recent events with the time they were received (Unix ms), oldest first."""
        self.revision = 0
        self.no_leader = False
        """Whether the serving member has no leader, so that its data may be stale."""
        self.loaded = False
        """Whether the first update has been received."""

    def apply(self, update: Update, now_ms: int) -> None:
        self.loaded = True
        self.revision = max(self.revision, update.revision)
        self.no_leader = update.header.no_leader
        if update.is_snapshot:
            self._services.clear()
            self._rows.clear()
            for each in update.snapshot:
                self._services.setdefault(each.name.of, {})[each.id] = each
        for event in update.events:
            self.changes.append((now_ms, event))
            name = event.instance.name.of
            self._rows.pop(name, None)
            instances = self._services.setdefault(name, {})
            if not event.left:
                instances[event.instance.id] = event.instance
            else:
                instances.pop(event.instance.id, None)
                if not instances:
                    del self._services[name]

    def instances(self, name: ServiceName) -> list[Instance]:
        """Returns a service's instances, sorted by ID."""
        return sorted(self._services.get(name, {}).values(), key=lambda each: each.id)

    def rows(self) -> list[ServiceRow]:
        """Returns a row per service. Rows are cached until the service changes."""
        for name in self._services.keys() - self._rows.keys():
            self._rows[name] = _summarize(name, self._services[name])
        return list(self._rows.values())


def _summarize(name: ServiceName, instances: Mapping[str, Instance]) -> ServiceRow:
    serving = routable([each for each in instances.values() if each.routable])
    return ServiceRow(
        name,
        len(instances),
        len(serving),
        sum(each.stale for each in instances.values()),
        Counter(each.status for each in instances.values()),
        max((each.changed_at_ms for each in instances.values()), default=0),
        sum(each.stale for each in serving),
    )
