"""Cache of the parsed resources in the store.

Parsing a resource takes about a millisecond, so each is parsed once, and the cache yields between
resources. An invalid resource is reported with its error and does not affect the others.

Security policies fail closed. If one is corrupt, or was written by a newer member with unknown
fields, it is replaced by the strictest policy of its kind so that denied traffic does not become
allowed.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from kvstore.extensions.mesh.gateway_hostnames import is_fixed_port_key
from kvstore.extensions.mesh.manifests.parser import decode
from kvstore.extensions.mesh.names import DEFAULT_SCOPE, Scope, resource_of_key
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.model.names import ValidationError
from kvstore.store.member.indexes.key_change import StoredKey


class ConfigSnapshot(NamedTuple):
    """An immutable snapshot of all resources."""

    revision: int
    """The store revision that the resources reflect."""
    policies: Policies
    problems: Mapping[bytes, str]
    """The parse errors of invalid values, by key."""


_FAIL_CLOSED: Final = {
    "authorizationpolicy": ("AuthorizationPolicy", {"action": "DENY", "rules": [{}]}),
    "peerauthentication": ("PeerAuthentication", {"mtls": {"mode": "STRICT"}}),
}
"""The namespace-wide policy that replaces an invalid resource of each kind."""


class _CacheEntry(NamedTuple):
    revision: int
    resource: AnyResource | None
    problem: str = ""


class ConfigCache:
    """A cache of parsed resources."""

    def __init__(self, scope: Scope = DEFAULT_SCOPE) -> None:
        self._scope = scope
        self._entries: dict[bytes, _CacheEntry] = {}

    def read(self, stored: Mapping[bytes, StoredKey]) -> Iterator[None]:
        """Parses new and changed resources, yielding after each."""
        for key in self._entries.keys() - stored.keys():
            del self._entries[key]
        for key, each in stored.items():
            cached = self._entries.get(key)
            if cached is None or cached.revision != each.revision:
                self._entries[key] = self._parse(key, each)
                yield

    def _parse(self, key: bytes, stored: StoredKey) -> _CacheEntry:
        # The older of two services keeps a gateway port, so an edit must not retain the age.
        created = stored.revision if is_fixed_port_key(key) else stored.created
        try:
            resource = decode(key, stored.value, created, self._scope)
        except ValidationError as error:
            return _CacheEntry(stored.revision, self._fail_closed(key, stored), str(error))
        return _CacheEntry(stored.revision, resource)

    def _fail_closed(self, key: bytes, stored: StoredKey) -> AnyResource | None:
        """Returns the fail-closed replacement for an invalid resource, or None if its kind has
        none."""
        try:
            stem, name = resource_of_key(key)
        except ValidationError:
            return None
        if stem not in _FAIL_CLOSED:
            return None
        kind, spec = _FAIL_CLOSED[stem]
        manifest = {
            "apiVersion": "security.istio.io/v1",
            "kind": kind,
            "metadata": {"name": name.name, "namespace": name.namespace},
            "spec": spec,
        }
        return decode(key, json.dumps(manifest).encode(), stored.created, self._scope)

    def __len__(self) -> int:
        return len(self._entries)

    def snapshot(self, revision: int) -> ConfigSnapshot:
        """Returns a snapshot of the cached resources."""
        resources = (entry.resource for entry in self._entries.values() if entry.resource)
        problems = {key: entry.problem for key, entry in self._entries.items() if entry.problem}
        return ConfigSnapshot(revision, Policies(resources, self._scope), problems)
