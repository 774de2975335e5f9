"""Client exceptions, which show the cause, whether to retry, and whether a write was applied.

`KvError` is an `EtcdError` and compares equal to the matching constant in `kvstore.errors`. For
example, `error == errors.COMPACTED` is true if the server sent that message.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum

from kvstore import errors as catalogue
from kvstore.errors import Code, EtcdError, lookup

__all__ = (
    "ClientClosedError",
    "CompactedError",
    "ConnectError",
    "CorruptClusterError",
    "DeadlineError",
    "ElectionError",
    "FutureRevisionError",
    "InvalidRequestError",
    "KvError",
    "LeaseExistsError",
    "LeaseLostError",
    "LeaseNotFoundError",
    "LockCanceledError",
    "LockTimeoutError",
    "LoginError",
    "MemberNotFoundError",
    "NoLeaderError",
    "NoSpaceError",
    "NotLeaderError",
    "NotSupportedError",
    "Outcome",
    "PermissionDeniedError",
    "PreconditionError",
    "QuotaExceededError",
    "SnapshotCorruptError",
    "StaleSnapshotError",
    "TlsError",
    "TooManyRequestsError",
    "UnauthenticatedError",
    "UnavailableError",
    "WatchCanceled",
    "WatchCompacted",
    "from_status",
    "preserve_error",
)


class Outcome(Enum):
    """Whether a failed request took effect."""

    APPLIED = "applied"
    NOT_APPLIED = "not applied"
    UNKNOWN = "unknown"


class KvError(EtcdError):
    """Base class of all client errors.

    Attributes:
        code: The gRPC status code.
        message: The status message.
        detail: The member's explanation, such as the missing permission, or an empty string.
        outcome: Whether a write was applied despite the error.
        endpoint: The endpoint that failed, or an empty string.
    """

    default_code = Code.UNKNOWN
    """The default status code. Subclasses set it with the class keyword `code`."""

    def __init_subclass__(cls, *, code: Code | None = None) -> None:
        if code is not None:
            cls.default_code = code

    def __init__(
        self,
        message: str,
        *,
        code: Code | None = None,
        outcome: Outcome = Outcome.NOT_APPLIED,
        endpoint: str = "",
    ) -> None:
        super().__init__(
            self.default_code if code is None else code,
            message,
            outcome_known=outcome is not Outcome.UNKNOWN,
        )
        self.outcome = outcome
        self.endpoint = endpoint

    def mark_unknown(self) -> None:
        """Marks the outcome as unknown, because an earlier attempt may have been applied."""
        self.outcome = Outcome.UNKNOWN
        self.outcome_known = False

    def __str__(self) -> str:
        """Returns the message with its detail, or with the endpoint of a transport error, where
        gRPC omits it."""
        is_transport_error = self.code in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED)
        omit_endpoint = self.message.startswith("etcdserver:") or self.endpoint in self.message
        return (
            f"{self.message} ({self.endpoint})"
            if is_transport_error and not omit_endpoint
            else self.explanation
        )

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.code.name}, {self.message!r}, {self.outcome.value})"


class UnavailableError(KvError, code=Code.UNAVAILABLE):
    """The server is unavailable or unreachable. A retry may succeed."""


class ConnectError(UnavailableError):
    """The connection failed, so the request was never sent."""


class TlsError(ConnectError):
    """The TLS handshake failed. The message gives the cause and the remedy."""

    permanent = True
    """Whether the failure is permanent, so that retries fail until the configuration changes."""


class NoLeaderError(UnavailableError):
    """The member that received the request has no leader."""


class DeadlineError(KvError, code=Code.DEADLINE_EXCEEDED):
    """The deadline expired before a response arrived. A write may still be applied later."""

    @property
    def retryable(self) -> bool:
        return True


class InvalidRequestError(KvError, code=Code.INVALID_ARGUMENT):
    """The request is invalid. Retrying it on any member fails in the same way."""


class CompactedError(KvError, code=Code.OUT_OF_RANGE):
    """The requested revision has been compacted."""


class FutureRevisionError(KvError, code=Code.OUT_OF_RANGE):
    """The requested revision does not exist yet."""


class WatchCompacted(CompactedError):  # noqa: N818 - established public name
    """The revisions that a watch needs were compacted, or lost in a restore from backup.

    Events may have been missed. Read the current state again, then watch from the revision of that
    read plus 1.

    Attributes:
        compact_revision: The lowest revision that a watch can start from.
    """

    def __init__(self, compact_revision: int) -> None:
        super().__init__(catalogue.COMPACTED.message)
        self.compact_revision = compact_revision


class WatchCanceled(KvError, code=Code.CANCELLED):  # noqa: N818 - established public name
    """The server rejected or canceled the watch. `message` gives the reason."""


class LeaseNotFoundError(KvError, code=Code.NOT_FOUND):
    """The lease was never granted, has been revoked, or has expired."""


class LeaseExistsError(KvError, code=Code.FAILED_PRECONDITION):
    """A lease with the requested ID already exists."""


class LeaseLostError(KvError, code=Code.ABORTED):
    """The lease of a lock, election candidate or other recipe has expired or been revoked."""

    @property
    def retryable(self) -> bool:
        return False


class LockTimeoutError(KvError, code=Code.DEADLINE_EXCEEDED):
    """The lock or leadership was not acquired in time. The client has left the wait queue."""


class LockCanceledError(KvError, code=Code.CANCELLED):
    """The wait was interrupted by `cancel()`. The client has left the wait queue."""


class ElectionError(KvError, code=Code.FAILED_PRECONDITION):
    """The candidate is not the leader, or the election has no leader."""


class NoSpaceError(KvError, code=Code.RESOURCE_EXHAUSTED):
    """The database has reached its quota, or the members' disks are nearly full.

    The message gives the cause. To get below the quota, delete keys, compact, defragment, and then
    disarm the alarm.
    """


class QuotaExceededError(NoSpaceError):
    """The request exceeds the quota of a prefix, namespace, user or role. The message names it."""


class TooManyRequestsError(KvError):
    """The server rejected the request without processing it. Retry at a lower rate."""


class PermissionDeniedError(KvError, code=Code.PERMISSION_DENIED):
    """The user lacks the permission for this request."""


class UnauthenticatedError(KvError, code=Code.UNAUTHENTICATED):
    """The authentication token is missing, unknown or expired."""


class LoginError(UnauthenticatedError, InvalidRequestError):
    """The user name or password is wrong, or the user cannot log in with a password."""


class MemberNotFoundError(KvError, code=Code.NOT_FOUND):
    """No member has the specified ID."""


class NotLeaderError(KvError, code=Code.FAILED_PRECONDITION):
    """The request must be sent to the leader, and this member is not the leader."""


class PreconditionError(KvError, code=Code.FAILED_PRECONDITION):
    """The request is not allowed in the current state."""


class CorruptClusterError(KvError, code=Code.DATA_LOSS):
    """The cluster detected inconsistent data between its members and rejects writes."""


class NotSupportedError(KvError, code=Code.UNIMPLEMENTED):
    """The server does not implement this method."""


class SnapshotCorruptError(KvError, code=Code.DATA_LOSS):
    """The snapshot is incomplete or its checksum does not match."""


class StaleSnapshotError(UnavailableError):
    """The member cannot confirm that its snapshot has every acknowledged write.

    Attributes:
        reason: The member's explanation.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(
            f"cannot save a snapshot: {reason}; use another member, or pass allow_stale=True to "
            "save what this one has"
        )
        self.reason = reason


