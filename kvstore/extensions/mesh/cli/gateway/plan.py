"""The `gateway plan` commands, which manage usage plans."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

import click

from kvstore import client
from kvstore.cli.context import Session
from kvstore.cli.exits import bad_args
from kvstore.cli.options import ServiceGroup
from kvstore.cli.service_output.present import print_notes, print_result
from kvstore.cli.service_output.views import TableView
from kvstore.extensions.mesh.cli.gateway.group import (
    gateway,
    unacknowledged_warning,
)
from kvstore.extensions.mesh.quotas.records import UNITS, limits_of_message, plan_json

_CALLS = click.IntRange(min=1)
_UNITS = ("second", "minute", "day")
_QUOTA = re.compile(r"([^=]+)=([0-9]+)/(?:per_)?([a-z]+)")


@gateway.group(
    cls=ServiceGroup,
    examples=(
        "kvstore gateway plan set gold --per-minute 1000",
        "kvstore gateway plan list",
    ),
)
def plan() -> None:
    """Manage usage plans: rate limits, quotas and allowed services."""


@plan.command(
    "set",
    examples=(
        "kvstore gateway plan set gold --per-minute 1000 --per-day 200000",
        "kvstore gateway plan set partner --per-second 5 --service payment --service order.shop",
        "kvstore gateway plan set silver --per-hour 100 --quota payment=2/minute",
        "kvstore gateway plan set own --unlimited",
    ),
)
@click.argument("name")
@click.option(
    "--per-second", type=_CALLS, metavar="LIMIT", help="Maximum requests per second (fixed window)."
)
@click.option(
    "--per-minute", type=_CALLS, metavar="LIMIT", help="Maximum requests per minute (fixed window)."
)
@click.option(
    "--per-hour", type=_CALLS, metavar="LIMIT", help="Maximum requests per hour (fixed window)."
)
@click.option(
    "--per-day",
    type=_CALLS,
    metavar="LIMIT",
    help="Maximum requests per day, reset at midnight UTC.",
)
@click.option(
    "--per-month", type=_CALLS, metavar="LIMIT", help="Maximum requests per calendar month (UTC)."
)
@click.option("--unlimited", is_flag=True, help="Allow an unlimited number of requests.")
@click.option(
    "--service",
    "services",
    multiple=True,
    metavar="NAME",
    help="Allowed service, such as payment or payment.shop (repeatable).  [default: all]",
)
@click.option(
    "--quota",
    "quotas",
    multiple=True,
    metavar="NAME=LIMIT/UNIT",
    help="Separate quota for one service, such as payment=10/minute (repeatable).",
)
@click.pass_obj
def set_(
    session: Session,
    /,
    name: str,
    unlimited: bool,
    services: tuple[str, ...],
    quotas: tuple[str, ...],
    **calls: int | None,
) -> None:
    """Create or replace a usage plan. Changes apply to its clients immediately."""
    limits = {unit: count for unit, count in calls.items() if count}
    if bool(limits) == unlimited:
        flags = ", ".join(f"--{unit.replace('_', '-')}" for unit in calls)
        raise bad_args(f"no limit specified; set --unlimited, or one or more of {flags}")
    operation = client.gateway.set_plan(
        name, services=services, quotas=_parse_quotas(quotas), **limits
    )
    response = session.call(operation)
    print_result(
        session,
        plan_json(response.plan),
        f"Plan {response.plan.name}: {describe_plan(response.plan)}",
    )
    print_notes(*unacknowledged_warning(response.silent_members))


@plan.command("list", examples=("kvstore gateway plan list", "kvstore gateway plan list -w json"))
@click.pass_obj
def list_(session: Session, /) -> None:
    """List usage plans."""
    response = session.call(client.gateway.plans())
    # Scripts rely on the position of the first columns. The others appear only if a plan uses them.
    extra_columns = {
        "per hour": [str(each.per_hour or "") for each in response.plans],
        "per month": [str(each.per_month or "") for each in response.plans],
        "quotas": ["; ".join(map(_describe_quota, each.quotas)) for each in response.plans],
    }
    extra_columns = {heading: column for heading, column in extra_columns.items() if any(column)}
    rows: list[Any] = [
        [
            each.name,
            *(str(getattr(each, f"per_{unit}") or "") for unit in _UNITS),
            ", ".join(each.services) or "all",
            *(column[row] for column in extra_columns.values()),
        ]
        for row, each in enumerate(response.plans)
    ]
    view = TableView(
        ("plan", "per second", "per minute", "per day", "services", *extra_columns), rows
    )
    json_rows = [plan_json(each) for each in response.plans]
    print_result(session, json_rows, view, *([] if rows else ["no usage plans found"]))
    print_notes(
        *(f"invalid plan {key}: {reason}" for key, reason in sorted(response.problems.items()))
    )


@plan.command(examples=("kvstore gateway plan delete gold",))
@click.argument("name")
@click.pass_obj
def delete(session: Session, /, name: str) -> None:
    """Delete a usage plan that no client uses."""
    session.call(client.gateway.delete_plan(name))
    print_result(session, {"deleted": name}, f"Plan {name} deleted")


def describe_plan(message: Any) -> str:
    """Describes a `Plan` message, such as `5 requests per second, for default/payment`."""
    services = f", for {', '.join(message.services)}" if message.services else ""
    quotas = "".join(f"; {_describe_quota(each)}" for each in message.quotas)
    return (_describe_limits(message) or "unlimited requests") + services + quotas


def _describe_limits(message: Any) -> str:
    counts = limits_of_message(message).items()
    return ", ".join(f"{count} requests per {unit.removeprefix('per_')}" for unit, count in counts)


def _describe_quota(message: Any) -> str:
    return f"{message.service}: {_describe_limits(message)}"


def _parse_quotas(values: Iterable[str]) -> dict[str, dict[str, int]]:
    """Parses --quota values such as `payment=10/minute`. A service may have several."""
    quotas: dict[str, dict[str, int]] = {}
    for text in values:
        parts = _QUOTA.fullmatch(text.strip())
        if parts is None or parts[3] not in UNITS or not int(parts[2]):
            units = ", ".join(UNITS)
            raise bad_args(
                f"invalid --quota {text[:80]!r}; use the form payment=10/minute, with one of the "
                f"units {units}"
            )
        calls = quotas.setdefault(parts[1], {})
        if f"per_{parts[3]}" in calls:
            raise bad_args(f"--quota sets two limits per {parts[3]} for {parts[1]}")
        calls[f"per_{parts[3]}"] = int(parts[2])
    return quotas
