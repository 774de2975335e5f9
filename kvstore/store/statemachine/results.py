"""The outputs of applying entries: a result per entry, and changes for watchers.

Every put creates one of each through `new_result` and `new_change`, because `Result(...)` runs a
Python constructor even in the compiled build.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, NamedTuple, cast

from kvstore.errors import EtcdError
from raft.types import ConfChange

PUT: Final = 0
DELETE: Final = 1


class ApplyResult(NamedTuple):
    """The result of an entry. An `error` is deterministic, and the entry is still applied."""

    request_id: int
    revision: int
    """The store's revision after the entry, for the response header."""
    body: bytes = b""
    """The response message without its header; empty if no local client is waiting for it."""
    error: EtcdError | None = None
    conf_change: ConfChange | None = None
    conf_valid: bool = False
    """Whether `conf_change` took effect. If not, the caller must report that to Raft."""


class Change(NamedTuple):
    """One key's put or deletion. `sub` is its position among the changes of its revision."""

    revision: int
    sub: int
    kind: int
    """PUT or DELETE, with the values of mvccpb.Event."""
    key: bytes
    kv: bytes
    """The encoded mvccpb.KeyValue. For a deletion, only key and mod_revision are set."""
    created: bool
    """Whether the put created the key (version 1)."""
    lease: int
    """The lease that the put attached the key to; 0 for none or for a deletion."""


class Login(NamedTuple):
    """A login, reported to the token table. It is not part of the replicated state."""

    index: int  # type: ignore[assignment]  # shadows tuple.index
    """The index of the login's entry, which is the suffix of the token."""
    digest: bytes
    """The SHA-256 of the token's prefix."""
    user: str
    at: int
    """The auth revision, or the fingerprint of the long-lived token that replaced the password."""
    is_by_token: bool = False


new_result: Final = cast(
    "Callable[[Iterable[object]], ApplyResult]", partial(tuple.__new__, ApplyResult)
)
new_change: Final = cast("Callable[[Iterable[object]], Change]", partial(tuple.__new__, Change))
"""Fast constructors that take a sequence of all fields."""
