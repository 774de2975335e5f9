"""Shipped volumes and the documentation follow from the formula for the size of a disk."""

from __future__ import annotations

import re

import pytest

from kvstore.base.disk_size import required_disk_bytes, store_file_limit_bytes
from kvstore.store.member.limits import ENOUGH_FREE_DISK_BYTES
from kvstore.store.statemachine.quota import DEFAULT_QUOTA_BYTES, reserve_bytes
from kvstore.store.storage.limits import SEGMENT_BYTES
from tests.support.builds import ROOT

GIB = 1024**3


@pytest.mark.parametrize("quota", [2**20, 2**24, GIB, 8 * GIB, 100 * GIB])
def test_two_copies_of_the_largest_store_fit_beside_the_log(quota: int) -> None:
    store = max(2 * quota, quota + 2 * reserve_bytes(quota))
    assert quota * 1.5 < store_file_limit_bytes(quota) < store
    assert 2 * store + 3 * SEGMENT_BYTES + ENOUGH_FREE_DISK_BYTES <= required_disk_bytes(quota)


@pytest.mark.parametrize(
    "name",
    ["deploy/helm/kvstore/values.yaml", "examples/kubernetes/members.yaml", "docs/how-to/helm.md"],
)
def test_shipped_volumes_fit_the_default_quota(name: str) -> None:
    """One more GiB is for the file system. A StatefulSet also cannot change its size of 10Gi."""
    sizes = re.findall(r"\b(?:size|storage): (\d+)Gi", (ROOT / name).read_text())
    assert [int(each) * GIB for each in sizes] == [required_disk_bytes(DEFAULT_QUOTA_BYTES) + GIB]


@pytest.mark.parametrize(
    "name", ["docs/how-to/operations.md", "docs/how-to/helm.md", "docs/reference/capacity.md"]
)
def test_the_documentation_states_the_formula(name: str) -> None:
    assert (required_disk_bytes(0), required_disk_bytes(GIB)) == (GIB, 5 * GIB)
    assert "four times its quota plus 1 GiB" in " ".join((ROOT / name).read_text().split())
