"""Tests that a feature is enabled on all members at the same entry, and permanently."""

from __future__ import annotations

import pytest

from kvstore import __version__
from kvstore.store.statemachine import CommandError, CommandKind, FormatError, MemberRecord
from kvstore.store.statemachine.features import KNOWN, features_payload
from kvstore.store.storage.store import Store
from tests.unit.store.statemachine.kit import Bench

NEW = {"new": "7.1"}


@pytest.fixture
def bench(store: Store, monkeypatch: pytest.MonkeyPatch) -> Bench:
    monkeypatch.setitem(KNOWN, "new", "7.1")
    bench = Bench(store)
    bench.machine.bootstrap([MemberRecord(1), MemberRecord(2, is_learner=True)], index=1, term=1)
    return bench


def numbers(version: str) -> list[int]:
    return [int(each) for each in version.split()[0].split(".")]


def test_version_is_at_least_that_of_every_known_feature() -> None:
    assert numbers(__version__) >= max(map(numbers, KNOWN.values()))


def turn_on(bench: Bench, *members: int) -> None:
    assert bench.apply(features_payload(NEW, members), CommandKind.FEATURES).error is None


def test_feature_is_enabled_only_if_all_members_including_learners_support_it(bench: Bench) -> None:
    before = bench.hash()
    turn_on(bench, 1)
    assert "new" not in bench.machine.features
    turn_on(bench, 2, 1, 5)
    assert bench.machine.features == NEW
    assert bench.hash() != before
    bench.put(b"a")
    bench.reopen()
    assert bench.machine.features == NEW


def test_unsupported_feature_error_names_required_version(bench: Bench) -> None:
    turn_on(bench, 1, 2)
    index = bench.machine.applied_index
    del KNOWN["new"]
    with pytest.raises(FormatError, match=r"'new', which requires kvstore 7\.1 or later"):
        bench.reopen()
    with pytest.raises(CommandError, match=r"'new', which requires kvstore 7\.1 or later"):
        turn_on(bench, 1, 2)
    assert bench.machine.applied_index == index


def test_store_format_changes_when_first_feature_is_enabled(
    bench: Bench,
) -> None:
    def layout() -> bytes | None:
        return bench.store.read().get("meta", b"format")

    turn_on(bench, 1)
    assert layout() == b"kvstore machine 1"
    turn_on(bench, 1, 2)
    assert layout() == b"kvstore machine 2"


@pytest.mark.parametrize("payload", [b"", b"\x01", b"\x92\x01\x90", b"\x92\x81\x01\x02\x90"])
def test_invalid_features_payload_is_rejected(bench: Bench, payload: bytes) -> None:
    with pytest.raises(CommandError, match="cannot decode features"):
        bench.apply(payload, CommandKind.FEATURES)
