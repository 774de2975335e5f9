"""A feature is on for everybody or for nobody, from one entry on, and for good."""

from __future__ import annotations

import pytest

from kvstore import __version__
from kvstore.store.machine import CommandError, CommandKind, FormatError, Member
from kvstore.store.machine.features import KNOWN, features_payload
from kvstore.store.storage.store import Store
from tests.unit.store.machine.kit import Bench

NEW = {"new": "7.1"}


@pytest.fixture
def bench(store: Store, monkeypatch: pytest.MonkeyPatch) -> Bench:
    monkeypatch.setitem(KNOWN, "new", "7.1")
    bench = Bench(store)
    bench.machine.bootstrap([Member(1), Member(2, is_learner=True)], index=1, term=1)
    return bench


def numbers(version: str) -> list[int]:
    return [int(each) for each in version.split()[0].split(".")]


def test_this_version_is_not_older_than_what_it_knows() -> None:
    assert numbers(__version__) >= max(map(numbers, KNOWN.values()))


def turn_on(bench: Bench, *members: int) -> None:
    assert bench.apply(features_payload(NEW, members), CommandKind.FEATURES).error is None


def test_it_is_on_when_every_member_was_asked_learners_too(bench: Bench) -> None:
    before = bench.hash()
    turn_on(bench, 1)
    assert "new" not in bench.machine.features
    turn_on(bench, 2, 1, 5)
    assert bench.machine.features == NEW
    assert bench.hash() != before
    bench.put(b"a")
    bench.reopen()
    assert bench.machine.features == NEW


def test_a_version_that_does_not_know_it_says_which_one_does(bench: Bench) -> None:
    turn_on(bench, 1, 2)
    index = bench.machine.applied_index
    del KNOWN["new"]
    with pytest.raises(FormatError, match=r"'new', which kvstore 7\.1 and later know"):
        bench.reopen()
    with pytest.raises(CommandError, match=r"'new', which kvstore 7\.1 and later know"):
        turn_on(bench, 1, 2)
    assert bench.machine.applied_index == index


def test_the_first_version_reads_a_store_until_something_is_on_and_refuses_it_then(
    bench: Bench,
) -> None:
    def layout() -> bytes | None:
        return bench.store.read().get("meta", b"format")

    turn_on(bench, 1)
    assert layout() == b"kvstore machine 1"
    turn_on(bench, 1, 2)
    assert layout() == b"kvstore machine 2"


@pytest.mark.parametrize("payload", [b"", b"\x01", b"\x92\x01\x90", b"\x92\x81\x01\x02\x90"])
def test_an_unreadable_one_is_refused(bench: Bench, payload: bytes) -> None:
    with pytest.raises(CommandError, match="unreadable features"):
        bench.apply(payload, CommandKind.FEATURES)
