"""`gateway usage`: request counts per API client."""

from __future__ import annotations

from typing import Any

import click

from kvstore import client
from kvstore.base.timestamps import format_time
from kvstore.cli.context import Session
from kvstore.cli.options import ServiceCommand
from kvstore.cli.service_output.present import print_notes, print_result
from kvstore.cli.service_output.views import TableView
from kvstore.extensions.mesh.cli.gateway.group import gateway
from kvstore.extensions.mesh.quotas.records import usage_json


@gateway.command(
    cls=ServiceCommand,
    examples=(
        "kvstore gateway usage",
        "kvstore gateway usage --client alice --by hour --days 1",
    ),
)
@click.option(
    "--client",
    "--key",
    "name",
    default="",
    metavar="NAME",
    help="Show only this client.  [default: all]",
)
@click.option(
    "--by",
    type=click.Choice(("day", "hour"), case_sensitive=False),
    default="day",
    show_default=True,
    help="Aggregation period, in UTC.",
)
@click.option(
    "--days",
    type=click.IntRange(1, 90),
    default=90,
    show_default=True,
    help="Number of past days to include.",
)
@click.pass_obj
def usage(session: Session, /, name: str, by: str, days: int) -> None:
    """Show request counts per API client, newest first.

    Requests are rejected if they exceed the plan's limits or target a service outside the plan.
    Because --key names a client here, pass a TLS key before the command: `kvstore --cert me.pem
    --key me.key gateway usage`.
    """
    response = session.call(client.gateway.usage(name, by_hour=by == "hour", days=days))
    length = len("2026-01-31") if by == "day" else len("2026-01-31T12:00")
    rows: list[Any] = [
        [
            format_time(each.from_ms)[:length].replace("T", " "),
            each.client,
            str(each.passed),
            str(each.refused),
        ]
        for each in response.usage
    ]
    view = TableView((by, "client", "allowed", "rejected"), rows)
    json_rows = [usage_json(each, by_hour=by == "hour") for each in response.usage]
    print_result(
        session, json_rows, view, *([] if rows else ["no requests with an API key were recorded"])
    )
    if response.more:
        print_notes("output truncated; reduce --days or select one --client")
