"""The errors of the etcd v3 API, each with a gRPC status code and an exact message.

Go, Java and Python clients match on the message first and the code second, so both are part of the
contract (see etcd's rpctypes). The server and the client share this module, and it imports neither.

Each error has a status `code`, reports whether the request is `retryable`, and has an
`outcome_known` attribute that is False if a write may or may not have taken effect.
"""

from __future__ import annotations

from enum import IntEnum

__all__ = (
    "CATALOGUE",
    "DETAIL_METADATA",
    "Code",
    "EtcdError",
    "UnparsedRequestError",
    "detach",
    "is_over_quota",
    "is_rate_limited",
    "lacks_space",
    "lookup",
)


DETAIL_METADATA = "kvstore-detail"
"""The trailing metadata of a gRPC call that carries `EtcdError.detail`, percent-encoded."""


class Code(IntEnum):
    """gRPC status codes."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class EtcdError(Exception):
    """An error with the status code and message that are sent to the client."""

    detail = ""
    """An explanation that is sent beside the message, which must stay the same as etcd's."""

    def __init__(self, code: Code, message: str, *, outcome_known: bool = True) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.outcome_known = outcome_known

    def __repr__(self) -> str:
        return f"EtcdError({self.code.name}, {self.message!r})"

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, EtcdError):
            return NotImplemented
        return (self.code, self.message) == (other.code, other.message)

    def __hash__(self) -> int:
        return hash((self.code, self.message))

    def with_detail(self, detail: str) -> EtcdError:
        """Returns an equal error with a `detail`."""
        error = EtcdError(self.code, self.message, outcome_known=self.outcome_known)
        error.detail = detail
        return error

    def copy(self) -> EtcdError:
        """Returns a copy without a traceback, for one of several places that raise this error."""
        return self.with_detail(self.detail)

    @property
    def explanation(self) -> str:
        """The message with its detail, for protocols whose clients do not match on the text."""
        return f"{self.message}: {self.detail}" if self.detail else self.message

    @property
    def retryable(self) -> bool:
        """Whether the same request may succeed later or on another member."""
        is_overloaded = self in (TOO_MANY_REQUESTS, REGISTRY_OVERLOADED)
        return is_overloaded or self.code in (Code.UNAVAILABLE, Code.ABORTED)


class UnparsedRequestError(EtcdError):
    """A request was rejected for its size, because parsing it would take too long."""


def detach(error: EtcdError) -> None:
    """Clears an error's traceback, context and cause. Call this before storing a caught error.

    The errors in this module are singletons. Each `raise` would otherwise extend their traceback
    and keep its frames and requests alive.
    """
    error.__traceback__ = error.__context__ = error.__cause__ = None


CATALOGUE: dict[str, EtcdError] = {}
"""All errors of this module, by message."""


def _error(code: Code, text: str, *, outcome_known: bool = True) -> EtcdError:
    error = EtcdError(code, text, outcome_known=outcome_known)
    CATALOGUE[text] = error
    return error


