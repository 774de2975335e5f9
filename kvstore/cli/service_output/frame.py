"""Renders one frame of `service top` from its data and view state. Performs no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from kvstore.cli.service_output.columns import (
    BOLD,
    DIM,
    Cell,
    Style,
    columns,
    sanitize,
    truncate,
    width_of,
)
from kvstore.cli.service_output.times import age, clock
from kvstore.cli.service_output.top_state import ServiceRow, TopModel, TopState, visible
from kvstore.cli.service_output.views import (
    EVENT_COLORS,
    REMOVAL_EVENTS,
    STALE,
    STATUS_COLORS,
    instances,
    reason_text,
)
from kvstore.client.registry.values import InstanceEvent, ServiceName, Status

_BAR_WIDTH: Final = 10
_CHANGES_MAX: Final = 10
_NOTES_MAX: Final = 3
_SELECTED = "7"
"""ANSI reverse video."""
_SHORT: Final = {
    Status.STARTING: "start",
    Status.DEGRADED: "degr",
    Status.DRAINING: "drain",
    Status.OUT_OF_SERVICE: "out",
    Status.UNKNOWN: "unkn",
}
"""Abbreviated column headings for long status names."""


class Size(NamedTuple):
    """Terminal dimensions."""

    width: int
    height: int


def draw(model: TopModel, state: TopState, size: Size, now_ms: int, *, colors: bool) -> list[str]:
    """Returns exactly `size.height` lines, each at most `size.width` columns wide."""
    style = Style(colors, size.width)
    visible_rows = visible(model.rows(), state)
    head = [*_title(model, visible_rows, style, now_ms), *_notes(model, style)]
    changes = _changes(model, state, style, min(_CHANGES_MAX, size.height // 3))
    foot = _footer(state, style)
    space = max(size.height - len(head) - len(changes) - 1, 2)
    if state.opened is not None:
        body = _instances(model, state.opened, state.first, style, space, now_ms)
    else:
        body = _services(model, visible_rows, state, style, space, now_ms)
    blank = [""] * (space - len(body))
    return [*head, *body, *blank, *changes, foot][: size.height]


def _title(model: TopModel, rows: Sequence[ServiceRow], style: Style, now_ms: int) -> Iterator[str]:
    total = sum(row.instances for row in rows)
    routable = sum(row.routable for row in rows)
    left = f"services: {len(rows)}   instances: {total}   routable: {routable}"
    if not model.loaded:
        left = "loading"
    right = f"revision {model.revision}   {clock(now_ms)} UTC"
    gap = max(style.width - width_of(left) - width_of(right), 3)
    yield style.colorize(truncate(left + " " * gap + right, style.width), BOLD)


def _notes(model: TopModel, style: Style) -> Iterator[str]:
    notes = []
    if model.no_leader:
        notes.append("the member has no leader: data may be stale, and expiry is paused")
    notes += [
        (
            f"{_display_name(row.name)}: self-preservation holds {row.stale} of {row.instances} "
            f"(kvstore service self-preservation confirm|lift {row.name.service})"
        )
        for row in sorted(model.rows())
        if row.stale
    ]
    if len(notes) > _NOTES_MAX:
        notes = [*notes[: _NOTES_MAX - 1], f"… and {len(notes) - _NOTES_MAX + 1} more"]
    for note in notes:
        yield style.colorize(truncate(sanitize(note), style.width), STALE)


def _display_name(name: ServiceName) -> str:
    return name.service if name.namespace == "default" else f"{name.namespace}/{name.service}"


def services_table(rows: Sequence[ServiceRow], style: Style, now_ms: int) -> Iterator[str]:
    """Yields the table of services with their instance counts."""
    present = {status for row in rows for status, number in row.by_status.items() if number}
    statuses = [status for status in Status if status in _ALWAYS or status in present]
    headings = (
        "service",
        "instances",
        "health",
        *(_SHORT.get(status, status.lower()) for status in statuses),
        "stale",
        "changed",
    )
    return columns(
        headings,
        [
            [
                Cell(_display_name(row.name), BOLD),
                str(row.instances),
                _bar(row),
                *(_count(row.by_status.get(each, 0), STATUS_COLORS[each]) for each in statuses),
                _count(row.stale, STALE),
                age(row.changed_ms, now_ms),
            ]
            for row in rows
        ],
        style,
    )


_ALWAYS: Final = (Status.UP, Status.DRAINING, Status.DOWN)
"""Statuses that always have a column, which keeps the layout stable."""


def _count(number: int, color: str) -> Cell:
    return Cell(str(number), color) if number else Cell("·", DIM)


def _bar(row: ServiceRow) -> Cell:
    """Returns the health bar, whose segments are routable, routable but stale, not routable, and
    DOWN."""
    down = row.by_status.get(Status.DOWN, 0)
    parts = (
        (row.routable - row.routable_stale, "█"),
        (row.routable_stale, "▓"),
        (row.instances - row.routable - down, "▒"),
        (down, "░"),
    )
    bar, cumulative = "", 0
    for number, char in parts:
        cumulative += number
        bar += char * (round(cumulative * _BAR_WIDTH / row.instances) - len(bar))
    color = "32" if row.routable == row.instances else "33" if row.routable else "31"
    return Cell(bar, color)


def _services(
    model: TopModel,
    visible_rows: Sequence[ServiceRow],
    state: TopState,
    style: Style,
    space: int,
    now_ms: int,
) -> list[str]:
    if not visible_rows:
        word = "no services registered" if not state.name_filter else "no services match the filter"
        return [style.colorize(word if model.loaded else "", DIM)]
    names = [row.name for row in visible_rows]
    selected = names.index(state.selected) if state.selected in names else -1
    # Scroll to keep the selected row visible. The heading takes one line.
    first = max(0, min(selected - (space - 1) // 2, len(visible_rows) - (space - 1)))
    page = visible_rows[first : first + space - 1]
    lines = list(services_table(page, style, now_ms))
    if selected >= 0:
        at = selected - first + 1
        plain_line = list(services_table(page, Style(False, style.width), now_ms))[at]
        lines[at] = (
            style.colorize(plain_line.ljust(style.width), _SELECTED)
            if style.colors
            else f"{plain_line} ◂"
        )
    return [_clipped(line, style) for line in lines]


def _instances(
    model: TopModel, service: ServiceName, offset: int, style: Style, space: int, now_ms: int
) -> list[str]:
    members = model.instances(service)
    if not members:
        return [style.colorize(f"{_display_name(service)} has no instances left", DIM)]
    first = max(0, min(offset, len(members) - (space - 2)))
    title = f"{_display_name(service)}: {len(members)} instances"
    if first:
        title += f", starting at {first + 1}"
    view = instances(members[first : first + space - 2], now_ms)
    lines = [style.colorize(title, BOLD), *columns(view.headings, view.rows, style)]
    return [_clipped(line, style) for line in lines]


def _changes(model: TopModel, state: TopState, style: Style, space: int) -> list[str]:
    events = [
        (when, event)
        for when, event in model.changes
        if state.opened is None or event.instance.name.of == state.opened
    ][-max(space - 1, 0) :]
    rule = "── recent changes "
    lines = [style.colorize(rule + "─" * max(style.width - len(rule), 0), DIM)]
    lines += [_change(when, event, style) for when, event in events]
    return lines + [""] * (space - len(lines))


def _change(when_ms: int, event: InstanceEvent, style: Style) -> str:
    instance = event.instance
    text = reason_text(event.reason)
    suffix = "" if text == event.event else f"  {text}"
    head = f"{clock(when_ms)}  "
    word = f"{event.event:<12}"
    status = "gone" if event.event in REMOVAL_EVENTS else instance.status
    rest = f"  {_display_name(instance.name.of)}/{instance.id}  {status}{suffix}"
    space = style.width - len(head) - len(word)
    return (
        head
        + style.colorize(word, EVENT_COLORS.get(event.event, ""))
        + truncate(sanitize(rest), space)
    )


def _footer(state: TopState, style: Style) -> str:
    if state.typing:
        return truncate(
            f"filter: {sanitize(state.name_filter)}▏ (Enter to apply, Esc to clear)", style.width
        )
    back = ", reversed" if state.reverse else ""
    parts = ["q quit", "/ filter", f"←→ sort: {state.order}{back}", "r reverse"]
    parts.append("Esc back" if state.opened else "↑↓ select  Enter open")
    if state.name_filter:
        parts.append(f"filter {sanitize(state.name_filter)!r} (Esc clears)")
    return style.colorize(truncate("  ".join(parts), style.width), DIM)


def _clipped(line: str, style: Style) -> str:
    """Truncates a line to the terminal width, not counting ANSI escape sequences."""
    if "\x1b" not in line:
        return truncate(line, style.width)
    parts, width = [], 0
    for escape, char in re.findall(r"(\x1b[^m]*m)|(.)", line, re.DOTALL):
        width += width_of(char)
        if escape or width <= style.width:
            parts.append(escape or char)
    return "".join(parts)
