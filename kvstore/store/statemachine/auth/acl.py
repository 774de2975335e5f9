"""ACL tokens, whose rules grant access to named resources instead of key ranges.

One resource, such as a service, can span several keys, and its name need not appear in them. The
front end therefore records in the principal which permissions a request needs, and which key
prefixes it may then use. Every member evaluates those needs when it applies the entry. A principal
without needs has no access to any key.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping
from enum import IntEnum
from functools import lru_cache
from hashlib import sha256
from typing import Final, NamedTuple
from weakref import WeakValueDictionary
from zlib import crc32

import msgpack

from kvstore.errors import Code, EtcdError

ACL_CONFLICT: Final = EtcdError(Code.ABORTED, "kvstore: the ACL record changed concurrently; retry")
_SHARDS: Final = 256
_RULE_SETS_CACHED: Final = 64
"""The number of rule sets that are kept while unused. Each can take a megabyte."""
_COPIED_BYTES_MAX: Final = 1024
"""Larger policies are shared among the rule sets of their tokens."""


class Access(IntEnum):
    """Access levels. Of two rules for the same name, the higher applies. Values are persisted."""

    NONE = 0
    READ = 1
    LIST = 2
    WRITE = 3
    DENY = 4
    WRITE_PREFIX = 5
    """Not for rules: the need to write every name with a prefix."""


_DENY: Final = int(Access.DENY)


class Rule(NamedTuple):
    """Access to the resources of one type with a name or a prefix."""

    resource: str
    name: bytes
    is_prefix: bool
    access: int


SUSPENDED: Final = Rule("suspended", b"", False, _DENY)
"""Members reject a token that has this rule, like an expired one. Applying an entry ignores it."""


class RuleSet:
    """The merged rules of a token. Whatever no rule allows is denied."""

    def __init__(self, rules: Iterable[Rule], shared: tuple[RuleSet, ...] = ()) -> None:
        """The rules of `shared` also apply, without being copied."""
        self._shared = shared
        self._access = {each[:3]: each.access for each in sorted(rules)}
        self._not_writable = [key for key, access in self._access.items() if access != Access.WRITE]
        lengths = {len(name) for _, name, is_prefix in self._access if is_prefix}
        self._prefix_lengths = sorted(lengths, reverse=True)
        self.can_write: bool = Access.WRITE in self._access.values() or any(
            each.can_write for each in shared
        )
        denied = {key[0] for key in self._not_writable if self._access[key] == Access.DENY}
        self._denied: set[str] = denied.union(*(each._denied for each in shared))
        self.reads_catalog = self.reads_all("service") and self.reads_all("node")

    def reads_all(self, resource: str, prefix: bytes = b"") -> bool:
        """Returns whether every resource with a prefix is certain to be readable."""
        return resource not in self._denied and self.match(resource, prefix, exact=False)[0] >= 0

    def match(self, resource: str, name: bytes, *, exact: bool = True) -> tuple[float, int]:
        """Returns how specific the applicable rule is, and its access. A rule for the exact name
        takes precedence over the longest prefix."""
        best = self._own_match(resource, name, exact)
        for each in self._shared:
            best = max(best, each.match(resource, name, exact=exact))
        return best

    def _own_match(self, resource: str, name: bytes, exact: bool = True) -> tuple[float, int]:
        if exact and (access := self._access.get((resource, name, False))):
            return float("inf"), access
        for length in self._prefix_lengths:
            if length <= len(name) and (
                access := self._access.get((resource, name[:length], True))
            ):
                return length, access
        return -1, Access.NONE

    def allows(self, resource: str, name: bytes, access: int) -> bool:
        """Returns whether the rules grant at least `access`."""
        if access <= _DENY:
            match = self.match if self._shared else self._own_match
            return access <= match(resource, name)[1] < _DENY
        return all(
            self.match(resource, each, exact=not is_prefix)[1] == Access.WRITE
            for _, each, is_prefix in ((resource, name, True), *self._restrictions(resource, name))
        )

    def _restrictions(self, resource: str, prefix: bytes) -> Iterator[tuple[str, bytes, bool]]:
        """Yields the rules under a prefix that do not grant WRITE themselves."""
        start, end = (
            find(self._not_writable, (resource, prefix), key=lambda k: (k[0], k[1][: len(prefix)]))
            for find in (bisect_left, bisect_right)
        )
        yield from self._not_writable[start:end]
        for each in self._shared:
            yield from each._restrictions(resource, prefix)


_RULE_SETS_IN_USE: Final = WeakValueDictionary[frozenset[bytes], RuleSet]()


@lru_cache(maxsize=_RULE_SETS_CACHED)
def _merged(encoded: frozenset[bytes]) -> RuleSet:
    """Tokens with the same rules share one object, and therefore cached responses."""
    if (merged := _RULE_SETS_IN_USE.get(encoded)) is None:
        large = {each for each in encoded if len(each) > _COPIED_BYTES_MAX and len(encoded) > 1}
        merged = _RULE_SETS_IN_USE[encoded] = RuleSet(
            (Rule(*rule) for each in encoded - large for rule in msgpack.unpackb(each)),
            tuple(_merged(frozenset((each,))) for each in large),
        )
    return merged


class AclRecord(NamedTuple):
    """A token, or a role or policy that tokens link to."""

    key: str
    alias: str
    """A second unique key: a name, or the SHA-256 of a token's secret in hexadecimal."""
    rules: bytes
    """A list of `Rule`, in msgpack."""
    links: tuple[str, ...]
    """The keys of the records whose rules also apply, if they exist."""
    expires_ms: int
    """The Unix time after which members reject the token, or 0."""
    document: str
    """The front end's representation, which has no effect on permissions."""
    created: int = 0
    modified: int = 0
    """The table's revision when the record was created and last written."""


