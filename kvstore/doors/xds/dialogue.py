"""The protocol state of one xDS client: its subscriptions and what to send next. Performs no I/O.

Requests (`ask`) and resource changes (`show`) update the dependency set and the per-type state,
from which `next` derives the responses.

1. At most one response per type is unacknowledged, unless the client restarts its subscription.
   Changes in the meantime are coalesced, so intermediate versions are never sent.
2. Types are sent in the order clusters, endpoints, listeners, routes. Endpoints wait only for the
   ACK of their own previous response.
3. *Make before break.* A listener or route table is sent only after everything that it refers to. A
   cluster is removed only after nothing in use refers to it.
4. An updated cluster stays in warming until it receives endpoints, even if the client already has
   them, so they are resent after it. Otherwise Envoy waits 15 s for them.
5. A NACKed version is not sent again. The client keeps its previous version.

The `delta` and `whole` modules implement the two protocol variants.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple, TypeAlias

from kvstore.doors.xds.lanes import ABSENT, Lane
from kvstore.doors.xds.limits import MANY, RESPONSE_BYTES_MAX
from kvstore.doors.xds.needs import Look, Needs, Shown
from kvstore.mesh.envoy.resources import Reference, ResourceType

__all__ = ("WILDCARD", "WILD_KINDS", "Dialogue", "Dropped", "News", "Own", "Push")

WILDCARD: Final = "*"
"""The resource name that subscribes to everything intended for the client."""
WILD_KINDS: Final = (ResourceType.CLUSTER, ResourceType.LISTENER)
"""The types that support wildcard subscriptions. A subscription without names is also a
wildcard."""
_LEADING: Final = (ResourceType.LISTENER, ResourceType.ROUTES)
"""The types that route traffic to clusters."""
_NOTHING: Final[frozenset[Reference]] = frozenset()

Own: TypeAlias = Callable[[], Iterable[Reference]]
"""Returns the listeners intended for a client, whether or not it names them."""
Dropped: TypeAlias = Callable[[Iterable[Reference]], None]
"""Receives the resources that the client no longer needs."""


class Push(NamedTuple):
    """A response to send."""

    kind: ResourceType
    nonce: str
    names: Sequence[str]
    """The resources to include, in their current versions."""
    removed: Sequence[str] = ()
    """Resources that do not exist or are being removed from the client."""


class News(NamedTuple):
    """The difference between what a client has and what it should have."""

    told: dict[str, str]
    """Versions to send, by name. ABSENT means that the resource does not exist."""
    lost: list[str]
    """Resources to remove from the client."""
    waits: bool
    """Whether further changes cannot be sent yet."""


class Dialogue(ABC):
    """The protocol state of one xDS client."""

    def __init__(self, look: Look, own: Own, dropped: Dropped) -> None:
        self._look = look
        self._own = own
        self._dropped = dropped
        self._count = 0
        self._led_to: dict[tuple[ResourceType, str], frozenset[Reference]] = {}
        """For resources that refer to many clusters, those that the last version cleared for
        sending refers to."""
        self._listeners: set[str] = set()
        """The listeners intended for the client."""
        self.needs: Final = Needs(look)
        self.lanes: Final[Mapping[ResourceType, Lane]] = {kind: Lane(kind) for kind in ResourceType}
        self._order = tuple(self.lanes.values())
        """The order in which types are sent, clusters first."""
        self._endpoints = self.lanes[ResourceType.ENDPOINTS]

    # ---- changes -------------------------------------------------------------------------------

    def show(self, reference: Reference) -> None:
        """Handles a resource that was built or has a new version."""
        self._expect((reference, *self.needs.look_again(reference)))

    def show_endpoints(self, name: str, version: str) -> str:
        """Fast path that combines `show` and `next` for an endpoint update, if the client has an
        older version and nothing is pending.

        Returns the nonce of the response that the caller must send, or "" if the fast path does not
        apply. This is the update that thousands of clients wait for when an instance leaves.
        """
        lane = self._endpoints
        before = lane.sent.get(name)
        is_free = lane.flight is None and not (lane.due or lane.owes) and name in lane.named
        if not (is_free and before and version and before != version):
            return ""
        self._count += 1
        lane.launch(str(self._count), {name: version})
        return lane.nonce

    def show_own(self) -> None:
        """Recomputes the listeners intended for the client."""
        if not any(self.lanes[kind].wild for kind in WILD_KINDS):
            return
        own = list(self._own())
        listeners = self.lanes[ResourceType.LISTENER]
        before, self._listeners = self._listeners, {name for _, name in own}
        listeners.due.update(dict.fromkeys(before - self._listeners))
        self._expect((*own, *self.needs.add(own)))
        self.needs.is_loose |= not before <= self._listeners

    def _expect(self, references: Iterable[Reference]) -> None:
        for kind, name in references:
            lane = self.lanes[kind]
            if self.wants(lane, name):
                lane.due[name] = None

    def wants(self, lane: Lane, name: str) -> bool:
        """Returns whether the client should have this resource."""
        return name in lane.named or (lane.wild and name in self._meant(lane))

    def _meant(self, lane: Lane) -> Collection[str]:
        """Returns the resource names that a wildcard subscription covers."""
        return (
            self._listeners if lane.kind is ResourceType.LISTENER else self.needs.names[lane.kind]
        )

    # ---- requests ------------------------------------------------------------------------------

    def _widen(self, lane: Lane) -> None:
        """Starts a wildcard subscription, which requires a response."""
        lane.owes = True
        if not lane.wild:
            lane.wild = True
            self.show_own()
            lane.due.update(dict.fromkeys(self._meant(lane)))

    def _narrow(self, lane: Lane) -> None:
        """Cancels a wildcard subscription, keeping only the named resources."""
        lane.wild = False
        for name in lane.sent.keys() - lane.named:
            lane.forget(name)

    def _name(self, lane: Lane, name: str, *, knows: bool = False) -> None:
        """Subscribes the client to a resource, which is sent unless the client already `knows`
        it."""
        lane.named.add(name)
        if not knows:
            lane.repeat(name)
        self._expect(self.needs.add((Reference(lane.kind, name),)))

    # ---- responses -----------------------------------------------------------------------------

    @property
    def has_news(self) -> bool:
        """Whether there may be something to send."""
        for lane in self._order:
            if (lane.due or lane.owes) and lane.flight is None:
                return True
        return self.needs.is_loose

    def next(self) -> Push | None:
        """Returns the next response, if any. The caller must send it, because later responses build
        on it."""
        clusters = self._order[0]
        for lane in self._order:
            if lane.flight is None and (lane.due or lane.owes):
                push = self._push(lane, losing=lane is not clusters)
                if push is not None:
                    return push
        if clusters.flight is None and (clusters.due or self.needs.is_loose) and self._may_lose():
            return self._push(clusters, losing=True)
        return None

    @abstractmethod
    def _push(self, lane: Lane, *, losing: bool) -> Push | None:
        """Returns the next response of one type. It may remove resources only if `losing` is
        true."""

    def _news(self, lane: Lane, *, losing: bool, at_once: bool = False) -> News:
        """Computes the difference between what the client has and should have. If `at_once` is
        true, it is not split across responses."""
        told: dict[str, str] = {}
        lost: list[str] = []
        waits = at_once and not self.needs.is_complete
        leads_on = lane.kind in _LEADING
        size = 0
        for name in list(lane.due):
            if name not in lane.named and not self.wants(lane, name):
                if name not in lane.sent:
                    del lane.due[name]
                elif losing:
                    lost.append(name)
                continue
            shown = self._look(Reference(lane.kind, name))
            if shown is None:
                waits = True
            elif lane.sent.get(name) == shown.version:
                del lane.due[name]
            elif leads_on and not self._may_be_told(lane, name, shown):
                waits = True
            else:
                size += shown.size_bytes
                if size > RESPONSE_BYTES_MAX and told and not at_once:
                    break
                told[name] = shown.version
        return News(told, lost, waits)

    def _launch(self, lane: Lane, versions: Mapping[str, str]) -> str:
        """Records a response with these versions as in flight, and returns its nonce."""
        self._count += 1
        lane.launch(str(self._count), versions)
        if lane.kind is ResourceType.CLUSTER:
            endpoints = self._endpoints
            for name in {each for cluster in versions for each in self._endpoints_of(cluster)}:
                if name in endpoints.named:
                    endpoints.repeat(name)
        return lane.nonce

    def _endpoints_of(self, cluster: str) -> list[str]:
        shown = self._look(Reference(ResourceType.CLUSTER, cluster))
        found = shown.refers_to if shown else ()
        return [name for kind, name in found if kind is ResourceType.ENDPOINTS]

    # ---- make before break ---------------------------------------------------------------------

    def _may_be_told(self, lane: Lane, name: str, shown: Shown) -> bool:
        """Returns whether the client has everything that a listener or route table refers to."""
        clusters = self.lanes[ResourceType.CLUSTER]
        # Clusters that the client's current version refers to are never removed, so skip them.
        before = self._led_to.get((lane.kind, name), _NOTHING) if lane.sent.get(name) else _NOTHING
        for each in shown.refers_to:
            if each in before or each.type is not clusters.kind:
                continue
            if (clusters.wild or each.name in clusters.named) and not self._works(
                clusters, each.name
            ):
                return False
        if len(shown.refers_to) >= MANY:
            # Leave out clusters that do not exist yet, so that they are checked once they do.
            self._led_to[lane.kind, name] = frozenset(
                each for each in shown.refers_to if clusters.acked.get(each.name) != ABSENT
            )
        else:
            self._led_to.pop((lane.kind, name), None)
        return True

    def _works(self, clusters: Lane, name: str) -> bool:
        """Returns whether the client can route requests to a cluster."""
        return self._has(clusters, name) and (
            name in clusters.refused
            or all(self._has(self._endpoints, each) for each in self._endpoints_of(name))
        )

    def _has(self, lane: Lane, name: str) -> bool:
        """Returns whether the client has some version of a resource or has NACKed it. A NACKed
        resource never blocks others."""
        version = lane.acked.get(name)
        if version != ABSENT:
            return version is not None or name in lane.refused
        shown = self._look(Reference(lane.kind, name))
        return shown is not None and shown.version == ABSENT

    def _may_lose(self) -> bool:
        """Returns whether the client uses the latest version of everything that refers to
        clusters."""
        lanes = [self.lanes[kind] for kind in _LEADING]
        if not self.needs.is_complete or any(
            lane.due or lane.flight or lane.refused for lane in lanes
        ):
            return False
        if self.needs.is_loose:
            self._forget()
        # A client that has just reconnected may not have reported its resources yet.
        return all(lane.opened or not self.needs.names[lane.kind] for lane in lanes)

    def _forget(self) -> None:
        """Drops the resources that the client no longer needs."""
        roots = [Reference(kind, name) for kind in ResourceType for name in self.lanes[kind].named]
        roots += [Reference(ResourceType.LISTENER, name) for name in self._listeners]
        dropped = self.needs.tidy(roots)
        for kind, name in dropped:
            if name in self.lanes[kind].sent:
                self.lanes[kind].due[name] = None
        self._dropped(dropped)
