"""Operations on the keys of a prefix as a whole. etcd servers do not support them.

    client.call(config.apply("/shop/", {"db/host": "db1"}, message="Move the database"))

They work on the *configuration keys* of a prefix: all keys under it that have no lease and do not
belong to kvstore itself. A name is a key without the prefix, and its bytes that are not UTF-8 are
surrogates. A prefix that does not end in a slash gets one. Every `timeout` is in seconds.
"""

from __future__ import annotations

import getpass
import socket
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from kvstore.client.call import Effect, Unary
from kvstore.client.keys import Key, to_bytes
from kvstore.pb import config_pb2 as pb

__all__ = (
    "Change",
    "Result",
    "Version",
    "apply",
    "delete_history",
    "diff",
    "export",
    "history",
    "prefixes",
    "rollback",
    "show",
)

DEFAULT_TIMEOUT_S: Final = 30.0
"""The lowest default timeout of the requests that can have tens of thousands of keys."""


class Change(NamedTuple):
    """The addition, modification or deletion of a key.

    Attributes:
        name: The key without the prefix.
        before: The former value, or None if the key is added.
        after: The new value, or None if the key is deleted.
    """

    name: str
    before: bytes | None
    after: bytes | None


class Version(NamedTuple):
    """The record of an apply or a rollback.

    Attributes:
        number: The versions of a prefix are numbered from 1.
        revision: The revision in which all of its changes took effect.
        time_ms: The Unix time in milliseconds.
        author: The user. Without authentication, it is the account and the host of the client.
        is_authenticated: Whether the cluster has verified `author`.
        message: The reason for the change.
        added: The number of keys that were added.
        modified: The number of keys that got another value.
        deleted: The number of keys that were deleted.
    """

    number: int
    revision: int
    time_ms: int
    author: str
    is_authenticated: bool
    message: str
    added: int
    modified: int
    deleted: int


class Result(NamedTuple):
    """What an apply or a rollback has done, or would do.

    Attributes:
        changes: The changes, sorted by name.
        kept: The number of keys that the request does not mention, and that therefore remain.
        fingerprint: The value for `if_unchanged` that permits exactly these changes.
        version: The new version, or None if nothing was written.
    """

    changes: tuple[Change, ...]
    kept: int
    fingerprint: str
    version: Version | None


def export(prefix: Key, *, timeout: float | None = None) -> Unary[dict[str, bytes]]:
    """Reads the configuration keys at one revision. The result has their values by name."""
    return Unary.of(
        pb.ExportRequest(prefix=to_bytes(prefix)),
        Effect.READ,
        lambda response: {_text(each.name): each.value for each in response.entries},
        timeout,
        default_timeout_s=DEFAULT_TIMEOUT_S,
    )


def diff(
    prefix: Key, values: Mapping[str, Key], *, prune: bool = False, timeout: float | None = None
) -> Unary[Result]:
    """Returns what `apply` would change. This needs only permission to read the prefix."""
    request = _apply_request(prefix, values, prune)
    request.options.dry_run = True
    return _change(request, timeout)


def apply(
    prefix: Key,
    values: Mapping[str, Key],
    *,
    prune: bool = False,
    if_unchanged: str | None = None,
    message: str = "",
    timeout: float | None = None,
) -> Unary[Result]:
    """Writes keys in one revision, and records a version if that changes anything.

    Args:
        prefix: The prefix of the keys.
        values: The values by name, such as `{"db/host": "db1"}`.
        prune: Delete the configuration keys that `values` lacks.
        if_unchanged: The `fingerprint` of a reviewed `diff`. If the keys or the changes are no
            longer the same, nothing is written and the call raises `PreconditionError`.
        message: The reason for the change.
        timeout: Timeout in seconds.
    """
    request = _apply_request(prefix, values, prune)
    request.options.CopyFrom(_options(if_unchanged, message))
    return _change(request, timeout)