# Invalid requests.
EMPTY_KEY = _error(Code.INVALID_ARGUMENT, "etcdserver: key is not provided")
KEY_NOT_FOUND = _error(Code.INVALID_ARGUMENT, "etcdserver: key not found")
VALUE_PROVIDED = _error(Code.INVALID_ARGUMENT, "etcdserver: value is provided")
LEASE_PROVIDED = _error(Code.INVALID_ARGUMENT, "etcdserver: lease is provided")
TOO_MANY_OPS = _error(Code.INVALID_ARGUMENT, "etcdserver: too many operations in txn request")
DUPLICATE_KEY = _error(Code.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request")
INVALID_CLIENT_API_VERSION = _error(Code.INVALID_ARGUMENT, "etcdserver: invalid client api version")
INVALID_SORT_OPTION = _error(Code.INVALID_ARGUMENT, "etcdserver: invalid sort option")
REQUEST_TOO_LARGE = _error(Code.INVALID_ARGUMENT, "etcdserver: request is too large")

# Requests rejected because of the state of the store.
COMPACTED = _error(Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted")
FUTURE_REVISION = _error(
    Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision"
)
NO_SPACE = _error(Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded")
MEMBER_FENCED = _error(
    Code.UNAVAILABLE,
    "etcdserver: this member stands aside for want of disk space; ask another endpoint",
)
DISK_STALLED = _error(Code.UNAVAILABLE, "etcdserver: the disk of this member hangs")
DISK_SPACE_LOW = _error(
    Code.RESOURCE_EXHAUSTED,
    "etcdserver: too little free disk space on members that the majority needs; "
    "writes go on when there is more",
)
CORRUPT = _error(Code.DATA_LOSS, "etcdserver: corrupt cluster")
LEASE_NOT_FOUND = _error(Code.NOT_FOUND, "etcdserver: requested lease not found")
LEASE_EXISTS = _error(Code.FAILED_PRECONDITION, "etcdserver: lease already exists")
LEASE_HAS_KEYS = _error(Code.FAILED_PRECONDITION, "kvstore: lease has keys")
LEASE_TTL_TOO_LARGE = _error(Code.OUT_OF_RANGE, "etcdserver: too large lease TTL")
WATCH_CANCELED = _error(Code.CANCELLED, "etcdserver: watch canceled")
TOO_MANY_REQUESTS = _error(Code.UNKNOWN, "etcdserver: too many requests")
"""etcd declares this error as ResourceExhausted, but sends it to clients as Unknown."""
REGISTRY_OVERLOADED = _error(
    Code.RESOURCE_EXHAUSTED,
    "registry: this member has too many requests in flight; try again later",
)

# Membership.
MEMBER_EXISTS = _error(Code.FAILED_PRECONDITION, "etcdserver: member ID already exist")
PEER_URL_EXISTS = _error(Code.FAILED_PRECONDITION, "etcdserver: Peer URLs already exists")
NOT_ENOUGH_STARTED = _error(
    Code.UNKNOWN, "etcdserver: re-configuration failed due to not enough started members"
)
MEMBER_BAD_URLS = _error(Code.INVALID_ARGUMENT, "etcdserver: given member URLs are invalid")
MEMBER_NOT_FOUND = _error(Code.NOT_FOUND, "etcdserver: member not found")
MEMBER_NOT_LEARNER = _error(
    Code.FAILED_PRECONDITION, "etcdserver: can only promote a learner member"
)
LEARNER_NOT_READY = _error(
    Code.FAILED_PRECONDITION,
    "etcdserver: can only promote a learner member which is in sync with leader",
)
TOO_MANY_LEARNERS = _error(
    Code.FAILED_PRECONDITION, "etcdserver: too many learner members in cluster"
)
UNHEALTHY = _error(Code.UNAVAILABLE, "etcdserver: unhealthy cluster")
NOT_SUPPORTED_FOR_LEARNER = _error(
    Code.FAILED_PRECONDITION, "etcdserver: rpc not supported for learner"
)
BAD_LEADER_TRANSFEREE = _error(Code.FAILED_PRECONDITION, "etcdserver: bad leader transferee")
NOT_LEADER = _error(Code.FAILED_PRECONDITION, "etcdserver: not leader")

# Leadership, timeouts and shutdown.
NO_LEADER = _error(Code.UNAVAILABLE, "etcdserver: no leader")
LEADER_CHANGED = _error(Code.UNAVAILABLE, "etcdserver: leader changed")
NOT_CAPABLE = _error(Code.FAILED_PRECONDITION, "etcdserver: not capable")
STOPPED = _error(Code.UNAVAILABLE, "etcdserver: server stopped", outcome_known=False)
TIMEOUT = _error(Code.UNAVAILABLE, "etcdserver: request timed out", outcome_known=False)
TIMEOUT_LEADER_FAILURE = _error(
    Code.UNAVAILABLE,
    "etcdserver: request timed out, possibly due to previous leader failure",
    outcome_known=False,
)
TIMEOUT_CONNECTION_LOST = _error(
    Code.UNAVAILABLE,
    "etcdserver: request timed out, possibly due to connection lost",
    outcome_known=False,
)
TIMEOUT_APPLIED_INDEX = _error(
    Code.UNAVAILABLE,
    "etcdserver: request timed out, waiting for the applied index took too long",
    outcome_known=False,
)
TIMEOUT_LEADER_TRANSFER = _error(
    Code.UNKNOWN, "etcdserver: request timed out, leader transfer took too long"
)
PROPOSAL_DROPPED = _error(Code.UNKNOWN, "raft proposal dropped")
NOT_PRIMARY_LESSOR = _error(Code.UNKNOWN, "not a primary lessor")
CANCELED = _error(Code.CANCELLED, "etcdserver: request canceled", outcome_known=False)

# Authentication.
AUTH_NOT_ENABLED = _error(Code.FAILED_PRECONDITION, "etcdserver: authentication is not enabled")
ROOT_USER_MISSING = _error(Code.FAILED_PRECONDITION, "etcdserver: root user does not exist")
ROOT_ROLE_MISSING = _error(
    Code.FAILED_PRECONDITION, "etcdserver: root user does not have root role"
)
USER_EXISTS = _error(Code.FAILED_PRECONDITION, "etcdserver: user name already exists")
USER_EMPTY = _error(Code.INVALID_ARGUMENT, "etcdserver: user name is empty")
USER_NOT_FOUND = _error(Code.FAILED_PRECONDITION, "etcdserver: user name not found")
ROLE_EXISTS = _error(Code.FAILED_PRECONDITION, "etcdserver: role name already exists")
ROLE_NOT_FOUND = _error(Code.FAILED_PRECONDITION, "etcdserver: role name not found")
ROLE_EMPTY = _error(Code.INVALID_ARGUMENT, "etcdserver: role name is empty")
PERMISSION_NOT_GIVEN = _error(Code.INVALID_ARGUMENT, "etcdserver: permission not given")
PERMISSION_DENIED = _error(Code.PERMISSION_DENIED, "etcdserver: permission denied")
INVALID_AUTH_TOKEN = _error(Code.UNAUTHENTICATED, "etcdserver: invalid auth token")
AUTH_OLD_REVISION = _error(Code.INVALID_ARGUMENT, "etcdserver: revision of auth store is old")
INVALID_AUTH_MANAGEMENT = _error(Code.INVALID_ARGUMENT, "etcdserver: invalid auth management")
AUTH_FAILED = _error(
    Code.INVALID_ARGUMENT, "etcdserver: authentication failed, invalid user ID or password"
)
ROLE_NOT_GRANTED = _error(Code.FAILED_PRECONDITION, "etcdserver: role is not granted to the user")
PERMISSION_NOT_GRANTED = _error(
    Code.FAILED_PRECONDITION, "etcdserver: permission is not granted to the role"
)
NO_PASSWORD_USER = _error(
    Code.UNKNOWN, "auth: authentication failed, password was given for no password user"
)
PASSWORD_TOO_LONG = _error(Code.UNKNOWN, "bcrypt: password length exceeds 72 bytes")
NAMESPACE_NOT_GRANTED = _error(
    Code.FAILED_PRECONDITION, "kvstore: namespace is not granted to the role"
)
TOKEN_EXISTS = _error(Code.ALREADY_EXISTS, "kvstore: token name already exists")
TOKEN_NOT_FOUND = _error(Code.NOT_FOUND, "kvstore: token name not found")
VERIFY_ONLY_KEY = _error(Code.UNKNOWN, "auth: token signing attempted with verify-only key")

# Lock and election recipes.
ELECTION_NOT_LEADER = _error(Code.UNKNOWN, "election: not leader")
ELECTION_NO_LEADER = _error(Code.UNKNOWN, "election: no leader")
ELECTION_LEADER_FIELD = _error(Code.UNKNOWN, '"leader" field must be provided')
MUTEX_SESSION_EXPIRED = _error(Code.UNKNOWN, "mutex: session is expired")


QUOTA_EXCEEDED = "kvstore: quota exceeded: "
"""The start of the message for a quota of a prefix, namespace, user or role."""


def is_over_quota(error: EtcdError) -> bool:
    """Returns whether a request exceeds the quota of a prefix, namespace, user or role."""
    return error.message.startswith(QUOTA_EXCEEDED)


def is_rate_limited(error: EtcdError) -> bool:
    """Returns whether a request exceeds a rate limit. An overloaded member raises the same error,
    but without a detail that names the limit."""
    return error == TOO_MANY_REQUESTS and bool(error.detail)


def lacks_space(error: EtcdError) -> bool:
    """Returns whether a request exceeds such a quota, or that of the whole store."""
    return error == NO_SPACE or is_over_quota(error)


_LONG_FORM = " desc = "
"""Go formats a status as `rpc error: code = X desc = MESSAGE`."""


def lookup(code: int, message: str) -> EtcdError | None:
    """Returns the error that matches a received status, or None if it is unknown or OK.

    Matching is by message, because several codes changed between etcd releases while the messages
    did not. Go's long form is accepted too, as found in the `cancel_reason` of a watch.
    """
    if code == Code.OK:
        return None
    entry = CATALOGUE.get(message)
    if entry is None and message.startswith("rpc error: "):
        entry = CATALOGUE.get(message.partition(_LONG_FORM)[2])
    return entry
