"""Golden output of the service commands, as columns, tables and JSON.

Commands in the files have the form `FORMAT KIND`, or `FORMAT WIDTH KIND` to simulate a terminal.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.cli.go_format import to_json
from kvstore.cli.rows import ascii_table
from kvstore.cli.service_output import json_output, views
from kvstore.cli.service_output.columns import Cell, Style, columns, sanitize
from kvstore.client.registry.values import Settings
from kvstore.client.registry.values import to_json as instance_json
from tests.golden.runner import check
from tests.support import sample_services as sample

FILES = sorted((Path(__file__).parent / "services").glob("*.txt"))
NOW = sample.NOW_MS
VIEWS: dict[str, Callable[[], tuple[views.TableView, Iterable[str]]]] = {
    "services": lambda: (views.services(sample.SERVICES), views.service_notes(sample.SERVICES)),
    "instances": lambda: (
        views.instances(sample.INSTANCES, NOW),
        views.instance_notes(sample.PAYMENT, sample.INSTANCES),
    ),
    "no_instances": lambda: (
        views.instances(sample.NO_INSTANCES, NOW),
        views.instance_notes(sample.SHOP, sample.NO_INSTANCES),
    ),
    "status": lambda: (views.details(sample.SET, NOW), ()),
    "guards": lambda: (views.self_preservation_table([(sample.PAYMENT, sample.GUARD)]), ()),
    "history": lambda: (views.events(sample.HISTORY, with_service=False), ()),
    "history_of_all": lambda: (views.events(sample.HISTORY, with_service=True), ()),
    "then": lambda: (views.past(sample.THEN, NOW), ()),
    "settings": lambda: (views.settings(sample.SETTINGS, stored=True), ()),
    "defaults": lambda: (views.settings(Settings(), stored=False), ()),
    "acknowledged": lambda: (views.TableView((), []), views.acknowledged(sample.ACKNOWLEDGED)),
}
JSON: dict[str, Callable[[], Any]] = {
    "services": lambda: json_output.summaries(sample.SERVICES),
    "instances": lambda: json_output.instances(sample.INSTANCES),
    "no_instances": lambda: json_output.instances(sample.NO_INSTANCES),
    "status": lambda: instance_json(sample.SET),
    "watch": lambda: json_output.event(sample.UNHEALTHY),
    "snapshot": lambda: json_output.event(sample.REGISTERED, snapshot=True),
    "guards": lambda: [json_output.self_preservation(sample.PAYMENT, sample.GUARD)],
    "history": lambda: json_output.history(sample.HISTORY, point_in_time=False),
    "then": lambda: json_output.history(sample.THEN, point_in_time=True),
    "explanation": lambda: json_output.explanation(sample.EXPLANATION),
    "deregistered": lambda: json_output.deregistered(sample.DEREGISTERED),
    "drained": lambda: json_output.drained(sample.DRAINED),
    "settings": lambda: json_output.settings(sample.SETTINGS, stored=True),
}


def execute(command: str) -> Iterator[str]:
    form, *width, kind = command.split()
    style = Style(colors=bool(width), width=int(width[0]) if width else 0)
    if form == "json":
        # Indented for readable diffs; the real output is compact.
        value = JSON[kind]()
        assert json.loads(to_json(value)) == value
        for line in json.dumps(value, indent=1, ensure_ascii=False).splitlines():
            yield f"|{line}"
    elif kind == "explanation":
        for line in views.explanation(sample.EXPLANATION, NOW):
            yield f"|{style.colorize(sanitize(line.text), line.color)}".replace("\x1b", "ESC")
    else:
        yield from _table(form, kind, style)


def _table(form: str, kind: str, style: Style) -> Iterator[str]:
    view, notes = VIEWS[kind]()
    if view.rows and form == "table":
        rows = [[sanitize(c.text if isinstance(c, Cell) else c) for c in row] for row in view.rows]
        yield from (f"|{line}" for line in ascii_table(view.headings, rows))
    elif view.rows:
        lines = columns(view.headings, view.rows, style)
        yield from (f"|{line}".replace("\x1b", "ESC") for line in lines)
    yield from (f"stderr|{remark}" for remark in notes)


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_output_formats(path: Path) -> None:
    check(path, execute)


def test_files_cover_every_response_kind() -> None:
    contents = {path.stem: path.read_text() for path in FILES}
    assert [kind for kind in VIEWS if f"simple {kind}\n" not in contents["simple"]] == []
    assert [kind for kind in JSON if f"json {kind}\n" not in contents["json"]] == []
