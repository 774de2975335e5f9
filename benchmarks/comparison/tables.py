"""Formats the comparisons' results as Markdown: a table per peer, and the README's summary."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Mapping, Sequence
from statistics import median
from typing import Any

from benchmarks.comparison.results import Document, Result

__all__ = ("describe_host", "headline", "peer_tables", "ratio_cell", "table", "wrapped")

_BUILDS = ("compiled", "source")
_PEERS = {"consul": "Consul", "coredns": "CoreDNS", "etcd": "etcd"}
_MODES = {"": "", "-cached": ", with Consul's agent cache"}
"""The suffixes that a peer's name has as a contender, and what they add to a row's title."""
_HEADLINE = {
    "consul": ("health", "dns", "register", "wake"),
    "coredns": ("dns",),
    "etcd": ("put-1", "put", "range", "txn", "keepalive"),
}
_TOOLS = {"benchmark": "etcd's `benchmark`", "": "Our own"}


def wrapped(text: str) -> str:
    """Wraps a paragraph to the line length of the documentation."""
    lines = textwrap.wrap(text, 120, break_long_words=False, break_on_hyphens=False)
    return "\n".join((*lines, ""))


def table(head: Sequence[str], rows: Iterable[Sequence[str]], text_columns: int = 1) -> str:
    """Returns a Markdown table in which all but the first columns are aligned to the right."""
    lines = [f"| {' | '.join(cells)} |" for cells in (head, *rows)]
    lines.insert(1, "|" + "---|" * text_columns + "--:|" * (len(head) - text_columns))
    return "\n".join((*lines, ""))


def describe_host(machine: Mapping[str, Any]) -> str:
    kernel = ".".join(machine["kernel"].split(".")[:2])
    return (
        f"{machine['date'][:10]}, commit {machine['commit']}; {machine['cores']} cores "
        f"({machine['cpu']}), {machine['memory_gb']} GB, Linux {kernel}; Python {machine['python']}"
    )


def _measured(documents: Sequence[Document], peer: str) -> list[tuple[Document, Result]]:
    """Returns the rows in which the peer ran. A later document replaces rows of the same name."""
    return list(
        {
            result.name: (document, result)
            for document in documents
            for result in document.results
            if result.median(peer) is not None
        }.values()
    )


def _number(value: float | None) -> str:
    if value is None:
        return "–"
    return f"{value:,.0f}" if value >= 10 else f"{value:.1f}"


def _tool(result: Result) -> str:
    return _TOOLS.get(result.tool, f"`{result.tool}`")


def ratio_cell(result: Result, build: str, contender: str, *, spread: bool) -> str:
    ratios = result.ratios(build, contender)
    if not ratios:
        return "–"
    cell = f"{median(ratios):.2f}x"
    return f"{cell} ({min(ratios):.2f} to {max(ratios):.2f})" if spread and ratios[1:] else cell


def _cells(result: Result, contender: str) -> list[str]:
    """Returns the peer's figure, the ratio of each build, p99 and CPU time."""

    def all_three(figure: str) -> str:
        values = [result.median(name, figure) for name in (contender, *_BUILDS)]
        return "; ".join(map(_number, values)) if any(values) else ""

    return [
        _number(result.median(contender)) + ("/s" if result.unit == "/s" else f" {result.unit}"),
        *(ratio_cell(result, build, contender, spread=True) for build in _BUILDS),
        all_three("p99_ms"),
        all_three("cpu_us"),
    ]


def _caption(document: Document, peer: str, tools: Iterable[str]) -> str:
    programs = dict.fromkeys((peer, *(["etcd"] if peer == "coredns" else []), *filter(None, tools)))
    versions = ", ".join(f"{_PEERS.get(each, each)} {document.versions[each]}" for each in programs)
    return wrapped(
        f"`python -m benchmarks.{document.suite} --pairs {document.pairs} --seconds "
        f"{document.seconds}` on {describe_host(document.machine)}; {versions}. Syncing 4 KiB took "
        f"{document.machine['fdatasync_ms']} ms."
    )


def peer_tables(documents: Sequence[Document]) -> dict[str, str]:
    """Returns a table and its caption for each peer that was measured."""
    tables = {}
    for peer, title in _PEERS.items():
        measured = _measured(documents, peer)
        if not measured:
            continue
        head = ("Workload", "Tool", title, "Compiled", "Pure Python", "p99, ms", "CPU, µs")
        rows = [
            [result.title + remark, _tool(result), *_cells(result, peer + mode)]
            for _, result in measured
            for mode, remark in _MODES.items()
            if result.median(peer + mode) is not None
        ]
        captions = dict.fromkeys(
            _caption(document, peer, [each.tool for own, each in measured if own is document])
            for document, _ in measured
        )
        invalid = sum(len(result.invalid) for _, result in measured)
        notes = [f"Invalid runs that were discarded: {invalid}.\n"] if invalid else []
        tables[peer] = "\n".join((table(head, rows, text_columns=2), *captions, *notes))
    return tables


def _fastest_mode(result: Result, peer: str) -> str:
    rates = {peer + mode: result.median(peer + mode) or 0.0 for mode in _MODES}
    return max(rates, key=rates.__getitem__) if result.unit == "/s" else peer


def headline(documents: Sequence[Document]) -> str:
    """Returns the main rows, each against the peer's faster mode, or "" if none was measured."""
    rows, machines = [], []
    for peer, names in _HEADLINE.items():
        for document, result in _measured(documents, peer):
            if result.name in names:
                contender = _fastest_mode(result, peer)
                ratios = [ratio_cell(result, build, contender, spread=False) for build in _BUILDS]
                version = f"{_PEERS[peer]} {document.versions[peer]}"
                rows.append([version, result.title, _tool(result), *ratios])
                machines.append(f"{document.machine['cores']} cores ({document.machine['cpu']})")
    if not rows:
        return ""
    head = ("Compared with", "Workload", "Load tool", "Compiled", "Pure Python")
    caption = f"The servers and the load tool shared {' or '.join(dict.fromkeys(machines))}."
    return "\n".join((table(head, rows, text_columns=3), wrapped(caption)))
