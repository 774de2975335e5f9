"""Tests for the validation of membership changes and the derivation of IDs."""

from __future__ import annotations

import pytest

from kvstore import errors
from kvstore.errors import EtcdError
from kvstore.store.member.membership.validator import (
    MembershipValidator,
    cluster_id_of,
    learner_ready,
    member_id_of,
    valid_peer_urls,
)
from kvstore.store.statemachine import MemberRecord

NOW = 100.0


def validator(
    *members: MemberRecord, connected: dict[int, float] | None = None, strict: bool = True
) -> MembershipValidator:
    since = {m.id: 0.0 for m in members} if connected is None else connected
    return MembershipValidator({m.id: m for m in members}, 1, NOW, since.get, strict=strict)


def started(member_id: int) -> MemberRecord:
    return MemberRecord(member_id, f"m{member_id}", (f"http://m{member_id}:1",))


def unstarted(member_id: int, *, learner: bool = False) -> MemberRecord:
    return MemberRecord(member_id, "", (f"http://m{member_id}:1",), (), learner)


def error_of(call: object) -> EtcdError:
    with pytest.raises(EtcdError) as error:
        call()  # type: ignore[operator]
    return error.value


def test_ids_match_etcd() -> None:
    # The IDs of any etcd member started with default flags.
    assert member_id_of(["http://localhost:2380"], "etcd-cluster") == 0x8E9E05C52164694D
    assert cluster_id_of([0x8E9E05C52164694D]) == 0xCDF818194E3A8C32
    assert cluster_id_of([1, 2]) == cluster_id_of([2, 1]) != cluster_id_of([1, 3])


@pytest.mark.parametrize(
    ("urls", "valid"),
    [
        (["http://a:2380"], True),
        (["https://a:2380", "http://10.0.0.1:1"], True),
        (["http://[::1]:2380"], True),
        (["unix://a:2"], True),
        (["http://a:2380/"], True),
        ([], False),
        (["http://a"], False),
        (["a:2380"], False),
        (["ftp://a:2380"], False),
        (["http://a:2380/path"], False),
        (["http://a:99999999"], False),
    ],
)
def test_peer_urls(urls: list[str], valid: bool) -> None:
    assert valid_peer_urls(urls) is valid


def test_single_member_cluster_can_always_add_a_member() -> None:
    validator(started(1)).add(["http://new:1"], learner=False, max_learners=1)


def test_an_unstarted_member_blocks_the_next_voter_but_not_a_learner() -> None:
    two = validator(started(1), unstarted(2))
    call = lambda: two.add(["http://new:1"], learner=False, max_learners=1)  # noqa: E731
    assert error_of(call) == errors.NOT_ENOUGH_STARTED
    validator(started(1), unstarted(2), strict=False).add(
        ["http://n:1"], learner=False, max_learners=1
    )
    three = validator(started(1), started(2), unstarted(3))
    three.add(["http://new:1"], learner=True, max_learners=1)


def test_adding_requires_stable_connections_to_a_quorum_of_the_enlarged_cluster() -> None:
    members = [started(number) for number in (1, 2, 3)]
    fresh = validator(*members, connected={2: NOW - 1, 3: NOW - 1})
    call = lambda: fresh.add(["http://new:1"], learner=False, max_learners=1)  # noqa: E731
    assert error_of(call) == errors.UNHEALTHY
    validator(*members, connected={2: 0.0, 3: 0.0}).add(
        ["http://new:1"], learner=False, max_learners=1
    )


def test_urls_and_learner_limit_are_checked_without_strict_reconfig_check() -> None:
    one = validator(started(1), unstarted(9, learner=True), strict=False)
    add = one.add
    assert error_of(lambda: add([], learner=False, max_learners=1)) == errors.MEMBER_BAD_URLS
    assert (
        error_of(lambda: add(["http://m1:1"], learner=False, max_learners=1))
        == errors.PEER_URL_EXISTS
    )
    assert (
        error_of(lambda: add(["http://n:1"], learner=True, max_learners=1))
        == errors.TOO_MANY_LEARNERS
    )


def test_removing() -> None:
    members = [started(1), started(2), started(3)]
    validator(*members).remove(3)
    assert error_of(lambda: validator(*members).remove(4)) == errors.MEMBER_NOT_FOUND
    assert error_of(lambda: validator(started(1)).remove(1)) == errors.NOT_ENOUGH_STARTED
    one_started = validator(started(1), unstarted(2), unstarted(3))
    assert error_of(lambda: one_started.remove(1)) == errors.NOT_ENOUGH_STARTED
    # Only this member and member 3 are connected, so the quorum needs member 3 but not member 2.
    half = validator(*members, connected={3: 0.0})
    assert error_of(lambda: half.remove(3)) == errors.UNHEALTHY
    half.remove(2)
    validator(started(1), unstarted(2, learner=True)).remove(2)


def test_promoting() -> None:
    learner = unstarted(9, learner=True)
    ready = lambda _: True  # noqa: E731
    validator(started(1), learner).promote(9, ready=ready)
    one = validator(started(1), learner)
    assert error_of(lambda: one.promote(9, ready=lambda _: False)) == errors.LEARNER_NOT_READY
    assert error_of(lambda: one.promote(1, ready=ready)) == errors.MEMBER_NOT_LEARNER
    assert error_of(lambda: one.promote(5, ready=ready)) == errors.MEMBER_NOT_FOUND
    few = validator(started(1), unstarted(2), unstarted(3), learner)
    assert error_of(lambda: few.promote(9, ready=ready)) == errors.NOT_ENOUGH_STARTED


def test_updating() -> None:
    two = validator(started(1), started(2))
    two.update(2, ["http://elsewhere:1"])
    assert error_of(lambda: two.update(2, ["http://m1:1"])) == errors.PEER_URL_EXISTS
    assert error_of(lambda: two.update(7, ["http://x:1"])) == errors.MEMBER_NOT_FOUND


def test_learner_is_ready_at_90_percent_of_the_log() -> None:
    assert learner_ready(90, 100)
    assert not learner_ready(89, 100)
