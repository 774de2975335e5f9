"""Collects the key prefixes that the core and the extensions own, to restore and mirror them.

Every prefix needs a row, here or in an extension's `owned_keys`, and in
docs/how-to/point-in-time-restore.md. Any other key belongs to the user, and is copied as it is.
Without the extensions, an unknown key under /kvstore/ may be one of theirs, so it is skipped.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from kvstore import client
from kvstore.base.extension import installed, prefix_flags
from kvstore.cli.context import as_bytes
from kvstore.cli.exits import CliError
from kvstore.client.call import Effect, Unary, as_is
from kvstore.model import names
from kvstore.model.instances import decode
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

_SECRETS: Final = INTERNAL_PREFIX + b"secrets/"
_NO_OWNER: Final = Rule(lambda _pending, _copy: "belongs to an extension that is not installed")
"""Not `Excluded`, which would also reject a selection of /kvstore/ as a whole."""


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
            Row.of(names.SERVICES_PREFIX, Rule(self._check_instance)),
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
        if flag := next((flag for flag in given if flags.get(flag) == "<redacted>"), None):
            raise CliError(
                f"cannot determine the cluster's --{flag}, because its version does not report it; "
                f"pass the value as --{side}{flag}"
            )
        return cls(flags, () if reported else given.keys() - flags.keys(), side)

    def _check_instance(self, pending: PendingWrites, copy: Copy) -> str:
        """Skips an instance that an application or an extension relies on."""
        live = pending.get(copy.key)
        for kv in filter(None, (live, copy.original)):
            with suppress(names.ValidationError):
                instance = decode(kv.value, names.split_key(copy.key))
                if kv is live and kv.lease and kv.lease == instance.lease:
                    return "registered by a running application"
                for owner in self.owners:
                    if reason := owner.check_instance(pending, instance, kv is live):
                        return reason
        return ""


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
