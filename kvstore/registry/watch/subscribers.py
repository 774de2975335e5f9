"""Tracks subscribers' acknowledgments of changes and waits for them across all members.

Each member knows its own subscribers: watch streams and proxies. The member that serves a
deregistration requests every member, itself included, to wait for its subscribers' acknowledgments,
and merges the results. A stream is waited for if it has a subscriber ID and received the change.
One that disconnects in the meantime is not reported as lagging. Clients that cannot acknowledge
(streams without an ID, etcd watchers, DNS) are counted by kind and never treated as having
acknowledged.

After a member restarts, its subscribers use their old state until they reconnect a few seconds
later. The member therefore delays its result until then.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from kvstore.base.tasks import wait_event
from kvstore.errors import Code, EtcdError
from kvstore.model.names import InstanceName, ServiceName, instance_key
from kvstore.registry.catalog import Catalog
from kvstore.registry.limits import ACK_SLICE_S, ACK_WAIT_MAX_S, ACK_WAITS_MAX, RECONNECT_S
from kvstore.registry.visibility import ServiceFilter
from kvstore.registry.watch.feeds import Scope
from kvstore.registry.watch.watching import WatchManager

if TYPE_CHECKING:
    from kvstore.store.member.member import Member


_METHOD: Final = "registry_acks"
_FIRST_REVISION: Final = 1
"""The revision of a store that has never been written to."""
_WITHOUT_ID: Final = "watch without id"
_ETCD_WATCH: Final = "etcd watch"


class AckingSubscriber(Protocol):
    """A subscriber that receives changes and acknowledges them."""

    @property
    def id(self) -> str:
        """The subscriber ID, or "" if it does not send acknowledgments."""

    @property
    def acked(self) -> int:
        """The last acknowledged revision."""

    @property
    def closed(self) -> bool:
        """Whether the subscriber has disconnected."""

    def has_acked(self, revision: int) -> bool:
        """Returns whether the subscriber has acknowledged all relevant changes up to `revision`."""


class Laggard(NamedTuple):
    """A subscriber that did not acknowledge in time."""

    id: str
    member_id: int
    member_name: str
    acked_revision: int


class AckResult(NamedTuple):
    """The cluster-wide result of waiting for acknowledgments."""

    acknowledged: int
    laggards: list[Laggard]
    silent_members: list[int]
    """Members that did not respond. The state of their subscribers is unknown."""
    cannot_acknowledge: dict[str, int]
    waited_ms: int

    @property
    def complete(self) -> bool:
        """Whether every subscriber that can acknowledge the change has done so."""
        return not self.laggards and not self.silent_members


class _MemberAcks(NamedTuple):
    """One member's result."""

    acknowledged: int
    laggards: list[list[Any]]
    """The [ID, acknowledged revision] of each lagging subscriber."""
    cannot_acknowledge: dict[str, int]


class _Waiting:
    """A change and the local subscribers that have not acknowledged it yet."""

    def __init__(self, outstanding: set[AckingSubscriber], revision: int) -> None:
        self.outstanding = outstanding
        self.revision = revision
        self.over = asyncio.Event()

    def update(self, subscriber: AckingSubscriber) -> None:
        """Re-evaluates a subscriber that acknowledged a revision or disconnected."""
        if subscriber not in self.outstanding:
            return
        if subscriber.closed or subscriber.has_acked(self.revision):
            self.outstanding.discard(subscriber)
            if not self.outstanding:
                self.over.set()


