"""The stored form of Consul's sessions, locks and lock delays.

    /kvstore/consul/sessions/ID    a `Session` as JSON, on the session's lease
    /kvstore/consul/locks/KEY      the ID of the session that holds KEY, on that session's lease
    /kvstore/consul/delays/KEY     KEY's lock delay in nanoseconds, on a lease that ends with it

The Consul extension writes sessions and locks, and the state machine writes delays. An etcd client
can write these keys too, so every decoder accepts any value.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvstore.base.parsing import fast_json
from kvstore.store.statemachine.limits import LOCK_DELAY_MAX_NS

SESSIONS: Final = b"/kvstore/consul/sessions/"
LOCKS: Final = b"/kvstore/consul/locks/"
DELAYS: Final = b"/kvstore/consul/delays/"

RELEASE: Final = "release"
DELETE: Final = "delete"
"""Session behaviors: what happens to a session's keys when it is invalidated."""

_COMPACT: Final = json.JSONEncoder(separators=(",", ":"))
_LOCK_DELAY_FIELD: Final = re.compile(rb'"LockDelay": ?(\d{1,40})')
_DELAY_DIGITS_MAX: Final = 20


class Session(NamedTuple):
    """A Consul session, as created by a client."""

    id: str
    name: str = ""
    node: str = ""
    lock_delay_ns: int = 15_000_000_000
    behavior: str = RELEASE
    ttl: str = ""
    """The TTL as the client wrote it. If empty, the session exists until it is destroyed."""
    checks: Sequence[str] = ("serfHealth",)
    service_checks: Sequence[str] = ()
    legacy_checks: Sequence[str] = ()
    """Check IDs from the fields `NodeChecks`, `ServiceChecks` and `Checks`. All three have the same
    effect."""
    node_created: int = 0
    """The create revision of the node's record if it was registered in the catalog, or 0."""

    @property
    def check_ids(self) -> frozenset[str]:
        """The checks whose failure invalidates the session."""
        return frozenset((*self.checks, *self.service_checks, *self.legacy_checks))

    def stored(self) -> bytes:
        """Returns the stored representation."""
        fields = self._json_fields()
        if self.node_created:
            fields["NodeCreateIndex"] = self.node_created
        return _COMPACT.encode(fields).encode()

    def to_json(self, revision: int) -> dict[str, Any]:
        """Returns the JSON representation for Consul clients. Sessions are immutable."""
        return {**self._json_fields(), "CreateIndex": revision, "ModifyIndex": revision}

    def _json_fields(self) -> dict[str, Any]:
        return {
            "ID": self.id,
            "Name": self.name,
            "Node": self.node,
            "LockDelay": self.lock_delay_ns,
            "Behavior": self.behavior,
            "TTL": self.ttl,
            "NodeChecks": list(self.checks),
            "ServiceChecks": [{"ID": id_, "Namespace": ""} for id_ in self.service_checks] or None,
            **({"Checks": list(self.legacy_checks)} if self.legacy_checks else {}),
        }

    @classmethod
    def read(cls, value: bytes) -> Session | None:
        """Parses the output of `stored`. Returns None if the value is malformed."""
        try:
            fields = fast_json.loads(value)
            return cls(
                _of(str, fields, "ID"),
                _of(str, fields, "Name"),
                _of(str, fields, "Node"),
                min(max(_of(int, fields, "LockDelay"), 0), 2**63 - 1),
                _of(str, fields, "Behavior"),
                _of(str, fields, "TTL"),
                tuple(map(str, _of(list, fields, "NodeChecks"))),
                tuple(_of(str, each, "ID") for each in fields.get("ServiceChecks") or ()),
                tuple(map(str, fields.get("Checks") or ())),
                _revision(fields.get("NodeCreateIndex")),
            )
        except ValueError, TypeError, KeyError, RecursionError:
            return None


def enforced_delay_ns(value: bytes) -> int:
    """Returns the lock delay that starts when the session stored as `value` is invalidated.

    For the output of `Session.stored`, it is `lock_delay_ns`, up to `LOCK_DELAY_MAX_NS`. The result
    is part of the replicated state, so it must never change for any other value either, including
    those that `Session.read` rejects. A JSON parser therefore cannot replace the pattern.
    """
    found = _LOCK_DELAY_FIELD.search(value)
    return min(int(found[1]), LOCK_DELAY_MAX_NS) if found else 0


def encode_delay(delay_ns: int) -> bytes:
    """Returns the value of a key under `DELAYS`."""
    return b"%d" % delay_ns


def decode_delay(value: bytes) -> int:
    """Parses the output of `encode_delay`. Returns 0 if the value is malformed."""
    digits = value[:_DELAY_DIGITS_MAX]
    return min(int(digits), LOCK_DELAY_MAX_NS) if digits.isdigit() else 0


def _revision(value: Any) -> int:
    return value if type(value) is int and 0 < value < 2**64 else 0


def _of(kind: type, fields: Mapping[str, Any], name: str) -> Any:
    value = fields[name]
    if type(value) is not kind:
        raise TypeError(name)
    return value
