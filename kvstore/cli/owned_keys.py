"""Collects the key prefixes that the core and the extensions own, to restore and mirror them.

Every prefix needs a row, here or in an extension's `owned_keys`, and in
docs/reference/restored-keys.md. Any other key belongs to the user, and is copied as it is.
Without the extensions, an unknown key under /kvstore/ may be one of theirs, so it is skipped.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Any, Final

from kvstore import client
from kvstore.base.extension import installed, prefix_flags
from kvstore.cli.context import as_bytes
from kvstore.cli.exits import CliError
from kvstore.client.call import Effect, Unary, as_is
from kvstore.model import names
from kvstore.model.instances import MIRRORED, Instance, decode, encode_stored
from kvstore.model.key_copies import (
    AS_IS,
    INTERNAL_PREFIX,
    LOCAL,
    Copy,
    KeyOwner,
    PendingWrites,
    Row,
    Rule,
)
from kvstore.pb.diagnostics_pb2 import ReportRequest
from kvstore.pb.kv_pb2 import KeyValue

_SECRETS: Final = INTERNAL_PREFIX + b"secrets/"
_NO_OWNER: Final = Rule(lambda _pending, _copy: "belongs to an extension that is not installed")
"""Not `Excluded`, which would also reject a selection of /kvstore/ as a whole."""
_STATE: Final[Mapping[str, Any]] = dict.fromkeys(
    ("lease", "registered_ms", "changed_ms", "reason", "reported", "check", "silent", "stale")
)
"""Blanks the fields that describe an instance's history and health, rather than its definition."""
_timing: Final = attrgetter("ttl_s", "grace_s", "silent")


class OwnedKeys:
    """The owned prefixes of one cluster."""

    def __init__(
        self, flags: Mapping[str, str] | None = None, guessed: Collection[str] = (), side: str = ""
    ) -> None:
        """`flags` has the cluster's prefix flags that are known. The others have their defaults,
        which for those in `guessed` may be wrong. `side` starts the options that correct them."""
        defaults = prefix_flags()
        values = {**defaults, **(flags or {})}
        extensions = [each for each in installed() if each.owned_keys]
        self.owners: list[KeyOwner] = [
            each.load(each.owned_keys)(as_bytes(values.get(each.prefix_flag, "")))
            for each in extensions
        ]
        checks = (
            partial(_reject_misplaced, owner, each.prefix_flag, side)
            for each, owner in zip(extensions, self.owners, strict=True)
            if each.prefix_flag in guessed
        )
        rows = [
            Row(
                names.SERVICES_PREFIX,
                _Instances(self.owners, is_mirror=False),
                _Instances(self.owners, is_mirror=True),
            ),
            Row.of(names.NAMESPACES_PREFIX, AS_IS),
            Row.of(names.SETTINGS_PREFIX, AS_IS),
            Row.of(_SECRETS, Rule(_check_secret), _SECRETS),
            Row.of(names.SELF_PRESERVATION_PREFIX, LOCAL),
            Row.of(names.CHECKERS_PREFIX, LOCAL),
            Row.of(names.TLS_CHECKERS_PREFIX, LOCAL),
            Row.of(names.EXTENDED_CHECKERS_PREFIX, LOCAL),
            Row.of(INTERNAL_PREFIX + b"revision-gaps/", LOCAL),
            *(row for owner in self.owners for row in owner.rows()),
            Row.of(INTERNAL_PREFIX, AS_IS if extensions else _NO_OWNER),
            *(Row.of(as_bytes(values[flag]), _NO_OWNER) for flag in values if flag not in defaults),
            Row.of(b"", Rule(*checks), b""),
        ]
        self.rows = sorted(rows, key=lambda row: not row.prefix.startswith(INTERNAL_PREFIX))
        """The first row that matches a key applies. No flag can hide an internal one."""

    def row(self, key: bytes) -> Row:
        """Returns the row of a key, or the row that encloses a prefix."""
        return next(row for row in self.rows if key.startswith(row.prefix))

    @classmethod
    def of(
        cls, cluster: client.Client, options: Mapping[str, str | None], side: str = ""
    ) -> OwnedKeys:
        """Takes the movable prefixes from the options whose names start with `side`, or else from
        the cluster. Only an administrator can read its flags, and etcd has none."""
        reported: Mapping[str, str] = {}
        with suppress(client.PermissionDeniedError, client.NotSupportedError):
            reported = cluster.call(Unary.of(ReportRequest(), Effect.READ, as_is)).flags
        given = {flag: options[(side + flag).replace("-", "_")] for flag in prefix_flags()}
        # The cluster may have extensions that this installation lacks.
        flags = {flag: value for flag, value in reported.items() if flag.endswith("-prefix")}
        flags |= {flag: value for flag, value in given.items() if value}
        return cls(flags, () if reported else given.keys() - flags.keys(), side)