def alias_of(secret: str) -> str:
    """Returns the alias of the token with this secret."""
    return sha256(secret.encode(errors="surrogatepass")).hexdigest()


def _shard(key: str) -> int:
    return crc32(key.encode(errors="replace")) % _SHARDS


class AclTable(NamedTuple):
    """All ACL records, by key and by alias. Immutable, and sharded so that a change copies few."""

    revision: int = 1
    """Incremented by every change. Unlike the auth revision, it does not outdate JWTs."""
    shards: tuple[Mapping[str, AclRecord], ...] = ({},) * _SHARDS

    def get(self, key_or_alias: str) -> AclRecord | None:
        return self.shards[_shard(key_or_alias)].get(key_or_alias)

    def records(self) -> Iterator[AclRecord]:
        return (each for shard in self.shards for key, each in shard.items() if key == each.key)

    def rules_of(self, token: AclRecord) -> RuleSet:
        """Merges the rules of a token, its policies and roles, and the policies of those roles."""
        linked = [record for key in token.links if (record := self.get(key))]
        nested = [record for each in linked for key in each.links if (record := self.get(key))]
        return _merged(frozenset(each.rules for each in (token, *linked, *nested)))

    def is_usable(self, token: AclRecord, now_ms: int) -> bool:
        """Returns whether a token has neither expired nor been suspended."""
        _, access = self.rules_of(token).match(SUSPENDED.resource, SUSPENDED.name)
        return access != _DENY and not 0 < token.expires_ms <= now_ms

    def replaced(
        self, removed: Iterable[AclRecord], added: Iterable[AclRecord], revision: int
    ) -> AclTable:
        """Returns a table without some records and with others."""
        copies: dict[int, dict[str, AclRecord]] = {}

        def shard_of(key: str) -> dict[str, AclRecord]:
            if (number := _shard(key)) not in copies:
                copies[number] = dict(self.shards[number])
            return copies[number]

        for each in removed:
            del shard_of(each.key)[each.key], shard_of(each.alias)[each.alias]
        for each in added:
            shard_of(each.key)[each.key] = shard_of(each.alias)[each.alias] = each
        return AclTable(revision, tuple(copies.get(*each) for each in enumerate(self.shards)))

    def after(self, key: str, expected: int, record: AclRecord | None) -> AclTable:
        """Writes or deletes a record. Raises ACL_CONFLICT if the alias is in use, or unless the
        record was last modified at `expected`, which is 0 for a new one."""
        before, revision = self.get(key), self.revision + 1
        if expected != (before.modified if before else 0):
            raise ACL_CONFLICT
        if record is not None:
            if self.get(record.alias) not in (None, before):
                raise ACL_CONFLICT
            created = before.created if before else revision
            record = record._replace(links=tuple(record.links), created=created, modified=revision)
        return self.replaced(filter(None, [before]), filter(None, [record]), revision)


NO_ACLS: Final = AclTable()
ANONYMOUS_SECRET: Final = "anonymous"
"""The secret of the token that applies to requests without credentials."""
ANONYMOUS_ALIAS: Final = alias_of(ANONYMOUS_SECRET)
