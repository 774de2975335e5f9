"""Follows host names that lie in this server's own zones (RFC 1034, section 4.3.2).

An instance's address may be the name of another service, node or prepared query. The addresses of a
CNAME's target follow the CNAME in the answer section, and those of an SRV target go in the
additional section. A target that is missing, hidden or part of a loop adds nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from dns.rdatatype import RdataType

from kvstore.frontends.dns.answers import DnsAnswer
from kvstore.frontends.dns.dependencies import CombinedDependency, Dependency
from kvstore.frontends.dns.limits import ALIAS_DEPTH_MAX, ALIAS_LOOKUPS_MAX, ALIAS_RECORDS_MAX
from kvstore.frontends.dns.records import Record

Lookup = Callable[[bytes, int], DnsAnswer | None]
"""Answers a lowercase name and a type without following aliases. Returns None for a name outside
this server's zones."""

_ADDRESS_TYPES = (RdataType.A, RdataType.AAAA)
_CNAME, _SRV = RdataType.CNAME, RdataType.SRV
_SRV_TARGET_OFFSET = 6


def follow_aliases(answer: DnsAnswer, name: bytes, kind: int, lookup: Lookup) -> None:
    """Adds the addresses of the host names in `answer`, the result for `name` and `kind`."""
    if not answer.groups:
        return
    follower = _Follower(answer, lookup)
    added = 0
    for record in [each for group in answer.groups for each in group]:
        if record.type == _CNAME and kind != _CNAME:
            kinds = _ADDRESS_TYPES if kind == RdataType.ANY else (kind,)
            answer.groups += follower.chain(record.data, kinds, record.ttl_s, {name})
        elif record.type == _SRV and added < ALIAS_RECORDS_MAX:
            target = record.data[_SRV_TARGET_OFFSET:]
            if target not in answer.additional and target not in answer.alias_addresses:
                groups = list(follower.chain(target, _ADDRESS_TYPES, record.ttl_s, set()))
                answer.alias_addresses[target] = groups
                added += sum(map(len, groups))
    if follower.dependencies:
        answer.basis = CombinedDependency(answer.basis, *follower.dependencies)


class _Follower:
    """Looks up the targets of one answer, and collects what they depend on."""

    def __init__(self, answer: DnsAnswer, lookup: Lookup) -> None:
        self._answer = answer
        self._lookup = lookup
        self.dependencies: list[Dependency] = []

    def chain(
        self, target: bytes, kinds: tuple[int, ...], ttl_s: int, seen: set[bytes]
    ) -> Iterator[list[Record]]:
        """Yields any further CNAME records and then the addresses, with a TTL of at most
        `ttl_s`."""
        for _ in range(ALIAS_DEPTH_MAX):
            target = target.lower()
            if target in seen:
                return
            seen.add(target)
            groups = [group for kind in kinds for group in self._groups(target, kind)]
            addresses = [group for group in groups if group[0].type != _CNAME]
            for group in addresses or groups[:1]:
                yield [each._replace(ttl_s=min(each.ttl_s, ttl_s)) for each in group]
            if addresses or not groups:
                return
            target = groups[0][0].data

    def _groups(self, name: bytes, kind: int) -> list[list[Record]]:
        found = self._lookup(name, kind) if len(self.dependencies) < ALIAS_LOOKUPS_MAX else None
        if found is None:
            return []
        self.dependencies.append(found.basis)
        self._answer.uncacheable = self._answer.uncacheable or found.uncacheable
        self._answer.pages = max(self._answer.pages, found.pages)
        if found.service is not None and found.groups:
            self._answer.alias_targets.add(found.service)
        return found.groups
