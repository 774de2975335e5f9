"""`mesh top`: live request rates, errors and latency between services."""

from __future__ import annotations

import itertools
import math
import os
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import click

from kvstore.base.timestamps import format_time
from kvstore.cli.context import Session
from kvstore.cli.printers import emit
from kvstore.cli.service_output.arguments import namespace_option
from kvstore.cli.service_output.columns import Style
from kvstore.cli.service_output.present import now_ms, print_notes, show, show_json
from kvstore.cli.top_common import LiveCommand, is_live, text_options
from kvstore.client.call import Effect, Unary, as_is
from kvstore.errors import Code, EtcdError
from kvstore.extensions.mesh.cli.mesh.group import mesh
from kvstore.extensions.mesh.cli.traffic import SortState, handle_key, render_frame, table
from kvstore.extensions.mesh.limits import STATS_INTERVAL_S, VIEWER_LEASE_S
from kvstore.extensions.mesh.traffic_stats import SHARED_CHANNEL, TrafficReports, edge_json
from kvstore.pb import mesh_pb2 as pb

if TYPE_CHECKING:
    from kvstore.client import Client

_FIRST_REPORT_S = 0.5
"""Time allowed for the first reports to arrive."""
_POLL_MAX_S = VIEWER_LEASE_S / 3
"""Maximum time between two requests. Agents stop reporting if there are none."""


@mesh.command(
    cls=LiveCommand,
    examples=(
        "kvstore mesh top",
        "kvstore mesh top -n shop",
        "kvstore mesh top --count 1 | cat        # print once, as text",
        "kvstore mesh top --count 1 -w json",
    ),
)
@namespace_option(None, "Show only the callers in this namespace.")
@text_options
@click.pass_obj
def top(session: Session, /, namespace: str | None, interval: float, count: int | None) -> None:
    """Show live request rates, errors and latency between services.

    Covers workloads with a sidecar. Agents report only while a viewer is connected. Press q to
    quit, left or right to choose the sort column, and r to reverse the order. Without a terminal,
    prints a report every --interval.
    """

    reports = TrafficReports()
    with ExitStack() as stack:
        source = _ReportSource(session.client, namespace or "", stack)

        def refresh() -> None:
            reports.update(source.read(), time.monotonic())

        try:
            if is_live(session, count):
                _run_interactive(reports, refresh)
            else:
                _print_reports(session, reports, refresh, interval, count)
        except KeyboardInterrupt:
            pass  # the normal way to exit


class _ReportSource:
    """Reads the stored reports, which also keeps the agents reporting."""

    def __init__(self, client: Client, namespace: str, stack: ExitStack) -> None:
        self._client = client
        self._namespace = namespace
        self._stack = stack
        self._has_viewer_key = False

    def read(self) -> Iterable[Any]:
        request = pb.TrafficRequest(namespace=self._namespace)
        try:
            return list(self._client.call(Unary.of(request, Effect.READ, as_is)).reports)
        except EtcdError as error:
            if error.code is not Code.UNIMPLEMENTED:
                raise
        return self._read_directly()

    def _read_directly(self) -> Iterable[Any]:
        """Reads through a member of version 1.1.0, which lacks the GetTraffic RPC."""
        if not self._has_viewer_key:
            lease = self._stack.enter_context(self._client.lease(VIEWER_LEASE_S))
            self._client.put(SHARED_CHANNEL.viewers + f"{lease.id:x}".encode(), b"", lease=lease.id)
            self._has_viewer_key = True
        inner = f"{self._namespace}/" if self._namespace else ""
        return self._client.get_prefix(SHARED_CHANNEL.reports + inner.encode()).kvs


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
    refresh()
    for printed in itertools.islice(itertools.count(), count):
        wait_s = interval_s if printed else STATS_INTERVAL_S + _FIRST_REPORT_S
        steps = math.ceil(wait_s / _POLL_MAX_S) or 1
        for _ in range(steps):
            time.sleep(wait_s / steps)
            refresh()
        if session.output_format == "json":
            show_json([edge_json(each) for each in reports.edges])
        else:
            if count != 1:
                emit((format_time(now_ms()),))
            show(session, table(reports.edges, SortState()))
            if not reports.edges:
                print_notes("no traffic reported by any sidecar")
