"""Tests for mapping gRPC statuses to exception types and outcomes."""

from __future__ import annotations

import pytest

from kvstore import errors as catalogue
from kvstore.client import errors
from kvstore.client.errors import KvError, Outcome, from_status
from kvstore.errors import CATALOGUE, TOO_MANY_REQUESTS, Code, EtcdError, lookup
from kvstore.registry.errors import not_written

REFUSED = "failed to connect to all addresses; last error: UNKNOWN: connection refused"


@pytest.mark.parametrize(
    ("code", "message", "kind", "outcome"),
    [
        (Code.UNAVAILABLE, REFUSED, errors.ConnectError, Outcome.NOT_APPLIED),
        (Code.UNAVAILABLE, "Socket closed", errors.UnavailableError, Outcome.UNKNOWN),
        (
            Code.UNAVAILABLE,
            "etcdserver: request timed out",
            errors.UnavailableError,
            Outcome.UNKNOWN,
        ),
        (Code.UNAVAILABLE, "etcdserver: no leader", errors.NoLeaderError, Outcome.NOT_APPLIED),
        (Code.DEADLINE_EXCEEDED, "Deadline Exceeded", errors.DeadlineError, Outcome.UNKNOWN),
        (Code.UNKNOWN, "something new", KvError, Outcome.UNKNOWN),
        (Code.UNKNOWN, "raft proposal dropped", KvError, Outcome.NOT_APPLIED),
        (
            Code.UNKNOWN,
            "etcdserver: too many requests",
            errors.TooManyRequestsError,
            Outcome.NOT_APPLIED,
        ),
        (Code.INTERNAL, "Exception deserializing response!", KvError, Outcome.APPLIED),
        (Code.INTERNAL, "Received RST_STREAM", KvError, Outcome.UNKNOWN),
        (Code.INVALID_ARGUMENT, "new", errors.InvalidRequestError, Outcome.NOT_APPLIED),
        (Code.UNIMPLEMENTED, "", errors.NotSupportedError, Outcome.NOT_APPLIED),
        (
            Code.OUT_OF_RANGE,
            "etcdserver: mvcc: required revision has been compacted",
            errors.CompactedError,
            Outcome.NOT_APPLIED,
        ),
    ],
)
def test_status_maps_to_error_type_and_write_outcome(
    code: Code, message: str, kind: type[KvError], outcome: Outcome
) -> None:
    error = from_status(code, message, write=True, endpoint="e")
    assert type(error) is kind
    assert error.outcome is outcome
    assert error.outcome_known == (outcome is not Outcome.UNKNOWN)
    assert (error.code, error.message, error.endpoint) == (code, message, "e")
    # A read is never applied.
    assert from_status(code, message, write=False).outcome is Outcome.NOT_APPLIED


def test_transport_error_message_includes_the_endpoint() -> None:
    late = from_status(Code.DEADLINE_EXCEEDED, "Deadline Exceeded", write=False, endpoint="a:1")
    assert str(late) == "Deadline Exceeded (a:1)"
    refused = from_status(Code.UNAVAILABLE, "a:1: refused", write=False, endpoint="a:1")
    no_leader = from_status(Code.UNAVAILABLE, "etcdserver: no leader", write=False, endpoint="a:1")
    for error in (refused, no_leader, errors.DeadlineError("time is up")):
        assert str(error) == error.message


@pytest.mark.parametrize("entry", CATALOGUE.values(), ids=str)
def test_every_known_error_round_trips(entry: EtcdError) -> None:
    error = from_status(entry.code, entry.message, write=True)
    assert error == entry
    assert error.outcome_known == entry.outcome_known
    assert error.retryable == entry.retryable


def test_message_takes_precedence_over_a_different_code() -> None:
    text = catalogue.NOT_SUPPORTED_FOR_LEARNER.message
    assert lookup(Code.UNAVAILABLE, text) is catalogue.NOT_SUPPORTED_FOR_LEARNER
    assert from_status(Code.UNAVAILABLE, text, write=True).outcome is Outcome.NOT_APPLIED


def test_lookup() -> None:
    long = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
    assert lookup(Code.CANCELLED, long) is catalogue.PERMISSION_DENIED
    assert lookup(Code.OK, catalogue.COMPACTED.message) is None
    assert lookup(Code.UNKNOWN, "no such text") is None


def test_mark_unknown_changes_the_outcome() -> None:
    error = from_status(Code.UNAVAILABLE, REFUSED, write=True)
    error.mark_unknown()
    assert error.outcome is Outcome.UNKNOWN
    assert not error.outcome_known
    assert "unknown" in repr(error)


def test_an_overloaded_registry_is_recognized() -> None:
    sent = not_written(TOO_MANY_REQUESTS)
    error = errors.from_status(sent.code, sent.message, write=True)
    assert isinstance(error, errors.TooManyRequestsError) and error.retryable
    assert (error.code, error.outcome) == (Code.RESOURCE_EXHAUSTED, Outcome.NOT_APPLIED)