class _Instances(Rule):
    """Copies a service instance. One that the registry tracks gets a lease of its own, so that the
    destination accepts its heartbeats, runs its checks and notices when it fails."""

    def __init__(self, owners: Sequence[KeyOwner], *, is_mirror: bool) -> None:
        super().__init__()
        self._owners = owners
        self._is_mirror = is_mirror

    def heartbeat_s(self, original: KeyValue) -> int | None:
        instance = _tracked(original)
        return None if instance is None else 0 if instance.silent else instance.ttl_s

    def has_client(self, original: KeyValue) -> bool:
        return not instance.checks if (instance := _tracked(original)) else bool(original.lease)

    def differs(self, pending: PendingWrites, copy: Copy) -> bool:
        live, original = _tracked(pending.get(copy.key)), _tracked(copy.original)
        if live is None or original is None:
            return super().differs(pending, copy)
        return live._replace(**_STATE) != original._replace(**_STATE)

    def skip_reason(self, pending: PendingWrites, copy: Copy) -> str:
        """Skips an instance that an application or an extension relies on."""
        live = pending.get(copy.key)
        own = _tracked(live)
        if own and MIRRORED not in own.extra and (self._is_mirror or not own.checks):
            return "registered by a running application"
        found = _instance(copy.key, live) if self._is_mirror else None
        if found and any(owner.is_maintained(pending, found) for owner in self._owners):
            return "registered by a running agent"
        reasons = (
            owner.check_instance(pending, instance, kv is live)
            for kv in (live, copy.original)
            if (instance := _instance(copy.key, kv))
            for owner in self._owners
        )
        return next(filter(None, reasons), "")

    def write(self, pending: PendingWrites, copy: Copy) -> None:
        live, original = _tracked(pending.get(copy.key)), _tracked(copy.original)
        # The leader takes `silent` from the value only for a lease that it does not track yet.
        lease = live.lease if live and original and _timing(live) == _timing(original) else 0
        pending.released |= {live.lease} if live and not lease else set()
        if original is None:
            super().write(pending, copy)
            return
        instance = original._replace(
            lease=lease or pending.grant(original.ttl_s + original.grace_s),
            stale=False,
            extra={**original.extra, MIRRORED: True} if self._is_mirror else original.extra,
        )
        for owner in self._owners:
            owner.write_with_instance(pending, instance)
        pending.write(copy.key, encode_stored(instance), instance.lease)


def _instance(key: bytes, kv: KeyValue | None) -> Instance | None:
    """Parses a value as the instance with this key. Returns None if it is missing or invalid."""
    with suppress(names.ValidationError):
        return None if kv is None else decode(kv.value, names.split_key(key))
    return None


def _tracked(kv: KeyValue | None) -> Instance | None:
    """Returns the instance in a key if the registry granted its lease."""
    instance = _instance(kv.key, kv) if kv and kv.lease else None
    return instance if kv and instance and instance.lease == kv.lease else None


def _reject_misplaced(
    owner: KeyOwner, flag: str, side: str, _pending: PendingWrites, copy: Copy
) -> str:
    """Raises CliError for a key that shows the default of a prefix flag to be a wrong guess."""
    whole = copy.original and owner.recognize(copy.original.value)
    if whole and copy.key == copy.source_key:
        raise CliError(
            f"cannot write {copy.key.decode(errors='replace')!r}: it is part of {whole}; "
            f"pass the cluster's --{flag} as --{side}{flag}"
        )
    return ""


def _check_secret(_pending: PendingWrites, copy: Copy) -> str:
    return "" if copy.source_key.endswith(copy.key) else "a renamed secret cannot be decrypted"
