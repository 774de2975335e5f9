"""Renders the traffic table of `mesh top`. Performs no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from kvstore.cli.services.columns import BOLD, DIM, Cell, Look, columns
from kvstore.cli.services.views import GREEN, RED, YELLOW, View
from kvstore.mesh.figures import Way, failed_share, short_host

__all__ = ("Order", "picture", "pressed", "table")

# ---- tables -------------------------------------------------------------------------------------


def _within(way: Way, share: float) -> float:
    return way.calls.within_ms(share) or 0.0


_SORTS: Final[tuple[tuple[str, Callable[[Way], Any]], ...]] = (
    ("caller", lambda way: (way.caller, way.callee)),
    ("destination", lambda way: (way.callee, way.caller)),
    ("requests/s", lambda way: -way.per_second),
    ("failed", lambda way: -failed_share(way)),
    ("p99", lambda way: -_within(way, 0.99)),
)


@dataclass(frozen=True, slots=True)
class Order:
    """The sort order and exit state of the interactive view."""

    column: int = 0
    reverse: bool = False
    ended: bool = False


def pressed(order: Order, key: str) -> Order:
    """Returns the state after a key press."""
    if key in ("left", "right"):
        step = 1 if key == "right" else -1
        return replace(order, column=(order.column + step) % len(_SORTS))
    if key == "r":
        return replace(order, reverse=not order.reverse)
    return replace(order, ended=order.ended or key == "q")


def table(ways: Iterable[Way], order: Order) -> View:
    """Returns a table with one row per caller and destination."""
    found = sorted(ways, key=_SORTS[order.column][1], reverse=order.reverse)
    ports = Counter(host for host, _ in {each.callee[:2] for each in found})
    headings = ("caller", "destination", "subset", "requests/s", "failed", "p50", "p99")
    rows: list[list[Cell | str]] = [
        [
            way.caller,
            short_host(way.callee.host)
            + (f":{way.callee.port}" if ports[way.callee.host] > 1 else ""),
            way.callee.subset,
            f"{way.per_second:.1f}",
            _share(failed_share(way)),
            _time(way, 0.5),
            _time(way, 0.99),
            _left_out(way),
        ]
        for way in found
    ]
    return View((*headings, "ejected"), rows)


def _share(failed: float) -> Cell:
    colour = GREEN if not failed else YELLOW if failed < 0.01 else RED
    return Cell(f"{100 * failed:.3g}%", colour)


def _time(way: Way, share: float) -> str:
    found = way.calls.within_ms(share)
    return "" if found is None else f"{found:g} ms" if found < 1000 else f"{found / 1000:g} s"


def _left_out(way: Way) -> Cell:
    count = way.calls.ejected
    return Cell(f"{count} instance{'s' * (count > 1)}" if count else "", YELLOW)


def picture(ways: Sequence[Way], order: Order, height: int, look: Look) -> list[str]:
    """Returns the lines of one full-screen frame."""
    by = _SORTS[order.column][0] + (", reversed" if order.reverse else "")
    view = table(ways, order)
    lines = list(columns(view.headings, view.rows, look)) if ways else ["no traffic yet"]
    title = f"{sum(each.per_second for each in ways):.1f} requests/s"
    keys = look.paint(f"q quit  ←→ sort: {by}  r reverse", DIM)
    return [look.paint(title, BOLD), "", *lines[: height - 4], "", keys]
