"""Writes the tables and charts of docs/reference/performance.md and the README from one run.

    python -m benchmarks summary FILE…

The files are results of `requests` and `etcd-tool` for the compiled build.
"""

from __future__ import annotations

import argparse
import json
import math
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.comparison.results import Document, Result
from benchmarks.comparison.tables import describe_host, ratio_cell, table, wrapped, write_blocks
from benchmarks.requests.ranking import PEERS, figure
from tests.support.builds import ROOT

_BUILD = "compiled"
_TITLES = {
    "catalog-services": "List all services",
    "catalog-nodes": "List all nodes",
    "catalog-node": "Services of a node",
    "health": "Healthy instances of a service",
    "health-filter": "Instances, with a new filter each time",
    "register": "Register an instance",
    "check-pass": "Pass a TTL check",
    "kv-get": "Read a key",
    "kv-get-uncached": "Read a key, with a new URL each time",
    "kv-recurse-uncached": "List keys, with a new URL each time",
    "kv-put": "Write a key",
    "kv-acquire": "Acquire a lock",
    "txn-get": "Read-only transaction",
    "session-renew": "Renew a session",
    "etcd-get": "Read a key",
    "etcd-prefix": "Read ten adjacent keys",
    "etcd-list": "List 5,000 keys",
    "etcd-keys": "List 5,000 keys without values",
    "etcd-put": "Put",
    "etcd-update": "Compare-and-swap",
    "etcd-update-1": "Compare-and-swap, one client",
    "etcd-watch-1": "Put and its event, one client",
    "etcd-lock-1": "Lock and unlock, one client",
    "etcd-keepalive": "Keep-alive",
    "etcd-json-keepalive": "Keep-alive over JSON",
    "txn-mixed": "Short ranges while their keys change",
    "txn-64": "Transaction of 64 puts",
    "put-512k": "Put of 512 KB",
    "secure-put-1": "Put with TLS, one client",
    "zookeeper-get": "`getData`",
    "zookeeper-exists": "`exists`",
    "zookeeper-children": "List 10 children",
    "zookeeper-children-wide": "List 5,000 children",
    "zookeeper-set": "`setData`",
    "zookeeper-set-1": "`setData`, one client",
    "zookeeper-multi": "`multi`",
    "zookeeper-create-delete": "`create` and `delete`",
    "zookeeper-lock": "Lock handover",
}
"""The rows in the tables, besides each peer's best and worst. The charts show all rows."""
_AUTH_TITLES = {"requests": ", ", "etcd_tool": "authentication"}
"""By suite, the text that only the title of a result with authentication contains."""
_COLORS = {False: "#1f6fb5", True: "#c8570f"}
_TICKS = (0.25, 0.5, 1, 2, 4, 8, 16)
_LABEL_PX, _DOUBLING_PX, _ROW_PX, _TOP_PX = 190, 80, 16, 48


class Measurement(NamedTuple):
    """One row's result against one peer, with or without authentication."""

    result: Result
    peer: str
    auth: bool

    @property
    def ratios(self) -> list[float]:
        return self.result.ratios(_BUILD, self.peer)

    @property
    def ratio(self) -> float:
        return median(self.ratios)

    @property
    def title(self) -> str:
        return _TITLES.get(self.result.name, f"`{self.result.name}`")


def _measurements(documents: Sequence[Document], peer: str) -> list[Measurement]:
    """Returns a peer's measurements, best first. Of several sizes, the worst one counts."""
    worst: dict[tuple[str, bool], Measurement] = {}
    for document in documents:
        for result in document.results:
            if result.ratios(_BUILD, peer):
                new = Measurement(result, peer, _AUTH_TITLES[document.suite] in result.title)
                key = result.name, new.auth
                worst[key] = min(worst.get(key, new), new, key=lambda each: each.ratio)
    return sorted(worst.values(), key=lambda each: -each.ratio)


def _rows(measurements: Sequence[Measurement]) -> dict[str, dict[bool, Measurement]]:
    rows: dict[str, dict[bool, Measurement]] = {}
    for each in measurements:
        rows.setdefault(each.result.name, {})[each.auth] = each
    return rows


