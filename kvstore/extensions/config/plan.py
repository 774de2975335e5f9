"""Compares the keys that a request wants with those that are stored."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from hashlib import sha256
from typing import Final, NamedTuple

import msgpack

from kvstore.errors import Code, EtcdError
from kvstore.extensions.config.limits import KEYS_MAX
from kvstore.extensions.config.scope import Contents, Scope, invalid
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.model.user_keys import quoted
from kvstore.pb import config_pb2 as pb

type Values = Mapping[bytes, bytes | None]
"""Values by name, in which None stands for a key that does not exist."""

_FINGERPRINT_CHARS: Final = 16


class Plan(NamedTuple):
    """What a request changes."""

    contents: Contents
    desired: Values
    """The keys that the request mentions, whether or not they change."""
    changed: dict[bytes, bytes | None]
    """The new values of those that do, in the order of their names."""
    fingerprint: str

    @property
    def kept(self) -> int:
        """The number of stored keys that the request does not mention."""
        return len(self.contents.values.keys() - self.desired.keys())


async def make_plan(scope: Scope, contents: Contents, desired: Values) -> Plan:
    """Raises EtcdError if the request would overwrite a leased key, or exceed the limits."""
    stored = contents.values
    changed: dict[bytes, bytes | None] = {}
    async for name in time_sliced(sorted(desired)):
        value = desired[name]
        if value == stored.get(name):
            continue
        if value is not None:
            scope.check_entry(name, value)
        if name in contents.leased:
            raise EtcdError(
                Code.FAILED_PRECONDITION,
                f"kvstore: cannot write {quoted(scope.prefix + name)}: the key has a lease, so it "
                "belongs to a running client or a lock; wait until it is gone, or delete it",
            )
        changed[name] = value
    if len(changed) > KEYS_MAX:
        raise invalid(
            f"the request changes too many keys: {len(changed)} (limit {KEYS_MAX}); delete the old "
            "keys in a separate step"
        )
    result = {name: value for name, value in (stored | changed).items() if value is not None}
    size_bytes = sum(map(len, (*result, *result.values(), *contents.leased)))
    scope.check_size(len(result) + len(contents.leased), size_bytes)
    digest = sha256(msgpack.packb((scope.prefix, contents.mod_revisions, changed)))
    return Plan(contents, desired, changed, digest.hexdigest()[:_FINGERPRINT_CHARS])


async def add_changes(
    message: pb.Result | pb.GetVersionResponse,
    names: Iterable[bytes],
    before: Values,
    after: Values,
) -> None:
    """Adds a change for each name to a response."""
    add = message.changes.add
    async for name in time_sliced(names):
        add(name=name, before=before.get(name), after=after.get(name))
