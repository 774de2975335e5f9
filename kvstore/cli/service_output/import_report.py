"""Reports an import's progress: a line per changed instance, and totals."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from shlex import quote
from typing import NamedTuple

from kvstore.agent.importer.plan import ImportPlan, display_name
from kvstore.cli.exits import CliError
from kvstore.cli.go_format import to_json
from kvstore.cli.printers import emit
from kvstore.cli.service_output.columns import sanitize
from kvstore.cli.service_output.present import print_notes


class _Line(NamedTuple):
    what: str
    name: str
    text: str


class ImportReporter:
    """Prints import results, without repeating lines from the previous round."""

    def __init__(self, output_format: str, *, dry_run: bool, accepted: Sequence[str] = ()) -> None:
        """`output_format` is the --write-out format, and `accepted` the patterns of --accept."""
        self._accepted = accepted
        self.left_out: dict[str, list[str]] = {}
        """By type, the names of the items whose copy or absence would change someone's access."""
        self.unfinished: set[str] = set()
        """The types of items whose copy has started and is not complete."""
        self.last_plan: ImportPlan | None = None
        """The latest reported result for the instances."""
        self._format = output_format
        self._prefix = "dry run, no changes made: " if dry_run else ""
        self._reported: set[_Line] = set()
        self._printed: set[_Line] = set()

    def accepts(self, name: str) -> bool:
        """Returns whether the operator has accepted the consequences for an item."""
        return any(name == each or fnmatchcase(name, each) for each in self._accepted)

    def check_left_out(self) -> None:
        """Raises CliError if a copy is unfinished, or an item in `left_out` is not accepted."""
        if self.unfinished:
            raise CliError(
                f"the import is incomplete: not all {' and '.join(sorted(self.unfinished))} have "
                "been copied; run this command again"
            )
        names = [x for each in self.left_out.values() for x in each if not self.accepts(x)]
        if names:
            raise CliError(
                f"the import is incomplete: {len(names)} left out or rejected; resolve each, or "
                f"accept it by name, as in --accept={quote(names[0])}"
            )

    def report(self, plan: ImportPlan, *, totals: bool) -> None:
        """Prints changes to stdout and, if `totals` is set, totals to stderr."""
        self.last_plan = plan
        recurring = set(_recurring_lines(plan))
        lines = [*_changes(plan), *sorted(recurring - self._reported)]
        self._reported = recurring
        self._show(lines)
        if totals:
            counts = Counter(line.what for line in lines)
            self.report_totals(counts + Counter(unchanged=plan.unchanged))

    def report_keys(
        self, outcomes: Mapping[str, str], reasons: Mapping[str, str], *, totals: bool
    ) -> None:
        """Prints the keys whose outcome has a reason, and totals if a key has changed."""
        for name, outcome in outcomes.items():
            if outcome in reasons:
                self.report_once(outcome, name, reasons[outcome])
        self.left_out["keys"] = [name for name, each in outcomes.items() if each == "rejected"]
        self.unfinished.discard("keys")
        counts = Counter("different" if each == "differs" else each for each in outcomes.values())
        counts["unchanged"] = counts.pop("unchanged", 0)  # it is printed last
        if totals or counts.keys() & {"copied", "changed", "removed"}:
            self.report_totals(counts, "keys: ")

    def report_once(self, outcome: str, name: str, reason: str) -> None:
        """Prints a line unless it has been printed before."""
        if (line := _Line(outcome, name, reason)) not in self._printed:
            self._printed.add(line)
            self._show([line])

    def report_node(self, outcome: str, path: str, reason: str) -> None:
        """Prints the result of copying one node of a tree."""
        self._show([_Line(outcome, path, reason)])

    def report_totals(self, counts: Counter[str], heading: str = "") -> None:
        """Prints the number of nodes with each outcome."""
        totals = ", ".join(f"{count} {word}" for word, count in counts.items() if count)
        print_notes(self._prefix + heading + (totals or "nothing"))

    def _show(self, lines: list[_Line]) -> None:
        if self._format == "json":
            emit(to_json(line._asdict()) for line in lines)
        else:
            emit(
                f"{each.what:<8}  {sanitize(each.name)}  {sanitize(each.text)}".rstrip()
                for each in lines
            )


def _changes(plan: ImportPlan) -> Iterator[_Line]:
    for name, revision, after in plan.changes:
        if after is None:
            yield _Line("removed", display_name(name), "")
        else:
            host = f"[{after.address}]" if ":" in after.address else after.address
            text = f"{after.status}  {host}{f':{after.port}' if after.port else ''}"
            yield _Line("changed" if revision else "copied", display_name(name), text)


def _recurring_lines(plan: ImportPlan) -> Iterator[_Line]:
    """Yields the lines that describe a state rather than a change, and so recur in every round."""
    for name in plan.moved:
        yield _Line("moved", display_name(name), "now registered directly")
    for source_name, reason in plan.skipped.items():
        yield _Line("left out", source_name, reason)
    for name in plan.retained:
        yield _Line(
            "kept",
            display_name(name),
            "no longer visible at the source, possibly for lack of permission",
        )
