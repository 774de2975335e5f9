"""The conversation with one client: what it has asked for, and what it gets next. Pure.

    requests ─► ask ──┐
                      ├─► needs, lanes ─► next ─► responses
    changes ─► show ──┘

Rules:
1. There is at most one unanswered response of a kind, unless the client asks as if there had been
   none. Whatever changes meanwhile is in the next one, in its newest version. Versions in between
   are never sent.
2. Clusters come before endpoints, then listeners, then routes. Endpoints wait for nothing but the
   answer to their own last response.
3. *Make before break.* A client gets a listener or a route table once it has everything that this
   leads to. It loses a cluster once nothing that it works with can lead there.
4. A cluster that arrives at a client does nothing until its endpoints come, even if the client has
   them already. So they are sent again after it. Otherwise Envoy waits 15 s for them.
5. A version that a client refuses is not sent again. The client goes on with what it had.

`delta` and `whole` are the two ways in which clients talk.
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
"""A name that means everything that is intended for a client."""
WILD_KINDS: Final = (ResourceType.CLUSTER, ResourceType.LISTENER)
"""The kinds for which that name can be used. A client that names nothing means the same."""
_LEADING: Final = (ResourceType.LISTENER, ResourceType.ROUTES)
"""The kinds that lead requests to clusters."""
_NOTHING: Final[frozenset[Reference]] = frozenset()

Own: TypeAlias = Callable[[], Iterable[Reference]]
"""Returns the listeners that are intended for a client, whether it names them or not."""
Dropped: TypeAlias = Callable[[Iterable[Reference]], None]
"""Learns which resources the client no longer needs."""


class Push(NamedTuple):
    """A response to send."""

    kind: ResourceType
    nonce: str
    names: Sequence[str]
    """The resources in it, in their present versions."""
    removed: Sequence[str] = ()
    """Resources that do not exist, or that the client loses."""


class News(NamedTuple):
    """The differences between what a client has and what it should have."""

    told: dict[str, str]
    """Versions by name. ABSENT means that there is no such resource."""
    lost: list[str]
    """Resources that the client is to lose."""
    waits: bool
    """Whether there is more that cannot be sent yet."""


class Dialogue(ABC):
    """The conversation with one client."""

    def __init__(self, look: Look, own: Own, dropped: Dropped) -> None:
        self._look = look
        self._own = own
        self._dropped = dropped
        self._count = 0
        self._led_to: dict[tuple[ResourceType, str], frozenset[Reference]] = {}
        """The clusters to which the last version leads that the client may have, if there are
        many."""
        self._listeners: set[str] = set()
        """The listeners that are intended for the client."""
        self.needs: Final = Needs(look)
        self.lanes: Final[Mapping[ResourceType, Lane]] = {kind: Lane(kind) for kind in ResourceType}
        self._order = tuple(self.lanes.values())
        """The order in which kinds are sent. Clusters come first."""
        self._endpoints = self.lanes[ResourceType.ENDPOINTS]

    # ---- changes -------------------------------------------------------------------------------

    def show(self, reference: Reference) -> None:
        """Learns that a resource was made, or has a new version."""
        self._expect((reference, *self.needs.look_again(reference)))

    def show_endpoints(self, name: str, version: str) -> str:
        """Does what `show` and `next` would do for a new version of endpoints, if the client has an
        older one and nothing is in the way. Returns the nonce of the response that the caller must
        send, or "" if nothing was done.

        Thousands of clients wait for this when an instance leaves, and for hardly anything else.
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
        """Looks up again which listeners are intended for the client."""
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
        """Whether the client should have this resource."""
        return name in lane.named or (lane.wild and name in self._meant(lane))

    def _meant(self, lane: Lane) -> Collection[str]:
        """Returns what a client gets that asks for everything intended for it."""
        return (
            self._listeners if lane.kind is ResourceType.LISTENER else self.needs.names[lane.kind]
        )

    # ---- requests ------------------------------------------------------------------------------

    def _widen(self, lane: Lane) -> None:
        """Notes that the client wants everything that is intended for it, and waits for an
        answer."""
        lane.owes = True
        if not lane.wild:
            lane.wild = True
            self.show_own()
            lane.due.update(dict.fromkeys(self._meant(lane)))

    def _narrow(self, lane: Lane) -> None:
        """Notes that the client wants only what it has named."""
        lane.wild = False
        for name in lane.sent.keys() - lane.named:
            lane.forget(name)

    def _name(self, lane: Lane, name: str, *, knows: bool = False) -> None:
        """Notes that the client asks for a resource. Unless the client `knows` it, it has to be
        sent."""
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
        """Returns what to send now. The caller must send it, since the next response builds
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
        """Returns the next response of one kind. With `losing`, it may also take resources away."""

    def _news(self, lane: Lane, *, losing: bool, at_once: bool = False) -> News:
        """Compares what the client has with what it should have. With `at_once`, everything must
        fit into one response."""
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
        """Notes that a response with these new versions is being sent, and returns its nonce."""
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
        """Whether the client has everything that a listener or a route table leads to."""
        clusters = self.lanes[ResourceType.CLUSTER]
        # A client does not lose what its present version leads to.
        before = self._led_to.get((lane.kind, name), _NOTHING) if lane.sent.get(name) else _NOTHING
        for each in shown.refers_to:
            if each in before or each.type is not clusters.kind:
                continue
            if (clusters.wild or each.name in clusters.named) and not self._works(
                clusters, each.name
            ):
                return False
        if len(shown.refers_to) >= MANY:
            # Nothing is lost with a cluster that does not exist. Once it does, it has to be ready.
            self._led_to[lane.kind, name] = frozenset(
                each for each in shown.refers_to if clusters.acked.get(each.name) != ABSENT
            )
        else:
            self._led_to.pop((lane.kind, name), None)
        return True

    def _works(self, clusters: Lane, name: str) -> bool:
        """Whether requests to a cluster arrive."""
        return self._has(clusters, name) and (
            name in clusters.refused
            or all(self._has(self._endpoints, each) for each in self._endpoints_of(name))
        )

    def _has(self, lane: Lane, name: str) -> bool:
        """Whether the client has some version of a resource, or has refused it. Nobody waits for
        something that was refused."""
        version = lane.acked.get(name)
        if version != ABSENT:
            return version is not None or name in lane.refused
        shown = self._look(Reference(lane.kind, name))
        return shown is not None and shown.version == ABSENT

    def _may_lose(self) -> bool:
        """Whether the client works with the newest version of everything that leads to clusters."""
        lanes = [self.lanes[kind] for kind in _LEADING]
        if not self.needs.is_complete or any(
            lane.due or lane.flight or lane.refused for lane in lanes
        ):
            return False
        if self.needs.is_loose:
            self._forget()
        # A client that has just connected again may not have said yet what it works with.
        return all(lane.opened or not self.needs.names[lane.kind] for lane in lanes)

    def _forget(self) -> None:
        """Finds out what the client does not need any more."""
        roots = [Reference(kind, name) for kind in ResourceType for name in self.lanes[kind].named]
        roots += [Reference(ResourceType.LISTENER, name) for name in self._listeners]
        dropped = self.needs.tidy(roots)
        for kind, name in dropped:
            if name in self.lanes[kind].sent:
                self.lanes[kind].due[name] = None
        self._dropped(dropped)
