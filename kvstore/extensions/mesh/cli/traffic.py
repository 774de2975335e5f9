"""Renders the traffic table of `mesh top`. Performs no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from kvstore.cli.service_output.columns import BOLD, DIM, Cell, Style, columns
from kvstore.cli.service_output.views import GREEN, RED, YELLOW, TableView
from kvstore.extensions.mesh.traffic_stats import TrafficEdge, failed_share, short_host

# ---- tables -------------------------------------------------------------------------------------


_SORTS: Final[tuple[tuple[str, Callable[[TrafficEdge], Any]], ...]] = (
    ("caller", lambda edge: (edge.caller, edge.callee)),
    ("destination", lambda edge: (edge.callee, edge.caller)),
    ("requests/s", lambda edge: -edge.per_second),
    ("failed", lambda edge: -failed_share(edge)),
    ("p99", lambda edge: -(edge.calls.quantile_ms(0.99) or 0.0)),
)


@dataclass(frozen=True, slots=True)
class SortState:
    """The sort order and exit state of the interactive view."""

    column: int = 0
    reverse: bool = False
    ended: bool = False


def handle_key(order: SortState, key: str) -> SortState:
    """Returns the state after a key press."""
    if key in ("left", "right"):
        step = 1 if key == "right" else -1
        return replace(order, column=(order.column + step) % len(_SORTS))
    if key == "r":
        return replace(order, reverse=not order.reverse)
    return replace(order, ended=order.ended or key == "q")


def table(edges: Iterable[TrafficEdge], order: SortState) -> TableView:
    """Returns a table with one row per caller and destination."""
    ordered = sorted(edges, key=_SORTS[order.column][1], reverse=order.reverse)
    ports = Counter(host for host, _ in {each.callee[:2] for each in ordered})
    headings = ("caller", "destination", "subset", "requests/s", "failed", "p50", "p99")
    rows: list[list[Cell | str]] = [
        [
            edge.caller,
            short_host(edge.callee.host)
            + (f":{edge.callee.port}" if ports[edge.callee.host] > 1 else ""),
            edge.callee.subset,
            f"{edge.per_second:.1f}",
            _share(failed_share(edge)),
            _time(edge, 0.5),
            _time(edge, 0.99),
            _ejected(edge),
        ]
        for edge in ordered
    ]
    return TableView((*headings, "ejected"), rows)


def _share(failed: float) -> Cell:
    color = GREEN if not failed else YELLOW if failed < 0.01 else RED
    return Cell(f"{100 * failed:.3g}%", color)


def _time(edge: TrafficEdge, share: float) -> str:
    latency_ms = edge.calls.quantile_ms(share)
    return (
        ""
        if latency_ms is None
        else f"{latency_ms:g} ms"
        if latency_ms < 1000
        else f"{latency_ms / 1000:g} s"
    )


def _ejected(edge: TrafficEdge) -> Cell:
    count = edge.calls.ejected
    return Cell(f"{count} instance{'s' * (count > 1)}" if count else "", YELLOW)


def render_frame(
    edges: Sequence[TrafficEdge], order: SortState, height: int, style: Style
) -> list[str]:
    """Returns the lines of one full-screen frame."""
    by = _SORTS[order.column][0] + (", reversed" if order.reverse else "")
    view = table(edges, order)
    lines = list(columns(view.headings, view.rows, style)) if edges else ["no traffic yet"]
    title = f"{sum(each.per_second for each in edges):.1f} requests/s"
    keys = style.colorize(f"q quit  ←→ sort: {by}  r reverse", DIM)
    return [style.colorize(title, BOLD), "", *lines[: height - 4], "", keys]
