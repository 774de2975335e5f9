"""`service watch`: prints a service's instances, then streams changes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import click

from kvstore.base.timestamps import format_time
from kvstore.cli.commands.service.group import service
from kvstore.cli.context import Session
from kvstore.cli.printers import emit
from kvstore.cli.service_output import json_output, views
from kvstore.cli.service_output.arguments import (
    EVERY_NAMESPACE,
    namespace_of_service,
    namespace_option,
    selection,
    selection_options,
    service_argument,
)
from kvstore.cli.service_output.columns import Style, sanitize
from kvstore.cli.service_output.present import now_ms, print_notes, show_json
from kvstore.client.registry.reported import GONE
from kvstore.client.registry.results import Update
from kvstore.client.registry.values import (
    Health,
    Instance,
    InstanceEvent,
    InstanceName,
    Reason,
    Selection,
)

_LEFT = Reason("updated", "stopped matching the filter while the watch was interrupted")


class Line(NamedTuple):
    """One event to print."""

    event: InstanceEvent
    snapshot: bool
    """Whether the event is part of the initial state rather than a change."""


@service.command(
    examples=(
        "kvstore service watch payment",
        "kvstore service watch payment -w json | jq -r 'select(.event == \"unhealthy\")'",
        "kvstore service watch payment --healthy   # only routable instances",
        "kvstore service watch                     # all services in all namespaces",
    )
)
@namespace_option(None, "Namespace.  [default: `default` with SERVICE, otherwise all]")
@selection_options
@click.option(
    "--rev", default=0, help="Resume after this revision, without printing the current instances."
)
@click.option(
    "--subscriber",
    default="",
    metavar="ID",
    help="Acknowledge each change under this subscriber ID.",
)
@service_argument(required=False)
@click.pass_obj
def watch(
    session: Session,
    /,
    service: str | None,
    namespace: str | None,
    rev: int,
    subscriber: str,
    **options: Any,
) -> None:
    """Print the instances of a service, then stream changes as they happen.

    With -w json, each line is an object with the fields event, reason, revision and instance.
    Existing instances come first, as `registered` events with `"snapshot": true`. The event types
    are registered, updated, unhealthy, recovered, drained, deregistered and expired. An instance
    that no longer matches the filter has `"left": true`. Its deregistered or expired event is still
    printed.

    With --subscriber, `deregister --wait` and `drain --wait` block until this watch has printed the
    change.
    """
    session.reject_formats("table", "fields", "protobuf")
    selected = selection(options)
    stream = session.client.registry.watch(
        service or "",
        namespace=namespace_of_service(namespace) if service else namespace or EVERY_NAMESPACE,
        selection=selected,
        after_revision=rev,
        subscriber=subscriber,
    )
    style = Style.for_stdout()
    single_service = service is not None
    with stream:
        for line in lines(stream, filtered=_is_filter(selected)):
            if session.output_format == "json":
                show_json(json_output.event(line.event, snapshot=line.snapshot))
            else:
                emit((_format_line(line, style, single_service=single_service),), colored=True)
        print_notes("watch closed")


def _is_filter(selected: Selection) -> bool:
    """Returns whether a selection can omit a registered instance."""
    by_attributes = selected.tags or selected.version or selected.only_preferred
    return selected.health is not Health.ALL or bool(by_attributes)


def lines(updates: Iterable[Update], *, filtered: bool = False) -> Iterator[Line]:
    """Yields the events to print.

    The watch may start with a snapshot, and sends another if it missed changes. For those later
    snapshots, the missed removals and the remaining differences are yielded. With `filtered`, an
    instance that a snapshot lacks may still be registered.
    """
    current: dict[InstanceName, Instance] = {}
    started = False
    for update in updates:
        for event in update.events:
            if event.left:
                current.pop(event.instance.name, None)
            else:
                current[event.instance.name] = event.instance
            yield Line(event, snapshot=False)
        if update.is_snapshot:
            latest = {each.name: each for each in update.snapshot}
            if started:
                yield from _after_gap(current, latest, update.revision, filtered=filtered)
            else:
                yield from _initial_lines(latest)
            current = latest
        started = True


def _initial_lines(latest: Mapping[InstanceName, Instance]) -> Iterator[Line]:
    for each in latest.values():
        yield Line(InstanceEvent("registered", each.reason, each.mod_revision, each), True)


def _after_gap(
    current: Mapping[InstanceName, Instance],
    latest: Mapping[InstanceName, Instance],
    revision: int,
    *,
    filtered: bool,
) -> Iterator[Line]:
    missing, reason = ("updated", _LEFT) if filtered else ("deregistered", GONE)
    for name, each in current.items():
        if name not in latest:
            yield Line(InstanceEvent(missing, reason, revision, each, left=True), snapshot=False)
    for name, each in latest.items():
        before = current.get(name)
        if before is None or before.mod_revision != each.mod_revision:
            event = "registered" if before is None else "updated"
            yield Line(InstanceEvent(event, each.reason, each.mod_revision, each), snapshot=False)


def _format_line(line: Line, style: Style, *, single_service: bool) -> str:
    event, instance = line.event, line.event.instance
    word = "present" if line.snapshot else event.event
    name = (
        instance.id if single_service else f"{instance.namespace}/{instance.service}/{instance.id}"
    )
    status = views.status_cell(instance)
    removed = event.event in views.REMOVAL_EVENTS
    status_text = (
        style.colorize("gone", "2") if removed else style.colorize(status.text, status.color)
    )
    # Removal events carry no timestamp, but are delivered immediately, so use the current time.
    when = format_time(now_ms() if removed else instance.changed_at_ms)
    text = views.reason_text(event.reason)
    reason = "" if text in (event.event, "registered") else f"  {text}"
    word = style.colorize(f"{word:<12}", "2" if line.snapshot else views.EVENT_COLORS[event.event])
    details = sanitize(instance.target) + sanitize(reason)
    return f"{when}  {word}  {sanitize(name)}  {status_text}  {details}"