class ClientClosedError(KvError, code=Code.CANCELLED):
    """The client is closed, or cannot be used in this forked process."""


_BY_ENTRY: dict[str, type[KvError]] = {
    catalogue.COMPACTED.message: CompactedError,
    catalogue.FUTURE_REVISION.message: FutureRevisionError,
    catalogue.NO_SPACE.message: NoSpaceError,
    catalogue.DISK_SPACE_LOW.message: NoSpaceError,
    catalogue.CORRUPT.message: CorruptClusterError,
    catalogue.LEASE_NOT_FOUND.message: LeaseNotFoundError,
    catalogue.LEASE_EXISTS.message: LeaseExistsError,
    catalogue.TOO_MANY_REQUESTS.message: TooManyRequestsError,
    catalogue.REGISTRY_OVERLOADED.message: TooManyRequestsError,
    catalogue.MEMBER_NOT_FOUND.message: MemberNotFoundError,
    catalogue.NOT_LEADER.message: NotLeaderError,
    catalogue.NO_LEADER.message: NoLeaderError,
    catalogue.USER_EMPTY.message: UnauthenticatedError,
    catalogue.AUTH_FAILED.message: LoginError,
    catalogue.NO_PASSWORD_USER.message: LoginError,
    catalogue.VERIFY_ONLY_KEY.message: LoginError,
}

