"""The errors of `raft` report whether to retry, in the compiled build too."""

from raft.errors import DropReason, NotLeader, ProposalDropped, WireError


def test_errors_report_whether_they_are_retryable() -> None:
    errors = (ProposalDropped(DropReason.NO_LEADER), NotLeader(), WireError())
    assert [error.retryable for error in errors] == [True, True, False]
