"""Tests that the label indexes return the same results, in the same order, as a full scan."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

from kvstore.extensions.mesh.lint.warning import describe_label_values
from kvstore.extensions.mesh.policy.policies import SelectorIndex
from kvstore.extensions.mesh.policy.workloads import Workload, WorkloadIndex
from kvstore.extensions.mesh.resources.common_types import matches_labels
from tests.unit.extensions.mesh.builders import document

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
    policy = document("ap", "{}")
    policies = [replace(policy, spec=replace(policy.spec, selector=each)) for each in ALL_LABELS]
    selectors = SelectorIndex(policies)
    for labels in ALL_LABELS:
        assert selectors.of(labels) == [
            it for it in policies if matches_labels(it.spec.selector, labels)
        ]


def test_instances_are_found_by_a_selector() -> None:
    workloads = [Workload(str(at), labels, {}) for at, labels in enumerate(ALL_LABELS)]
    index = WorkloadIndex(workloads)
    for selector in ALL_LABELS:
        assert list(index.matching(selector)) == [
            it for it in workloads if matches_labels(selector, it.labels)
        ]


def test_label_values_are_described_for_an_unindexed_list() -> None:
    workloads = [Workload("a", {"version": "v1"}, {})]
    assert (
        describe_label_values({"version": "v2"}, workloads=workloads)
        == "existing values of `version`: v1"
    )