def _table(measurements: Sequence[Measurement]) -> str:
    modes = sorted({each.auth for each in measurements})
    shown = {*_TITLES, measurements[0].result.name, measurements[-1].result.name}
    lines = []
    for name, row in _rows(measurements).items():
        if name in shown:
            last = row[max(row)]
            ratios = (
                ratio_cell(row[auth].result, _BUILD, last.peer) if auth in row else ""
                for auth in modes
            )
            lines.append([last.title, figure(last.result, last.peer), *ratios])
    head = [f"{'With' if auth else 'Without'} authentication" for auth in modes]
    return table(["Request", "Peer", *head], lines)


def _x(ratio: float) -> str:
    """Returns a ratio's position on the logarithmic axis, or the axis's end if it lies beyond."""
    doublings = math.log2(min(max(ratio, _TICKS[0]), _TICKS[-1]) / _TICKS[0])
    return f"{_LABEL_PX + _DOUBLING_PX * doublings:.0f}"


def _chart(measurements: Sequence[Measurement]) -> str:
    """Returns an SVG image with each row's median as a dot, and its range as a line."""
    rows = _rows(measurements)
    width, height = int(_x(_TICKS[-1])) + 20, _TOP_PX + _ROW_PX * len(rows) + 8
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" '
        f'viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="12">\n'
        '<rect width="100%" height="100%" fill="white"/>'
    )
    parts = [
        f'<text x="{_LABEL_PX + 200 * auth}" y="16" fill="{_COLORS[auth]}">'
        f"● {'With' if auth else 'Without'} authentication</text>"
        for auth in sorted({each.auth for each in measurements})
    ]
    for tick in _TICKS:
        color = "#333" if tick == 1 else "#ddd"
        parts.append(f'<text x="{_x(tick)}" y="38" text-anchor="middle">{tick:g}x</text>')
        parts.append(f'<path d="M{_x(tick)} {_TOP_PX - 4}V{height - 4}" stroke="{color}"/>')
    for number, (name, row) in enumerate(rows.items()):
        middle = _TOP_PX + _ROW_PX * number + _ROW_PX // 2
        parts.append(f'<text x="{_LABEL_PX - 8}" y="{middle + 4}" text-anchor="end">{name}</text>')
        for auth, each in row.items():
            y, color = middle + (3 if auth else -3) * (len(row) - 1), _COLORS[auth]
            low, high = _x(min(each.ratios)), _x(max(each.ratios))
            parts.append(f'<path d="M{low} {y}H{high}" stroke="{color}"/>')
            parts.append(f'<circle cx="{_x(each.ratio)}" cy="{y}" r="3" fill="{color}"/>')
    return "\n".join((head, *parts, "</svg>\n"))


def _extreme(measurement: Measurement) -> str:
    mode = ", with authentication" if measurement.auth else ""
    return f"{measurement.title}{mode}: {measurement.ratio:.2f}x"


def write(documents: Sequence[Document], root: Path) -> None:
    """Raises SystemExit, and writes nothing, unless one run has measured every peer."""
    runs = {(each.machine["commit"], each.machine["cpu"]) for each in documents}
    if len(runs) > 1:
        raise SystemExit(f"cannot combine the results of {sorted(runs)}; use the files of one run")
    by_peer = {peer: _measurements(documents, peer) for peer in PEERS}
    if missing := [PEERS[peer] for peer, measurements in by_peer.items() if not measurements]:
        raise SystemExit(f"no results for {', '.join(missing)}; measure with --build {_BUILD}")
    versions = {name: version for each in documents for name, version in each.versions.items()}
    names = {peer: f"{title} {versions[peer]}" for peer, title in PEERS.items()}
    host = describe_host(documents[0].machine)
    blocks = {"run": wrapped(f"Measured on {host}; {', '.join(names.values())}.")}
    summary = []
    for peer, measurements in by_peer.items():
        image = f"images/performance-{peer}.svg"
        (root / "docs" / image).write_text(_chart(measurements))
        blocks[peer] = f"{_table(measurements)}\n![All rows against {PEERS[peer]}](../{image})\n"
        best, worst = _extreme(measurements[0]), _extreme(measurements[-1])
        typical = median(each.ratio for each in measurements)
        summary.append([names[peer], best, worst, f"{typical:.2f}x"])
    write_blocks(blocks, root / "docs/reference/performance.md")
    head = ("Compared with", "Best row", "Worst row", "Median of the rows")
    write_blocks({"summary": table(head, summary, text_columns=3)}, root / "README.md")


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    parser.add_argument("results", type=Path, nargs="+")
    paths = parser.parse_args(arguments).results
    write([Document.from_json(json.loads(path.read_bytes())) for path in paths], ROOT)
