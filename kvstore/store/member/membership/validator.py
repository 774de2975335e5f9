"""Validates membership changes before they are proposed.

Every member checks a change again, deterministically, when it is applied
(`statemachine.membership`). The checks here depend on runtime state: how many members have ever
started, how many are connected, and whether a learner has caught up. They reject changes that would
leave too few started members for a quorum.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from urllib.parse import urlsplit

from kvstore import errors
from kvstore.store.member.limits import HEALTHY_CONNECTION_S, LEARNER_READY_PERCENT
from kvstore.store.statemachine.membership import ConfContext, MemberRecord
from raft.types import ConfChange, ConfChangeKind

_PEER_SCHEMES = ("http", "https", "unix", "unixs")


def member_id_of(peer_urls: Iterable[str], token: str, salt: str = "") -> int:
    """Derives a member ID from the SHA-1 of its sorted peer URLs and the cluster token.

    A member that is added to a running cluster has an empty token and a unique `salt`.
    """
    text = "".join(sorted(peer_urls)) + token + salt
    return _first_eight(text.encode())


def cluster_id_of(member_ids: Iterable[int]) -> int:
    """Derives a cluster ID from the SHA-1 of the sorted IDs of its initial members."""
    return _first_eight(b"".join(id_.to_bytes(8, "big") for id_ in sorted(member_ids)))


def _first_eight(data: bytes) -> int:
    digest = hashlib.sha1(data, usedforsecurity=False).digest()
    return int.from_bytes(digest[:8], "big") or 1


def valid_peer_urls(urls: Sequence[str]) -> bool:
    """Returns whether `urls` is non-empty and contains only valid peer URLs."""
    return bool(urls) and all(_valid_url(url) for url in urls)


def _valid_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        return False
    if parts.scheme not in _PEER_SCHEMES or parts.query or parts.fragment:
        return False
    if parts.scheme.startswith("unix"):
        return bool(parts.netloc or parts.path)
    return port is not None and bool(parts.hostname) and parts.path in ("", "/")


def conf_change(
    kind: ConfChangeKind, member: MemberRecord, *, promote: bool = False, max_learners: int = 0
) -> Callable[[int], ConfChange]:
    """Returns a function that builds the change from its request ID."""

    def build(request_id: int) -> ConfChange:
        context = ConfContext(request_id, member, promote, max_learners).encode()
        return ConfChange(kind, member.id, context)

    return build


def learner_ready(match_index: int, leader_match_index: int) -> bool:
    """Returns whether the learner has LEARNER_READY_PERCENT of the leader's log."""
    return match_index * 100 >= leader_match_index * LEARNER_READY_PERCENT


class MembershipValidator:
    """Validates changes against the state at time `now`.

    `connected_since` returns a time on the same clock, or None for a disconnected member.
    """

    def __init__(
        self,
        members: Mapping[int, MemberRecord],
        own_id: int,
        now: float,
        connected_since: Callable[[int], float | None],
        *,
        strict: bool,
    ) -> None:
        self._members = members
        self._own_id = own_id
        self._now = now
        self._connected_since = connected_since
        self._strict = strict

    @property
    def _voters(self) -> list[MemberRecord]:
        return [member for member in self._members.values() if not member.is_learner]

    def _is_healthy(self, member_id: int) -> bool:
        """Returns whether a member has been connected long enough to be considered healthy."""
        if member_id == self._own_id:
            return True
        since = self._connected_since(member_id)
        return since is not None and self._now - since >= HEALTHY_CONNECTION_S

    def add(self, peer_urls: Sequence[str], *, learner: bool, max_learners: int) -> None:
        """Raises EtcdError if a member with these URLs must not be added now."""
        if not valid_peer_urls(peer_urls):
            raise errors.MEMBER_BAD_URLS
        used_urls = {url for member in self._members.values() for url in member.peer_urls}
        if not used_urls.isdisjoint(peer_urls):
            raise errors.PEER_URL_EXISTS
        learners = sum(member.is_learner for member in self._members.values())
        if learner and learners >= max_learners:
            raise errors.TOO_MANY_LEARNERS
        if not self._strict:
            return
        voters = self._voters
        started = sum(1 for member in voters if member.name)
        enlarged = len(voters) + 1
        if not learner and len(voters) > 1 and started < _quorum(enlarged):
            raise errors.NOT_ENOUGH_STARTED
        if len(voters) > 1:
            healthy = sum(1 for member in voters if self._is_healthy(member.id))
            if healthy < _quorum(enlarged):
                raise errors.UNHEALTHY

    def remove(self, member_id: int) -> None:
        """Raises EtcdError if this member must not be removed now."""
        member = self._require_member(member_id)
        if not self._strict or member.is_learner:
            return
        rest = [voter for voter in self._voters if voter.id != member_id]
        started = sum(1 for voter in rest if voter.name)
        if not rest or started < _quorum(len(rest)):
            raise errors.NOT_ENOUGH_STARTED
        if member_id != self._own_id and self._connected_since(member_id) is None:
            return
        healthy = sum(1 for voter in self._voters if self._is_healthy(voter.id))
        if healthy - 1 < _quorum(len(rest)):
            raise errors.UNHEALTHY

    def promote(self, member_id: int, *, ready: Callable[[int], bool]) -> None:
        """Raises EtcdError if this learner must not be promoted now."""
        member = self._require_member(member_id)
        if not member.is_learner:
            raise errors.MEMBER_NOT_LEARNER
        if not ready(member_id):
            raise errors.LEARNER_NOT_READY
        if not self._strict:
            return
        voters = self._voters
        started = 1 + sum(1 for voter in voters if voter.name)
        if started < _quorum(len(voters) + 1):
            raise errors.NOT_ENOUGH_STARTED

    def update(self, member_id: int, peer_urls: Sequence[str]) -> None:
        """Raises EtcdError if the member is unknown or another member has one of the URLs."""
        self._require_member(member_id)
        for other in self._members.values():
            if other.id != member_id and not set(other.peer_urls).isdisjoint(peer_urls):
                raise errors.PEER_URL_EXISTS

    def _require_member(self, member_id: int) -> MemberRecord:
        member = self._members.get(member_id)
        if member is None:
            raise errors.MEMBER_NOT_FOUND
        return member


def _quorum(voters: int) -> int:
    return voters // 2 + 1
