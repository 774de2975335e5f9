"""The `service list`, `get`, `explain` and `history` commands."""

from __future__ import annotations

from typing import Any

import click

from kvstore.base.timestamps import format_time
from kvstore.cli.commands.service.group import service
from kvstore.cli.context import Session
from kvstore.cli.exits import bad_args
from kvstore.cli.service_output import json_output, views
from kvstore.cli.service_output.arguments import (
    EVERY_NAMESPACE,
    caller_options,
    instance_argument,
    namespace_of_service,
    namespace_option,
    selection,
    selection_options,
    service_argument,
)
from kvstore.cli.service_output.columns import Cell
from kvstore.cli.service_output.present import (
    call_registry,
    now_ms,
    print_notes,
    print_result,
    show,
    show_json,
    show_lines,
)
from kvstore.cli.service_output.times import parse_moment
from kvstore.client.registry import operations
from kvstore.client.registry.instances import Health, Selection
from kvstore.model.fields import ServiceName

_DEFAULT_EVENTS = 100
"""Default number of events that `history` shows."""
_EVENTS_MAX = 10_000


@service.command(
    "list",
    examples=(
        "kvstore service list",
        "kvstore service list pay -n shop      # names that start with pay",
        "kvstore service list -w json",
    ),
)
@namespace_option(None, "Show only this namespace.")
@click.argument("prefix", default="")
@click.pass_obj
def list_(session: Session, /, namespace: str | None, prefix: str) -> None:
    """List the services that you may read, by default in all namespaces."""
    result = call_registry(
        session, operations.list_services(namespace=namespace or "", prefix=prefix)
    )
    print_result(
        session, json_output.summaries(result), views.services(result), *views.service_notes(result)
    )


@service.command(
    examples=(
        "kvstore service get payment",
        "kvstore service get payment --healthy --tag blue --zone eu-1",
        "kvstore service get payment -w json | jq -r '.[] | select(.routable) | .address'",
    )
)
@namespace_option()
@selection_options
@click.option(
    "--linearizable", is_flag=True, help="Use a linearizable read, which requires a quorum."
)
@service_argument()
@click.pass_obj
def get(
    session: Session, /, service: str, namespace: str, linearizable: bool, **options: Any
) -> None:
    """List the instances of a service.

    With -w json, prints an array of instances. By default, any member responds from its local
    state, even if the cluster has lost quorum. Use --linearizable to rule out stale results.
    """
    requested = selection(options)
    result = call_registry(
        session,
        operations.get_instances(
            service, namespace=namespace, selection=requested, linearizable=linearizable
        ),
    )
    remarks = views.instance_notes(
        ServiceName(namespace, service), result, selected=requested != Selection(health=Health.ALL)
    )
    if session.output_format == "json":
        show_json(json_output.instances(result))
    else:
        show(session, views.instances(result, now_ms()), remarks)


@service.command(
    examples=(
        "kvstore service explain payment payment-1",
        (
            "kvstore service explain payment payment-1 --tag blue   # for clients that filter by "
            "this tag"
        ),
    )
)
@namespace_option()
@caller_options
@service_argument()
@instance_argument()
@click.pass_obj
def explain(
    session: Session, /, service: str, instance: str, namespace: str, **options: Any
) -> None:
    """Explain why an instance does or does not receive traffic.

    The options describe the client's filter, as for `service get`.
    """
    requested = selection(options, Health.HEALTHY)
    result = call_registry(
        session,
        operations.explain(service, instance, namespace=namespace, selection=requested),
    )
    if session.output_format == "json":
        show_json(json_output.explanation(result))
    elif session.output_format == "table":
        rows: list[list[Cell | str]] = [
            [each.rule, "yes" if each.passes else "no", each.text] for each in result.findings
        ]
        show(session, views.TableView(("rule", "passes", "finding"), rows), (result.verdict,))
    else:
        show_lines(views.explanation(result, now_ms()))


@service.command(
    examples=(
        "kvstore service history payment",
        "kvstore service history payment payment-1 --limit 20",
        "kvstore service history payment --at 2026-01-01T12:00:00Z   # instances at that time",
        "kvstore service history payment --at 5m                     # instances five minutes ago",
    )
)
@namespace_option(None, "Namespace.  [default: `default` with SERVICE, otherwise all]")
@click.option(
    "--at", metavar="TIME", help="Show the instances at this time (UTC), or this long ago."
)
@click.option("--revision", type=click.IntRange(1), help="Show the instances at this revision.")
@click.option(
    "--from-revision",
    type=click.IntRange(0),
    default=0,
    help="Show events starting at this revision.",
)
@click.option(
    "--limit",
    type=click.IntRange(1, _EVENTS_MAX),
    default=_DEFAULT_EVENTS,
    show_default=True,
    help="Maximum number of events; the most recent are shown.",
)
@service_argument(required=False)
@instance_argument(required=False)
@click.pass_obj
def history(
    session: Session,
    /,
    service: str | None,
    instance: str | None,
    namespace: str | None,
    at: str | None,
    revision: int | None,
    from_revision: int,
    limit: int,
) -> None:
    """Show registry events, or a service's instances at a point in time.

    Events are listed oldest first, for all services if SERVICE is omitted. History is retained for
    seven days at most. A query for an earlier time fails and reports the oldest time available.
    """
    if at is not None and revision is not None:
        raise bad_args("--at and --revision are mutually exclusive")
    point_in_time = at is not None or revision is not None
    if point_in_time and not service:
        raise bad_args("--at and --revision require a SERVICE")
    at_ms = 0 if at is None else parse_moment(at, now_ms())
    result = call_registry(
        session,
        operations.history(
            service or "",
            instance or "",
            namespace=namespace_of_service(namespace) if service else namespace or EVERY_NAMESPACE,
            time_ms=None if at is None else at_ms,
            revision=revision,
            from_revision=from_revision,
            limit=0 if point_in_time else limit,
            newest_first=not point_in_time,
        ),
    )
    if session.output_format == "json":
        show_json(json_output.history(result, point_in_time=point_in_time))
    elif point_in_time:
        show(session, views.past(result, at_ms))
        if not result.instances and not result.unknown:
            print_notes(f"{service} had no instances at that time")
        print_notes(f"as of revision {result.as_of_revision} ({format_time(result.as_of_ms)})")
    else:
        show(session, views.events(result, with_service=not service))
        if not result.events:
            print_notes(f"no events found for {service or 'any service'}")
