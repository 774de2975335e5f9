"""Reports an import's progress: a line per changed instance, and totals."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from kvstore.agent.importer.keys import Copied
from kvstore.agent.importer.plan import Plan, shown
from kvstore.cli.gotext import to_json
from kvstore.cli.printers import emit
from kvstore.cli.services.columns import plain
from kvstore.cli.services.present import remark

__all__ = ("Teller",)


class _Line(NamedTuple):
    what: str
    name: str
    text: str


class Teller:
    """Prints import results, without repeating lines from the previous round."""

    def __init__(self, form: str, *, dry_run: bool) -> None:
        """`form` is the --write-out format."""
        self._form = form
        self._start = "dry run, no changes made: " if dry_run else ""
        self._told: set[_Line] = set()

    def tell(self, plan: Plan, *, sums: bool) -> None:
        """Prints changes to stdout and, if `sums` is set, totals to stderr."""
        lasting = set(_lasting(plan))
        lines = [*_changes(plan), *sorted(lasting - self._told)]
        self._told = lasting
        self._show(lines)
        if sums:
            counts = Counter(line.what for line in lines)
            remark(self._start + _sums(counts, plan.same))

    def tell_keys(self, keys: Copied) -> None:
        """Prints the result of copying Consul's keys."""
        why = "already exists with a different value or flags; not overwritten"
        self._show([_Line("differs", name, why) for name in keys.different])
        counts = Counter({"copied": keys.copied, "different": len(keys.different)})
        remark(f"{self._start}keys: {_sums(counts, keys.same)}")

    def _show(self, lines: list[_Line]) -> None:
        if self._form == "json":
            emit(to_json(line._asdict()) for line in lines)
        else:
            emit(
                f"{each.what:<8}  {plain(each.name)}  {plain(each.text)}".rstrip() for each in lines
            )


def _sums(counts: Counter[str], same: int) -> str:
    sums = [f"{count} {word}" for word, count in counts.items() if count]
    if same:
        sums.append(f"{same} unchanged")
    return ", ".join(sums) or "nothing"


def _changes(plan: Plan) -> Iterator[_Line]:
    for name, revision, after in plan.changes:
        if after is None:
            yield _Line("removed", shown(name), "")
        else:
            place = f"[{after.address}]" if ":" in after.address else after.address
            text = f"{after.status}  {place}{f':{after.port}' if after.port else ''}"
            yield _Line("changed" if revision else "copied", shown(name), text)


def _lasting(plan: Plan) -> Iterator[_Line]:
    """Yields the lines that describe a state rather than a change, and so recur in every round."""
    for name in plan.moved:
        yield _Line("moved", shown(name), "now registered directly")
    for written, why in plan.left_out.items():
        yield _Line("left out", written, why)
    for name in plan.doubtful:
        yield _Line(
            "kept", shown(name), "no longer visible at the source, possibly for lack of permission"
        )
