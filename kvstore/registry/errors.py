"""Errors that the registry returns to clients."""

from __future__ import annotations

from kvstore.errors import REGISTRY_OVERLOADED, TOO_MANY_REQUESTS, Code, EtcdError
from kvstore.model.names import InstanceName

CONTENDED = EtcdError(
    Code.ABORTED,
    "registry: conflict with concurrent updates; nothing was changed, try again",
)
QUEUE_TIMEOUT = EtcdError(
    Code.UNAVAILABLE,
    "registry: timed out behind an earlier change to the same key, which this member could not "
    "commit; try again, or use another member",
)
NO_CHECKERS = EtcdError(
    Code.FAILED_PRECONDITION,
    "registry: the instance has checks, but no member runs checks; start members with "
    "--enable-agentless-checks, or use an agent to check it",
)
BATCH_REJECTED = EtcdError(
    Code.ABORTED, "registry: the store rejected the change; nothing was changed, try again"
)
TERM_ENDED = EtcdError(Code.ABORTED, "registry: the leader changed; nothing was changed, try again")


def behind(revision: int, after: int) -> EtcdError:
    """Returns the error for a watcher that is ahead of a member that cannot catch up."""
    return EtcdError(
        Code.UNAVAILABLE,
        f"registry: cannot resume the watch after revision {after}: this member is at revision "
        f"{revision} and cannot reach the cluster; watch on another member, or keep using cached "
        "data and try again",
    )


def invalid(message: str) -> EtcdError:
    """Returns the error for an invalid request."""
    return EtcdError(Code.INVALID_ARGUMENT, f"registry: {message}")


def no_namespace(namespace: str) -> EtcdError:
    """Returns the error for a namespace that does not exist."""
    return EtcdError(
        Code.NOT_FOUND,
        f"registry: there is no namespace {namespace!r}; create it first (CreateNamespace, or put "
        f"the key /kvstore/namespaces/{namespace})",
    )


def no_instance(name: InstanceName) -> EtcdError:
    """Returns the error for an instance that is not registered."""
    return EtcdError(Code.NOT_FOUND, f"registry: no instance {name} is registered")


def outdated_copy(name: InstanceName, revision: int, current: int) -> EtcdError:
    """Returns the error for a registration that is based on an earlier state of its instance.
    `current` is 0 if the instance does not exist."""
    cause = f"it has changed at revision {current}" if current else "it is not registered"
    remedy = (
        "read it again, or omit the revision to replace it"
        if current
        else "omit the revision to create it"
    )
    return EtcdError(
        Code.FAILED_PRECONDITION,
        f"registry: cannot register {name} from a copy of revision {revision}: {cause}; {remedy}",
    )


def not_written(error: EtcdError) -> EtcdError:
    """Rewords a failed write for users, explaining a missing leader or quorum."""
    if error == TOO_MANY_REQUESTS:
        return EtcdError(REGISTRY_OVERLOADED.code, REGISTRY_OVERLOADED.message)
    if error.code is not Code.UNAVAILABLE:
        return error
    outcome_note = "" if error.outcome_known else "; the change may or may not have been applied"
    return EtcdError(
        Code.UNAVAILABLE,
        "registry: writes need a leader and a quorum, which this member cannot reach "
        f"({error.message}){outcome_note}; reads are still served",
        outcome_known=error.outcome_known,
    )