class AckTracker:
    """One member's acknowledgment tracker."""

    def __init__(self, member: Member, catalog: Catalog, watching: WatchManager) -> None:
        self._member = member
        self._catalog = catalog
        self._watching = watching
        self._waiting: dict[_Waiting, None] = {}
        self.non_acking: dict[str, Callable[[ServiceName], int]] = {}
        """Front ends without acknowledgments, each with a function that counts its clients of a
        service."""
        self.proxy_sources: list[Callable[[ServiceName], Iterable[AckingSubscriber]]] = []
        """Each returns its proxies that receive a service's endpoints."""
        now = asyncio.get_running_loop().time()
        self._reconnected_at = (
            now + RECONNECT_S if member.kv.start_revision > _FIRST_REVISION else now
        )
        """Until this time, subscribers from before the restart may not have reconnected."""
        watching.subscribe_to_departures(self.update)
        member.cluster.register_rpc(_METHOD, self._wait_locally)

    def ack(
        self, id_: str, scope: Scope, revision: int, visible: ServiceFilter | None = None
    ) -> bool:
        """Records that a subscriber has applied everything up to `revision`. Returns False if the
        subscriber is unknown. `visible` keeps a user from acknowledging for one that reads other
        services."""
        if revision > self._catalog.revision:
            raise EtcdError(
                Code.OUT_OF_RANGE,
                f"registry: revision {revision} is in the future: the store is at "
                f"{self._catalog.revision}",
            )
        found = self._watching.subscribers_in(scope, id_, visible) if id_ else []
        for subscriber in found:
            subscriber.ack(revision)
            self.update(subscriber)
        return bool(found)

    @property
    def is_waiting(self) -> bool:
        """Whether any change is waiting for acknowledgments."""
        return bool(self._waiting)

    def update(self, subscriber: AckingSubscriber) -> None:
        """Re-evaluates a subscriber that acknowledged a revision or disconnected."""
        for waiting in list(self._waiting):
            waiting.update(subscriber)

    def update_all(self) -> None:
        """Re-evaluates all outstanding subscribers after one has disconnected."""
        for waiting in list(self._waiting):
            for subscriber in list(waiting.outstanding):
                waiting.update(subscriber)

    async def wait(self, names: Sequence[InstanceName], revision: int, wait_s: float) -> AckResult:
        """Waits until all subscribers in the cluster have acknowledged a change to one service."""
        loop = asyncio.get_running_loop()
        started = loop.time()
        name = names[0]
        request = [*name.of, instance_key(name), revision, int(wait_s * 1000)]
        members = [self._member.member_id, *self._member.cluster.remote_members]
        responses = await asyncio.gather(
            *(
                self._member.peer_rpc.try_call(member, _METHOD, request, wait_s + ACK_SLICE_S)
                for member in members
            )
        )
        by_member = {
            each: result
            for each, result in zip(members, map(_parse_member_acks, responses), strict=True)
            if result is not None
        }
        non_acking: Counter[str] = Counter()
        for result in by_member.values():
            non_acking.update(result.cannot_acknowledge)
        member_names = {id_: each.name for id_, each in self._member.machine.members.items()}
        return AckResult(
            sum(result.acknowledged for result in by_member.values()),
            sorted(
                Laggard(id_, member, member_names.get(member, ""), acked)
                for member, result in by_member.items()
                for id_, acked in result.laggards
            ),
            [each for each in members if each not in by_member],
            dict(non_acking),
            int((loop.time() - started) * 1000),
        )

    async def _wait_locally(self, request: Any) -> Any:
        """Waits for this member's subscribers."""
        match request:
            case [str(namespace), str(service), bytes(key), int(revision), int(timeout_ms)]:
                pass
            case _:
                raise EtcdError(Code.INVALID_ARGUMENT, "malformed request from a member")
        if len(self._waiting) >= ACK_WAITS_MAX:
            raise EtcdError(
                Code.RESOURCE_EXHAUSTED,
                "registry: too many changes are waiting for acknowledgments",
            )
        name = ServiceName(namespace, service)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + min(timeout_ms / 1000, ACK_WAIT_MAX_S)
        try:
            async with asyncio.timeout_at(deadline):
                await self._catalog.wait_ready()
                await self._watching.reached(revision)
                await asyncio.sleep(self._reconnected_at - loop.time())
        except TimeoutError:
            text = (
                "registry: this member is behind, or its subscribers may not have reconnected yet"
            )
            raise EtcdError(Code.DEADLINE_EXCEEDED, text) from None
        subscribers: list[AckingSubscriber] = [
            subscriber for feed in self._watching.feeds_of(name) for subscriber in feed.subscribers
        ]
        for proxies_of in self.proxy_sources:
            subscribers += proxies_of(name)
        counted = [each for each in subscribers if each.id]
        waiting = _Waiting({each for each in counted if not each.has_acked(revision)}, revision)
        if waiting.outstanding:
            self._waiting[waiting] = None
            try:
                await wait_event(waiting.over, deadline - loop.time())
            finally:
                del self._waiting[waiting]
        acked = sum(1 for each in counted if not each.closed and each not in waiting.outstanding)
        laggards = sorted([each.id, each.acked] for each in waiting.outstanding)
        return [acked, laggards, self._count_non_acking(name, key, len(subscribers) - len(counted))]

    def _count_non_acking(
        self, service: ServiceName, key: bytes, without_id: int
    ) -> dict[str, int]:
        """Counts the clients that receive a change but cannot acknowledge it, by kind."""
        counts = {
            _WITHOUT_ID: without_id,
            _ETCD_WATCH: self._member.kv.watches.watchers_of(key),
            **{kind: count(service) for kind, count in self.non_acking.items()},
        }
        return {kind: count for kind, count in counts.items() if count}


def _parse_member_acks(result: Any) -> _MemberAcks | None:
    """Parses a member's response. Returns None if it is missing or malformed."""
    match result:
        case [int(acknowledged), [*laggards], dict(non_acking)] if all(
            isinstance(each, list) and [type(part) for part in each] == [str, int]
            for each in laggards
        ):
            return _MemberAcks(acknowledged, laggards, non_acking)
    return None
