"""Tests that the label indexes return the same results, in the same order, as a full scan."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

from kvstore.mesh.lint.advice import seen_values
from kvstore.mesh.lint.selecting import Selectable
from kvstore.mesh.policies import Selectors
from kvstore.mesh.shapes import fits
from kvstore.mesh.workloads import Workload
from tests.unit.mesh.texts import document

VALUES = {
    "app": (None, "", "a", "istio-edge"),
    "istio": (None, "edge", "a"),
    "version": (None, "", "v1"),
}
ALL_LABELS = [
    {name: value for name, value in zip(VALUES, values, strict=True) if value is not None}
    for values in product(*VALUES.values())
]


def test_resources_are_found_by_instance_labels() -> None:
    guard = document("ap", "{}")
    guards = [replace(guard, spec=replace(guard.spec, selector=each)) for each in ALL_LABELS]
    selectors = Selectors(guards)
    for labels in ALL_LABELS:
        assert selectors.of(labels) == [it for it in guards if fits(it.spec.selector, labels)]


def test_instances_are_found_by_a_selector() -> None:
    workloads = [Workload(str(at), labels, {}) for at, labels in enumerate(ALL_LABELS)]
    among = Selectable(workloads)
    for wanted in ALL_LABELS:
        assert list(among.matching(wanted)) == [it for it in workloads if fits(wanted, it.labels)]


def test_label_values_are_described_for_an_unindexed_list() -> None:
    workloads = [Workload("a", {"version": "v1"}, {})]
    assert seen_values({"version": "v2"}, workloads=workloads) == "existing values of `version`: v1"
