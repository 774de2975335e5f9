"""`mesh top`: live request rates, errors and latency between services."""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Callable

import click

from kvstore.base.timestamps import format_time
from kvstore.cli.context import Session
from kvstore.cli.printers import emit
from kvstore.cli.service_output.columns import Style
from kvstore.cli.service_output.present import now_ms, print_notes, show, show_json
from kvstore.cli.top_common import LiveCommand, is_live, text_options
from kvstore.extensions.mesh.cli.mesh.group import mesh
from kvstore.extensions.mesh.cli.traffic import SortState, handle_key, render_frame, table
from kvstore.extensions.mesh.limits import STATS_INTERVAL_S
from kvstore.extensions.mesh.traffic_stats import (
    REPORTS_PREFIX,
    WATCHERS_PREFIX,
    TrafficReports,
    edge_json,
)

_LEASE_S = 10
"""How long agents keep reporting after this command is killed."""
_FIRST_REPORT_S = 0.5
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

    client = session.client
    reports = TrafficReports()

    def refresh() -> None:
        reports.update(client.get_prefix(REPORTS_PREFIX).kvs, time.monotonic())

    live = is_live(session, count)
    with client.lease(_LEASE_S) as lease:
        client.put(WATCHERS_PREFIX + f"{lease.id:x}".encode(), b"", lease=lease.id)
        try:
            if live:
                _run_interactive(reports, refresh)
            else:
                _print_reports(session, reports, refresh, interval, count)
        except KeyboardInterrupt:
            pass  # the normal way to exit


def _run_interactive(reports: TrafficReports, refresh: Callable[[], None]) -> None:
    from kvstore.cli.service_output.terminal import Terminal

    order = SortState()
    refreshed_at = 0.0
    with Terminal() as terminal:
        while not order.ended:
            if time.monotonic() - refreshed_at >= STATS_INTERVAL_S / 2:
                refresh()
                refreshed_at = time.monotonic()
            size = terminal.size
            style = Style(colors=not os.environ.get("NO_COLOR"), width=size.width)
            terminal.draw(render_frame(reports.edges, order, size.height, style))
            keys = terminal.keys(STATS_INTERVAL_S / 2)
            if keys is None:
                return
            for key in keys:
                order = handle_key(order, key)


def _print_reports(
    session: Session,
    reports: TrafficReports,
    refresh: Callable[[], None],
    interval_s: float,
    count: int | None,
) -> None:

    for printed in itertools.islice(itertools.count(), count):
        time.sleep(interval_s if printed else STATS_INTERVAL_S + _FIRST_REPORT_S)
        refresh()
        if session.output_format == "json":
            show_json([edge_json(each) for each in reports.edges])
        else:
            if count != 1:
                emit((format_time(now_ms()),))
            show(session, table(reports.edges, SortState()))
            if not reports.edges:
                print_notes("no traffic reported by any sidecar")