def rollback(
    prefix: Key,
    version: int | None = None,
    *,
    dry_run: bool = False,
    if_unchanged: str | None = None,
    message: str = "",
    timeout: float | None = None,
) -> Unary[Result]:
    """Returns the keys that were applied to an earlier version, and records that as a new one.

    Args:
        prefix: The prefix of the keys.
        version: The number of the version, where 0 is the state before version 1. By default,
            only the changes of the latest version are undone.
        dry_run: Only return what would change.
        if_unchanged: The `fingerprint` of a dry run, as for `apply`.
        message: The reason for the rollback.
        timeout: Timeout in seconds.
    """
    options = _options(if_unchanged, message)
    options.dry_run = dry_run
    request = pb.RollbackRequest(prefix=to_bytes(prefix), number=version, options=options)
    return _change(request, timeout)


def history(prefix: Key, *, timeout: float | None = None) -> Unary[tuple[Version, ...]]:
    """Lists the versions of a prefix that are still retained, newest first."""
    return Unary.of(
        pb.ListVersionsRequest(prefix=to_bytes(prefix)),
        Effect.READ,
        lambda response: tuple(map(_version, response.versions)),
        timeout,
    )


def show(
    prefix: Key, version: int | None = None, *, timeout: float | None = None
) -> Unary[tuple[Version, tuple[Change, ...]]]:
    """Reads a version, by default the latest. The result is the version and its changes."""
    if version is not None and version < 1:
        raise ValueError(f"there is no version {version}: versions are numbered from 1")
    return Unary.of(
        pb.GetVersionRequest(prefix=to_bytes(prefix), number=version),
        Effect.READ,
        lambda response: (_version(response.version), _changes(response.changes)),
        timeout,
        default_timeout_s=DEFAULT_TIMEOUT_S,
    )


def prefixes(*, timeout: float | None = None) -> Unary[dict[str, Version]]:
    """Lists the readable prefixes that have a history, each with its latest version."""
    return Unary.of(
        pb.ListPrefixesRequest(),
        Effect.READ,
        lambda response: {_text(each.prefix): _version(each.latest) for each in response.prefixes},
        timeout,
    )


def delete_history(prefix: Key, *, timeout: float | None = None) -> Unary[int]:
    """Deletes all versions of a prefix, and returns their number. Requires the `root` role."""
    return Unary.of(
        pb.DeleteHistoryRequest(prefix=to_bytes(prefix)),
        Effect.WRITE,
        lambda response: int(response.deleted),
        timeout,
    )


def _apply_request(prefix: Key, values: Mapping[str, Key], prune: bool) -> pb.ApplyRequest:
    request = pb.ApplyRequest(prefix=to_bytes(prefix), prune=prune)
    for name, value in values.items():
        request.entries.add(name=name.encode(errors="surrogateescape"), value=to_bytes(value))
    return request


def _options(if_unchanged: str | None, message: str) -> pb.Options:
    if if_unchanged == "":  # An unset variable in a script must not turn off the check.
        raise ValueError("the fingerprint is empty: pass the one that the diff has returned")
    account = "unknown"
    with suppress(OSError):
        account = getpass.getuser()
    author = f"{account}@{socket.gethostname()}"
    return pb.Options(if_unchanged=if_unchanged, message=message, author=author)


def _change(request: pb.ApplyRequest | pb.RollbackRequest, timeout: float | None) -> Unary[Result]:
    effect = Effect.READ if request.options.dry_run else Effect.WRITE
    return Unary.of(request, effect, _result, timeout, default_timeout_s=DEFAULT_TIMEOUT_S)


def _result(response: Any) -> Result:
    result = response.result
    version = _version(result.version) if result.HasField("version") else None
    return Result(_changes(result.changes), result.kept, result.fingerprint, version)


def _changes(messages: Iterable[pb.Change]) -> tuple[Change, ...]:
    return tuple(
        Change(
            _text(each.name),
            each.before if each.HasField("before") else None,
            each.after if each.HasField("after") else None,
        )
        for each in messages
    )


def _version(message: pb.Version) -> Version:
    return Version(*(getattr(message, name) for name in Version._fields))


def _text(name: bytes) -> str:
    return name.decode(errors="surrogateescape")