_BY_CODE: dict[Code, type[KvError]] = {
    Code.INVALID_ARGUMENT: InvalidRequestError,
    Code.DEADLINE_EXCEEDED: DeadlineError,
    Code.PERMISSION_DENIED: PermissionDeniedError,
    Code.FAILED_PRECONDITION: PreconditionError,
    Code.UNIMPLEMENTED: NotSupportedError,
    Code.UNAVAILABLE: UnavailableError,
    Code.UNAUTHENTICATED: UnauthenticatedError,
}

# Errors from gRPC's C core and Go transports that occur only before a request is sent.
_NEVER_SENT = (
    "failed to connect to all addresses",
    "there is no address available",
    "there is no connection available",
    "DNS resolution failed",
    "errors resolving ",
    "Name resolution failure",
    "empty address list",
)

# Status codes that leave the outcome of a write unknown, unless the message is a known etcd error.
_UNKNOWN_OUTCOME_CODES = frozenset(
    {
        Code.CANCELLED,
        Code.UNKNOWN,
        Code.DEADLINE_EXCEEDED,
        Code.ABORTED,
        Code.INTERNAL,
        Code.UNAVAILABLE,
        Code.DATA_LOSS,
    }
)

DESERIALIZATION_ERROR = "Exception deserializing response!"


def from_status(code: int, message: str, *, write: bool, endpoint: str = "") -> KvError:
    """Converts a gRPC status to a KvError. `write` is true if the request can change state."""
    status_code = Code(code)
    if any(text in message for text in _NEVER_SENT) and status_code is Code.UNAVAILABLE:
        return ConnectError(message, endpoint=endpoint)
    entry = lookup(code, message)
    kind = _BY_ENTRY.get(entry.message) if entry is not None else None
    if message.startswith(catalogue.QUOTA_EXCEEDED):
        kind = QuotaExceededError
    if kind is None:
        kind = _BY_CODE.get(status_code, KvError)
    return kind(
        message if entry is None else entry.message,
        code=status_code,
        outcome=_outcome(status_code, message, entry, write),
        endpoint=endpoint,
    )


def _outcome(code: Code, message: str, entry: EtcdError | None, write: bool) -> Outcome:
    if not write:
        return Outcome.NOT_APPLIED
    if entry is not None:
        return Outcome.NOT_APPLIED if entry.outcome_known else Outcome.UNKNOWN
    if code is Code.INTERNAL and message.startswith(DESERIALIZATION_ERROR):
        return Outcome.APPLIED
    return Outcome.UNKNOWN if code in _UNKNOWN_OUTCOME_CODES else Outcome.NOT_APPLIED


@contextmanager
def preserve_error(failure: object) -> Iterator[None]:
    """Wraps cleanup code, logging its KvError instead of raising it if `failure` is set.

    An outage often makes both the block and the cleanup fail. Only the block's exception shows
    whether its last write was applied.
    """
    try:
        yield
    except KvError as error:
        if failure is None:
            raise
        import logging  # not at the top, because the CLI starts faster without it

        # A closed client, or one inherited through a fork, has nothing left to clean up.
        level = logging.DEBUG if isinstance(error, ClientClosedError) else logging.WARNING
        logging.getLogger("kvstore.client").log(
            level, "cleanup after %r also failed: %s", failure, error
        )
