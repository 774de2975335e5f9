"""`mesh top`: live request rates, errors and latency between services."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

import click

from kvstore.cli.commands.mesh.group import mesh
from kvstore.cli.context import Session
from kvstore.cli.live import LiveCommand, is_live, text_options
from kvstore.cli.printers import emit
from kvstore.cli.services.present import now_ms, remark, show, show_json
from kvstore.cli.services.times import moment

if TYPE_CHECKING:
    from kvstore.mesh.figures import Reports

__all__ = ("top",)

_LEASE_S = 10
"""How long agents keep reporting after this command is killed."""
_FIRST_S = 0.5
"""Time allowed for the first reports to arrive."""


@mesh.command(
    cls=LiveCommand,
    examples=(
        "kvstore mesh top",
        "kvstore mesh top --count 1 | cat        # print once, as text",
        "kvstore mesh top --count 1 -w json",
    ),
)
@text_options
@click.pass_obj
def top(session: Session, /, interval: float, count: int | None) -> None:
    """Show live request rates, errors and latency between services.

    Covers workloads with a sidecar. Agents report only while a viewer is connected. Press q to
    quit, left or right to choose the sort column, and r to reverse the order. Without a terminal,
    prints a report every --interval.
    """
    from kvstore.mesh.figures import FIGURES_PREFIX, ONLOOKERS_PREFIX, Reports

    client = session.client
    reports = Reports()

    def look() -> None:
        reports.take(client.get_prefix(FIGURES_PREFIX).kvs, time.monotonic())

    live = is_live(session, count)
    with client.lease(_LEASE_S) as lease:
        client.put(ONLOOKERS_PREFIX + f"{lease.id:x}".encode(), b"", lease=lease.id)
        try:
            if live:
                _live(reports, look)
            else:
                _texts(session, reports, look, interval, count)
        except KeyboardInterrupt:
            pass  # the normal way to exit


def _live(reports: Reports, look: Callable[[], None]) -> None:
    from kvstore.agent.envoy.limits import TELL_S
    from kvstore.cli.mesh.traffic import Order, picture, pressed
    from kvstore.cli.services.columns import Look
    from kvstore.cli.services.terminal import Terminal

    order = Order()
    looked_at = 0.0
    with Terminal() as terminal:
        while not order.ended:
            if time.monotonic() - looked_at >= TELL_S / 2:
                look()
                looked_at = time.monotonic()
            size = terminal.size
            style = Look(colours=not os.environ.get("NO_COLOR"), width=size.width)
            terminal.draw(picture(reports.ways, order, size.height, style))
            keys = terminal.keys(TELL_S / 2)
            if keys is None:
                return
            for key in keys:
                order = pressed(order, key)


def _texts(
    session: Session,
    reports: Reports,
    look: Callable[[], None],
    interval_s: float,
    count: int | None,
) -> None:
    from kvstore.agent.envoy.limits import TELL_S
    from kvstore.cli.mesh.traffic import Order, table
    from kvstore.mesh.figures import shape

    printed = 0
    while count is None or printed < count:
        time.sleep(interval_s if printed else TELL_S + _FIRST_S)
        look()
        if session.form == "json":
            show_json([shape(each) for each in reports.ways])
        else:
            if count != 1:
                emit((moment(now_ms()),))
            show(session, table(reports.ways, Order()))
            if not reports.ways:
                remark("no traffic reported by any sidecar")
        printed += 1
