"""Errors raised by the `raft` package.

`retryable` indicates whether the caller may retry. A rejected call leaves the node unchanged. The
exception is `InvariantBroken`, which reports a violated safety property, after which the process
must exit.
"""

# ruff: noqa: N818  (the exception names are public API)

from __future__ import annotations

from enum import Enum

__all__ = (
    "ConfChangeInvalid",
    "ConfChangeRejected",
    "DropReason",
    "InvariantBroken",
    "LogLost",
    "NotLeader",
    "ProposalDropped",
    "RaftError",
    "RejectReason",
    "TransferRejected",
    "WireError",
)


class RaftError(Exception):
    """The base class of all errors that `raft` raises intentionally."""

    retryable = False


class DropReason(Enum):
    """The reason why a proposal was not appended."""

    NO_LEADER = "no leader is known"
    TRANSFERRING = "a leadership transfer is in progress"
    TOO_MUCH_UNCOMMITTED = "too much uncommitted data"
    NOT_A_MEMBER = "this node is not in the configuration"


class ProposalDropped(RaftError):
    """The proposal was dropped. It will never take effect and may be retried later."""

    retryable = True

    def __init__(self, reason: DropReason) -> None:
        super().__init__(f"proposal dropped: {reason.value}")
        self.reason = reason


class RejectReason(Enum):
    """The reason why a membership change was not appended, including rules R1 and R2."""

    NO_LEADER = "no leader is known"
    TRANSFERRING = "a leadership transfer is in progress"
    NOT_COMMITTED_IN_TERM = "the leader has not committed an entry of its own term yet"
    ANOTHER_UNAPPLIED = "an earlier change has not been applied yet"
    NOT_A_MEMBER = "this node is not in the configuration"
    INVALID = "the change is invalid for the current configuration"


class ConfChangeRejected(RaftError):
    """The membership change was not appended. Every reason except INVALID is temporary."""

    def __init__(self, reason: RejectReason, detail: str = "") -> None:
        super().__init__(f"membership change rejected: {detail or reason.value}")
        self.reason = reason
        self.retryable = reason is not RejectReason.INVALID


class ConfChangeInvalid(RaftError):
    """The change is invalid: it removes the last voter or demotes a voter to a learner."""


class NotLeader(RaftError):
    """The operation requires the leader."""

    retryable = True


class TransferRejected(RaftError):
    """The target of a leadership transfer is unknown, a learner or the leader itself."""


class WireError(RaftError):
    """A peer sent a malformed message."""


class InvariantBroken(RaftError):
    """A safety property was violated: data was lost or a term has two leaders. Fatal."""


class LogLost(InvariantBroken):
    """This node lacks entries that it has acknowledged to the current leader."""
