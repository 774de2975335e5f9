"""Tests that check assignment is deterministic, balanced and stable under membership changes."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import strategies as st

from kvstore.model.names import InstanceName
from kvstore.registry.health.checker import responsible
from tests.support.sizes import for_examples

MEMBERS = st.frozensets(st.integers(1, 2**64 - 1), max_size=7)
NAMES = [InstanceName("default", "payment", f"payment-{n}") for n in range(300)]


@pytest.mark.integration
@for_examples(30, 200, MEMBERS, st.randoms(use_true_random=False))
def test_member_order_does_not_matter(members: frozenset[int], r) -> None:  # type: ignore[no-untyped-def]
    shuffled = sorted(members)
    r.shuffle(shuffled)
    for name in NAMES[:20]:
        chosen = responsible(name, shuffled)
        assert chosen == responsible(name, members)
        assert chosen in members if members else chosen == 0


@for_examples(30, 200, MEMBERS.filter(lambda members: len(members) >= 2))
def test_only_the_leaving_members_instances_move(members: frozenset[int]) -> None:
    removed = min(members)
    for name in NAMES[:50]:
        before, after = responsible(name, members), responsible(name, members - {removed})
        assert after == before or before == removed


def test_the_work_is_spread() -> None:
    shares = Counter(responsible(name, (11, 22, 33)) for name in NAMES)
    assert all(70 <= share <= 130 for share in shares.values()), shares
