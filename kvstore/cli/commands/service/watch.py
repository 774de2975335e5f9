"""`service watch`: prints a service's instances, then streams changes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import click

from kvstore.cli.commands.service.group import service
from kvstore.cli.context import Session
from kvstore.cli.printers import emit
from kvstore.cli.services import shapes, views
from kvstore.cli.services.arguments import (
    EVERY_NAMESPACE,
    namespace_option,
    selection,
    selection_options,
    service_argument,
)
from kvstore.cli.services.columns import Look, plain
from kvstore.cli.services.present import now_ms, remark, show_json
from kvstore.cli.services.times import moment
from kvstore.client.registry.answers import Update
from kvstore.client.registry.values import Instance, InstanceEvent, InstanceName, Reason

__all__ = ("Line", "lines", "watch")

_GAP = Reason("gone", "removed while the watch was interrupted; see `history` for the cause")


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
    that no longer matches the filter has `"left": true`.

    With --subscriber, `deregister --wait` and `drain --wait` block until this watch has printed the
    change.
    """
    session.refuse_forms("table", "fields", "protobuf")
    found = session.client.registry.watch(
        service or "",
        namespace=namespace or ("default" if service else EVERY_NAMESPACE),
        selection=selection(options),
        after_revision=rev,
        subscriber=subscriber,
    )
    look = Look.of_stdout()
    alone = service is not None
    with found:
        for line in lines(found):
            if session.form == "json":
                show_json(shapes.event(line.event, snapshot=line.snapshot))
            else:
                emit((_sentence(line, look, alone=alone),), painted=True)
        remark("watch closed")


def lines(updates: Iterable[Update]) -> Iterator[Line]:
    """Yields the events to print.

    The watch may start with a snapshot, and sends another if it missed changes. For those later
    snapshots, only the differences are yielded.
    """
    known: dict[InstanceName, Instance] = {}
    began = False
    for update in updates:
        if update.is_snapshot:
            fresh = {each.name: each for each in update.snapshot}
            yield from _after_gap(known, fresh, update.revision) if began else _first(fresh)
            known = fresh
        for event in update.events:
            if event.left:
                known.pop(event.instance.name, None)
            else:
                known[event.instance.name] = event.instance
            yield Line(event, snapshot=False)
        began = True


def _first(fresh: Mapping[InstanceName, Instance]) -> Iterator[Line]:
    for each in fresh.values():
        yield Line(InstanceEvent("registered", each.reason, each.mod_revision, each), True)


def _after_gap(
    known: Mapping[InstanceName, Instance], fresh: Mapping[InstanceName, Instance], revision: int
) -> Iterator[Line]:
    for name, each in known.items():
        if name not in fresh:
            gone = InstanceEvent("deregistered", _GAP, revision, each, left=True)
            yield Line(gone, snapshot=False)
    for name, each in fresh.items():
        before = known.get(name)
        if before is None or before.mod_revision != each.mod_revision:
            event = "registered" if before is None else "updated"
            yield Line(InstanceEvent(event, each.reason, each.mod_revision, each), snapshot=False)


def _sentence(line: Line, look: Look, *, alone: bool) -> str:
    event, instance = line.event, line.event.instance
    word = "present" if line.snapshot else event.event
    who = instance.id if alone else f"{instance.namespace}/{instance.service}/{instance.id}"
    status = views.status_cell(instance)
    gone = event.event in views.GONE
    shown = look.paint("gone", "2") if gone else look.paint(status.text, status.colour)
    # Removal events carry no timestamp, but are delivered immediately, so use the current time.
    when = moment(now_ms() if gone else instance.changed_at_ms)
    text = views.reason_text(event.reason)
    said = "" if text in (event.event, "registered") else f"  {text}"
    word = look.paint(f"{word:<12}", "2" if line.snapshot else views.EVENT_COLOURS[event.event])
    return f"{when}  {word}  {plain(who)}  {shown}  {plain(instance.target)}{plain(said)}"
