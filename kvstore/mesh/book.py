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
from typing import Final, NamedTuple, Protocol

from kvstore.mesh.model import AnyDocument
from kvstore.mesh.names import DEFAULT_SCOPE, Scope, document_of_key
from kvstore.mesh.policies import Policies
from kvstore.mesh.reading import decode
from kvstore.model.names import Invalid

__all__ = ("Book", "Edition", "Stored")


class Stored(Protocol):
    """A stored resource."""

    @property
    def value(self) -> bytes:
        """The resource as JSON."""

    @property
    def created(self) -> int:
        """The key's create revision."""

    @property
    def revision(self) -> int:
        """The key's mod revision."""


class Edition(NamedTuple):
    """An immutable snapshot of all resources."""

    revision: int
    """The store revision that the resources reflect."""
    policies: Policies
    problems: Mapping[bytes, str]
    """The parse errors of invalid values, by key."""


_CLOSED: Final = {
    "authorizationpolicy": ("AuthorizationPolicy", {"action": "DENY", "rules": [{}]}),
    "peerauthentication": ("PeerAuthentication", {"mtls": {"mode": "STRICT"}}),
}
"""The namespace-wide policy that replaces an invalid resource of each kind."""


class _Page(NamedTuple):
    revision: int
    document: AnyDocument | None
    problem: str = ""


class Book:
    """A cache of parsed resources."""

    def __init__(self, scope: Scope = DEFAULT_SCOPE) -> None:
        self._scope = scope
        self._pages: dict[bytes, _Page] = {}

    def read(self, stored: Mapping[bytes, Stored]) -> Iterator[None]:
        """Parses new and changed resources, yielding after each."""
        for key in self._pages.keys() - stored.keys():
            del self._pages[key]
        for key, each in stored.items():
            known = self._pages.get(key)
            if known is None or known.revision != each.revision:
                self._pages[key] = self._page(key, each)
                yield

    def _page(self, key: bytes, stored: Stored) -> _Page:
        try:
            document = decode(key, stored.value, stored.created, self._scope)
        except Invalid as error:
            return _Page(stored.revision, self._closed(key, stored), str(error))
        return _Page(stored.revision, document)

    def _closed(self, key: bytes, stored: Stored) -> AnyDocument | None:
        """Returns the fail-closed replacement for an invalid resource, or None if its kind has
        none."""
        try:
            stem, name = document_of_key(key)
        except Invalid:
            return None
        if stem not in _CLOSED:
            return None
        kind, spec = _CLOSED[stem]
        told = {
            "apiVersion": "security.istio.io/v1",
            "kind": kind,
            "metadata": {"name": name.name, "namespace": name.namespace},
            "spec": spec,
        }
        return decode(key, json.dumps(told).encode(), stored.created, self._scope)

    def __len__(self) -> int:
        return len(self._pages)

    def edition(self, revision: int) -> Edition:
        """Returns a snapshot of the cached resources."""
        documents = (page.document for page in self._pages.values() if page.document)
        problems = {key: page.problem for key, page in self._pages.items() if page.problem}
        return Edition(revision, Policies(documents, self._scope), problems)
