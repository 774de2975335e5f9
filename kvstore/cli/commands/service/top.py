"""`service top`: a live overview of all services."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

import click

from kvstore.base.timestamps import format_time
from kvstore.cli.commands.service.group import service
from kvstore.cli.context import Session
from kvstore.cli.printers import emit
from kvstore.cli.service_output.arguments import EVERY_NAMESPACE, namespace_option
from kvstore.cli.service_output.columns import Style
from kvstore.cli.service_output.frame import draw, services_table
from kvstore.cli.service_output.present import now_ms, show_json
from kvstore.cli.service_output.top_state import ServiceRow, TopModel, TopState, handle_key, visible
from kvstore.cli.top_common import LiveCommand, is_live, text_options
from kvstore.client.registry.values import Health, Selection

if TYPE_CHECKING:
    from kvstore.client.registry.blocking import RegistryWatch


_REDRAW_S = 0.1
"""Minimum interval between redraws."""
_TICK_S = 1.0
"""Redraw interval without changes, which keeps the ages current."""


@service.command(
    cls=LiveCommand,
    examples=(
        "kvstore service top",
        "kvstore service top -n shop",
        "kvstore service top --count 1 | cat        # print once, as text",
    ),
)
@namespace_option(None, "Show only this namespace.")
@text_options
@click.pass_obj
def top(session: Session, /, namespace: str | None, interval: float, count: int | None) -> None:
    """Show a live view of all services, their health and recent changes.

    Press q to quit, / to filter by name, left or right to choose the sort column, r to reverse the
    order, up or down to select a service, Enter to show its instances, and Esc to go back. Updates
    come from a watch, not from polling. Without a terminal, prints a report every --interval.
    """
    selection = Selection(health=Health.ALL)
    watch = session.client.registry.watch(
        namespace=namespace or EVERY_NAMESPACE, selection=selection
    )
    live = is_live(session, count)
    with watch:
        try:
            if live:
                _InteractiveView(watch).run()
            else:
                _print_reports(session, watch, interval, count)
        except KeyboardInterrupt:
            pass  # the normal way to exit


class _InteractiveView:
    """The interactive view. A background thread receives updates while the main thread draws and
    reads keys."""

    def __init__(self, watch: RegistryWatch) -> None:
        self._watch = watch
        self._model = TopModel()
        self._lock = threading.Lock()
        self._failed: Exception | None = None
        self._ended = False

    def run(self) -> None:
        """Runs until the user quits or the watch is closed."""
        from kvstore.cli.service_output.terminal import Terminal

        state = TopState()
        colors = not os.environ.get("NO_COLOR")
        with Terminal() as terminal:
            reader = threading.Thread(target=self._read, args=(terminal.wake,), daemon=True)
            reader.start()
            while not (state.ended or self._ended):
                with self._lock:
                    frame = draw(self._model, state, terminal.size, now_ms(), colors=colors)
                terminal.draw(frame)
                drawn_at = time.monotonic()
                keys = terminal.keys(_TICK_S)
                if keys is None:
                    break
                for key in keys:
                    with self._lock:
                        rows = visible(self._model.rows(), state)
                    state = handle_key(state, key, rows)
                if not keys:
                    # Rate-limits redraws during a burst of updates.
                    time.sleep(max(drawn_at + _REDRAW_S - time.monotonic(), 0.0))
            self._watch.cancel()
            reader.join()
        if self._failed is not None:
            raise self._failed

    def _read(self, wake: Callable[[], None]) -> None:
        try:
            for update in self._watch:
                with self._lock:
                    self._model.apply(update, now_ms())
                wake()
        except Exception as error:  # re-raised in the main thread
            self._failed = error
        self._ended = True
        wake()


def _print_reports(
    session: Session, watch: RegistryWatch, interval_s: float, count: int | None
) -> None:
    model = TopModel()
    printed = 0
    while count is None or printed < count:
        # The first update is a snapshot, which is already available if the watch was created.
        deadline = time.monotonic() + (interval_s if printed else 0.0)
        while not model.loaded or time.monotonic() < deadline:
            remaining = deadline - time.monotonic() if model.loaded else None
            update = watch.get(remaining if remaining is None else max(remaining, 0.0))
            if update is not None:
                model.apply(update, now_ms())
            elif remaining is None:
                return
        _print_report(session, model)
        printed += 1


def _print_report(session: Session, model: TopModel) -> None:
    rows = visible(model.rows(), TopState())
    if session.output_format == "json":
        show_json([_to_json(row) for row in rows])
        return
    emit((f"{format_time(now_ms())}  revision {model.revision}",))
    emit(services_table(rows, Style(), now_ms()) if rows else ("no services registered",))


def _to_json(row: ServiceRow) -> dict[str, object]:
    return {
        "namespace": row.name.namespace,
        "service": row.name.service,
        "instances": row.instances,
        "routable": row.routable,
        "stale": row.stale,
        "by_status": {str(status): number for status, number in sorted(row.by_status.items())},
        "changed_at": format_time(row.changed_ms),
    }
