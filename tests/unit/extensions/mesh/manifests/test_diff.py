"""Tests of resource diffs."""

from __future__ import annotations

from kvstore.extensions.mesh.cli import views
from kvstore.extensions.mesh.manifests.diff import diff
from kvstore.extensions.mesh.services import messages
from tests.unit.extensions.mesh.builders import document, route

V1 = "- {name: v1, labels: {version: v1}}\n"
V2 = "- {name: v2, labels: {version: v2}}\n"


def diff_lines(before: str | None, after: str | None, kind: str = "vs") -> list[str]:
    return [
        views._change(messages._change(each)).text.strip()
        for each in diff(
            document(kind, before) if before else None, document(kind, after) if after else None
        )
    ]


def test_changed_field_shows_both_values() -> None:
    assert diff_lines(route("timeout: 5s"), route("timeout: 10s, name: x")) == [
        "~ spec.http[0].timeout: 5s → 10s",
        "+ spec.http[0].name: x",
    ]
    assert diff_lines(route("timeout: 5s, name: x"), route("name: x, timeout: 5s")) == []


def test_inserted_item_does_not_change_later_items() -> None:
    head = "host: payment\nsubsets:\n"
    added = '+ spec.subsets[0]: {"name": "v1", "labels": {"version": "v1"}}'
    assert diff_lines(head + V2, head + V1 + V2, "dr") == [added]
    assert diff_lines(head + V1 + V2, head + V2, "dr") == [added.replace("+", "-", 1)]
    changed = V2.replace("v2}", "v3}")
    assert diff_lines(head + V1 + V2, head + V1 + changed, "dr") == [
        "~ spec.subsets[1].labels.version: v2 → v3"
    ]


def test_created_and_deleted_resources() -> None:
    text = "mtls: {mode: STRICT}"
    assert diff_lines(None, text, "pa")[-1] == '+ spec: {"mtls": {"mode": "STRICT"}}'
    assert all(each.startswith("- ") for each in diff_lines(text, None, "pa"))
