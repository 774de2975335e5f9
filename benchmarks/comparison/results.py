"""The measurements of a comparison, and their JSON form."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

__all__ = ("Document", "Result", "Run")


@dataclass(frozen=True, slots=True)
class Run:
    """One valid run of one contender."""

    value: float
    """The figure of the row, in the row's unit."""
    cpu_us: float
    """The CPU time of all the contender's servers per operation."""
    p99_ms: float | None = None
    response_bytes: float | None = None


@dataclass
class Result:
    """The measurements of one row."""

    name: str
    title: str
    tool: str
    unit: str = "/s"
    """Either "/s", where more is better, or "ms", where less is."""
    rounds: list[dict[str, Run]] = field(default_factory=list)
    """The valid runs of each round, by contender: a kvstore build or a peer."""
    invalid: list[str] = field(default_factory=list)
    """The contender and reason of each invalid run."""

    def median(self, contender: str, figure: str = "value") -> float | None:
        """Returns the median of one field of the contender's runs, or None if there is none."""
        values = [getattr(runs[contender], figure) for runs in self.rounds if contender in runs]
        known = [value for value in values if value is not None]
        return median(known) if known else None

    def ratios(self, build: str, peer: str) -> list[float]:
        """Returns how many times faster `build` was, for each round in which both were valid."""
        pairs = [(runs[build], runs[peer]) for runs in self.rounds if {build, peer} <= runs.keys()]
        if self.unit == "ms":
            return [theirs.value / ours.value for ours, theirs in pairs]
        return [ours.value / theirs.value for ours, theirs in pairs]


@dataclass
class Document:
    """The results of one command, with what is needed to reproduce them."""

    suite: str
    machine: dict[str, Any]
    versions: dict[str, str]
    """The version of each peer and tool."""
    pairs: int
    seconds: int
    results: list[Result] = field(default_factory=list)

    def write(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(asdict(self), indent=1) + "\n")

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> Document:
        results = [Result(**each) for each in fields["results"]]
        for result, each in zip(results, fields["results"], strict=True):
            result.rounds = [
                {name: Run(**run) for name, run in runs.items()} for runs in each["rounds"]
            ]
        return cls(**{**fields, "results": results})
