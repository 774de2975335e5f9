"""The `gateway plan` commands, which manage usage plans."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

import click

from kvstore import client
from kvstore.cli.commands.gateway.group import call_newer, gateway, silent
from kvstore.cli.context import Session
from kvstore.cli.exits import bad_args
from kvstore.cli.options import ServiceGroup
from kvstore.cli.services.present import remark, tell
from kvstore.cli.services.views import View
from kvstore.mesh.plans.records import UNITS, plan_shape, told_calls

__all__ = ("calls_of", "plan")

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
    given = {unit: count for unit, count in calls.items() if count}
    if bool(given) == unlimited:
        flags = ", ".join(f"--{unit.replace('_', '-')}" for unit in calls)
        raise bad_args(f"no limit specified; set --unlimited, or one or more of {flags}")
    operation = client.gateway.set_plan(name, services=services, quotas=_quotas(quotas), **given)
    answer = call_newer(session, operation)
    tell(session, plan_shape(answer.plan), f"Plan {answer.plan.name}: {calls_of(answer.plan)}")
    remark(*silent(answer.silent_members))


@plan.command("list", examples=("kvstore gateway plan list", "kvstore gateway plan list -w json"))
@click.pass_obj
def list_(session: Session, /) -> None:
    """List usage plans."""
    answer = session.call(client.gateway.plans())
    # Scripts rely on the position of the first columns. The others appear only if a plan uses them.
    more = {
        "per hour": [str(each.per_hour or "") for each in answer.plans],
        "per month": [str(each.per_month or "") for each in answer.plans],
        "quotas": ["; ".join(map(_quota_of, each.quotas)) for each in answer.plans],
    }
    more = {heading: column for heading, column in more.items() if any(column)}
    rows: list[Any] = [
        [
            each.name,
            *(str(getattr(each, f"per_{unit}") or "") for unit in _UNITS),
            ", ".join(each.services) or "all",
            *(column[row] for column in more.values()),
        ]
        for row, each in enumerate(answer.plans)
    ]
    view = View(("plan", "per second", "per minute", "per day", "services", *more), rows)
    shapes = [plan_shape(each) for each in answer.plans]
    tell(session, shapes, view, *([] if rows else ["no usage plans found"]))
    remark(*(f"invalid plan {key}: {why}" for key, why in sorted(answer.problems.items())))


@plan.command(examples=("kvstore gateway plan delete gold",))
@click.argument("name")
@click.pass_obj
def delete(session: Session, /, name: str) -> None:
    """Delete a usage plan that no client uses."""
    session.call(client.gateway.delete_plan(name))
    tell(session, {"deleted": name}, f"Plan {name} deleted")


def calls_of(told: Any) -> str:
    """Describes a `Plan` message, such as `5 requests per second, for default/payment`."""
    services = f", for {', '.join(told.services)}" if told.services else ""
    quotas = "".join(f"; {_quota_of(each)}" for each in told.quotas)
    return (_said(told) or "unlimited requests") + services + quotas


def _said(told: Any) -> str:
    counts = told_calls(told).items()
    return ", ".join(f"{count} requests per {unit.removeprefix('per_')}" for unit, count in counts)


def _quota_of(told: Any) -> str:
    return f"{told.service}: {_said(told)}"


def _quotas(typed: Iterable[str]) -> dict[str, dict[str, int]]:
    """Parses --quota values such as `payment=10/minute`. A service may have several."""
    found: dict[str, dict[str, int]] = {}
    for text in typed:
        parts = _QUOTA.fullmatch(text.strip())
        if parts is None or parts[3] not in UNITS or not int(parts[2]):
            units = ", ".join(UNITS)
            raise bad_args(
                f"invalid --quota {text[:80]!r}; use the form payment=10/minute, with one of the "
                f"units {units}"
            )
        calls = found.setdefault(parts[1], {})
        if f"per_{parts[3]}" in calls:
            raise bad_args(f"--quota sets two limits per {parts[3]} for {parts[1]}")
        calls[f"per_{parts[3]}"] = int(parts[2])
    return found
