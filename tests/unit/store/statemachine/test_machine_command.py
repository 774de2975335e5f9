"""Tests of the encoding of commands and membership changes in log entries."""

from __future__ import annotations

import msgpack
import pytest

from kvstore.store.statemachine import (
    ABSENT,
    ANY_REVISION,
    BatchAction,
    BatchFailure,
    BatchItem,
    CommandError,
    CommandKind,
    ConfContext,
    MemberRecord,
    decode,
    encode,
)
from kvstore.store.statemachine.command import (
    batch_payload,
    expiry_payload,
    member_attributes_payload,
    outcomes_body,
    read_batch,
    read_expiry,
    read_member_attributes,
    read_outcomes,
)


def test_round_trip() -> None:
    data = encode(CommandKind.TXN, 2**64 - 1, b"payload")
    assert decode(data) == (CommandKind.TXN, 2**64 - 1, b"payload")
    assert data[:1] == b"\x03"
    assert len(data) == 9 + len(b"payload")


def test_truncated_header_is_an_error() -> None:
    with pytest.raises(CommandError, match="8 bytes is shorter"):
        decode(encode(CommandKind.PUT, 1, b"")[:8])


def test_command_kind_numbers_are_stable() -> None:
    assert [(kind.name, kind.value) for kind in CommandKind] == [
        ("PUT", 1),
        ("DELETE_RANGE", 2),
        ("TXN", 3),
        ("COMPACT", 4),
        ("LEASE_GRANT", 5),
        ("LEASE_REVOKE", 6),
        ("LEASE_EXPIRE", 7),
        ("ALARM", 8),
        ("MEMBER_ATTRIBUTES", 9),
        ("CLUSTER_VERSION", 10),
        ("LEASE_CHECKPOINT", 11),
        ("FEATURES", 12),
        ("LEADER_CHECKPOINTS", 13),
        ("RAISE_REVISION", 14),
        ("JOIN_INCARNATION", 15),
        ("ALLOW_SESSIONS", 16),
        ("METERED", 17),
        ("NEW_HISTORY", 18),
        ("AS_USER", 20),
        ("AUTH_CHANGE", 21),
        ("LOGIN", 22),
        ("QUOTAS", 23),
        ("TOKEN_LOGIN", 24),
        ("BATCH", 40),
        ("RESERVE_BATCH", 41),
        ("TRIM_JOURNAL", 42),
        ("SET_CLOCK", 43),
        ("ZNODES", 60),
    ]


def test_msgpack_payloads() -> None:
    assert read_expiry(expiry_payload(3, [-5, 2**63 - 1], 9)) == (3, [-5, 2**63 - 1], 9)
    payload = member_attributes_payload(2**64 - 1, "näme", ("http://a", "http://b"))
    assert read_member_attributes(payload) == (2**64 - 1, "näme", ("http://a", "http://b"))


def test_expiry_from_early_versions_has_no_time() -> None:
    assert read_expiry(msgpack.packb([3, [1, 2]])) == (3, [1, 2], 0)


def test_batches_and_outcomes_round_trip() -> None:
    items = [
        BatchItem(b"a", ABSENT, BatchAction.PUT_NEW_LEASE, b"v", -7, 30, "registered"),
        BatchItem(b"\xff", ANY_REVISION, BatchAction.DELETE),
    ]
    assert read_batch(batch_payload(5, 2, items)) == (5, 2, items)
    outcomes = [(BatchFailure.NONE, 9, ""), (BatchFailure.OVER_QUOTA, 0, "why")]
    assert read_outcomes(outcomes_body(outcomes)) == outcomes
    for damaged in ([1, 2, [3]], [1, 2, [[b"a"]]], [1, 2, 3], [1, 2]):
        with pytest.raises(CommandError):
            read_batch(msgpack.packb(damaged))


@pytest.mark.parametrize("payload", [b"", b"\xc1", msgpack.packb([1]), msgpack.packb({})])
def test_malformed_payloads_are_errors(payload: bytes) -> None:
    with pytest.raises(CommandError):
        read_expiry(payload)
    with pytest.raises(CommandError):
        ConfContext.decode(payload)


def test_conf_context_round_trip() -> None:
    member = MemberRecord(2**64 - 1, "n", ("http://p",), ("http://c",), True)
    context = ConfContext(2**64 - 1, member, promote=True)
    assert ConfContext.decode(context.encode()) == context
    context = ConfContext(1, member, max_learners=1)
    assert ConfContext.decode(context.encode()) == context
    voter = ConfContext(1, MemberRecord(2), max_learners=1)
    assert voter.encode() == ConfContext(1, MemberRecord(2)).encode(), (
        "other versions would read it as promote"
    )
