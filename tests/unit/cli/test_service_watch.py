"""What `service watch` prints for a snapshot that follows a gap."""

from __future__ import annotations

import pytest

from kvstore.cli.commands.service.watch import lines
from kvstore.client.registry.results import RegistryHeader, Update
from kvstore.client.registry.values import Instance, InstanceEvent, Reason

HEADER = RegistryHeader(1, 1, 9, False)
ONE, TWO = (Instance(service="api", id=id_, mod_revision=2) for id_ in ("one", "two"))


@pytest.mark.parametrize(("filtered", "missing"), [(False, "deregistered"), (True, "updated")])
def test_gap_prints_each_removal_once_under_its_own_name(filtered: bool, missing: str) -> None:
    expired = InstanceEvent("expired", Reason("expired", ""), 5, ONE, left=True)
    updates = [
        Update(HEADER, 2, is_snapshot=True, snapshot=(ONE, TWO)),
        Update(HEADER, 9, is_snapshot=True, events=(expired,)),
    ]
    printed = [each.event for each in lines(updates, filtered=filtered) if not each.snapshot]
    assert [(each.instance.id, each.event, each.left) for each in printed] == [
        ("one", "expired", True),
        ("two", missing, True),
    ]
