"""Selects audit events by the keys that they concern."""

from __future__ import annotations

from collections.abc import Iterator

from kvstore.base.audit_events import Fields
from kvstore.model.names import SERVICES_PREFIX

__all__ = ("PrefixFilter",)

_NO_END = b"\x00"
"""The range end that means all following keys."""


class PrefixFilter:
    """Omits an event only if all of its keys are excluded or not included."""

    def __init__(self, include: tuple[bytes, ...], exclude: tuple[bytes, ...]) -> None:
        self._include = include
        self._exclude = exclude

    def matches(self, fields: Fields) -> bool:
        """Returns whether to record an event. One that names no key is always recorded."""
        ranges = list(_ranges(fields))
        return not ranges or any(self.matches_range(key, end) for key, end in ranges)

    def matches_range(self, key: bytes, end: bytes) -> bool:
        """Returns whether to record a change to a range, or to one key if `end` is empty."""
        for prefix in self._exclude:
            if key.startswith(prefix) and (not end or _NO_END != end <= _end_of(prefix)):
                return False
        return not self._include or any(
            key.startswith(prefix) or (key < prefix and (end == _NO_END or prefix < end))
            for prefix in self._include
        )


def _ranges(fields: Fields) -> Iterator[tuple[bytes, bytes]]:
    """Yields the key and range end of everything that an event names."""
    if "permission" in fields or "role" in fields:
        return  # a change to a role, not to the keys that it covers
    if "node" in fields:
        return  # a Consul node changes too, whichever service is registered with it
    if "key" in fields:
        key = fields["key"]
        yield key, _end_of(key) if fields.get("prefix") else fields.get("range_end", b"")
    elif "service" in fields:
        name = f"{fields.get('namespace', 'default')}/{fields['service']}/"
        key = SERVICES_PREFIX + (name + fields.get("instance", "")).encode(errors="replace")
        yield key, b"" if "instance" in fields else _end_of(key)
    for each in fields.get("changes", ()):
        # A change without a key, such as one to a Consul node, can never be ruled out.
        yield from list(_ranges(each)) or [(b"", _NO_END)]


def _end_of(prefix: bytes) -> bytes:
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else _NO_END
