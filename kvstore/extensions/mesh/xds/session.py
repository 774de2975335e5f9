"""The protocol state of one xDS client: its subscriptions and what to send next. Performs no I/O.

Client requests and resource changes (`on_resource`) update the dependency set and the per-type
state, from which `next` derives the responses.

1. At most one response per type is unacknowledged, unless the client restarts its subscription.
   Changes in the meantime are coalesced, so intermediate versions are never sent.
2. Types are sent in the order clusters, endpoints, listeners, routes. Endpoints wait only for the
   ACK of their own previous response and, if over STEP_RESOURCES are due, until all are built.
3. *Make before break.* A listener or route table is sent only after everything that it refers to. A
   cluster is removed only after nothing in use refers to it.
4. An updated cluster stays in warming until it receives endpoints, even if the client already has
   them, so they are resent after it. Otherwise Envoy waits 15 s for them.
5. A NACKed version is not sent again. The client keeps its previous version. Only a gateway's
   listener whose port could not be opened is retried (`stream`).

The `delta` and `sotw` modules implement the two protocol variants.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import islice
from typing import Final, NamedTuple

from kvstore.extensions.mesh.envoy.resources import Reference, ResourceType
from kvstore.extensions.mesh.xds.ack_state import ABSENT, AckState
from kvstore.extensions.mesh.xds.dependencies import Dependencies, Lookup, VisibleResource

MANY_RESOURCES: Final = 100
"""Threshold for two optimizations: a route table with this many clusters has them cached, and a
client with at most this many resources is searched linearly."""
RESPONSE_BYTES_MAX: Final = 3 * 1024 * 1024
"""Maximum size of the resources in one response, to stay below the 4 MiB message limit of gRPC
clients.

Further resources go in the next response. Initial responses, and state-of-the-world cluster and
listener responses, contain all resources that exist.
"""
STEP_RESOURCES: Final = 1000
"""Maximum resources in a response that may be split, which limits the time to encode it."""
STEP_SUBSCRIPTIONS: Final = 200
"""New subscriptions that are processed per event loop iteration."""

WILDCARD: Final = "*"
"""The resource name that subscribes to everything intended for the client."""
WILDCARD_TYPES: Final = (ResourceType.CLUSTER, ResourceType.LISTENER)
"""The types that support wildcard subscriptions. A subscription without names is also a
wildcard."""
_ROUTING_TYPES: Final = (ResourceType.LISTENER, ResourceType.ROUTES)
"""The types that route traffic to clusters."""
_NOTHING: Final[frozenset[Reference]] = frozenset()

type OwnListeners = Callable[[], Iterable[Reference]]
"""Returns the listeners intended for a client, whether or not it names them."""
type DropCallback = Callable[[Iterable[Reference]], None]
"""Receives the resources that the client no longer needs."""


class Push(NamedTuple):
    """A response to send."""

    kind: ResourceType
    nonce: str
    names: Sequence[str]
    """The resources to include, in their current versions."""
    removed: Sequence[str] = ()
    """Resources that do not exist or are being removed from the client."""


class ResourceDiff(NamedTuple):
    """The difference between what a client has and what it should have."""

    versions: dict[str, str]
    """Versions to send, by name. ABSENT means that the resource does not exist."""
    removed: list[str]
    """Resources to remove from the client."""
    blocked: bool
    """Whether further changes cannot be sent yet."""


class XdsSession(ABC):
    """The protocol state of one xDS client."""

    def __init__(self, lookup: Lookup, own: OwnListeners, on_drop: DropCallback) -> None:
        self._lookup = lookup
        self._own = own
        self._on_drop = on_drop
        self._count = 0
        self._referenced_clusters: dict[tuple[ResourceType, str], frozenset[Reference]] = {}
        """For resources that refer to many clusters, those that the last version cleared for
        sending refers to."""
        self._listeners: set[str] = set()
        """The listeners intended for the client."""
        self.dependencies: Final = Dependencies(lookup)
        self.states: Final[Mapping[ResourceType, AckState]] = {
            kind: AckState(kind) for kind in ResourceType
        }
        self._order = tuple(self.states.values())
        """The order in which types are sent, clusters first."""
        self._endpoints = self.states[ResourceType.ENDPOINTS]

    # ---- changes -------------------------------------------------------------------------------

    def on_resource(self, reference: Reference) -> None:
        """Handles a resource that was built or has a new version."""
        self._expect((reference, *self.dependencies.update(reference)))

    def push_endpoints(self, name: str, version: str) -> str:
        """Fast path that combines `on_resource` and `next` for an endpoint update, if the client
        has an older version and nothing is pending.

        Returns the nonce of the response that the caller must send, or "" if the fast path does not
        apply. This is the update that thousands of clients wait for when an instance leaves.
        """
        state = self._endpoints
        before = state.sent.get(name)
        is_free = (
            state.in_flight is None
            and not (state.due or state.response_owed)
            and name in state.named
        )
        if not (is_free and before and version and before != version):
            return ""
        return self._mark_sent(state, {name: version})

    def refresh_listeners(self) -> None:
        """Recomputes the listeners intended for the client."""
        if not any(self.states[kind].wildcard for kind in WILDCARD_TYPES):
            return
        own = list(self._own())
        listeners = self.states[ResourceType.LISTENER]
        before, self._listeners = self._listeners, {name for _, name in own}
        listeners.due.update(dict.fromkeys(before - self._listeners))
        self._expect((*own, *self.dependencies.add(own)))
        self.dependencies.may_have_unused |= not before <= self._listeners

    def _expect(self, references: Iterable[Reference]) -> None:
        for kind, name in references:
            state = self.states[kind]
            if self.wants(state, name):
                state.due[name] = None

    def wants(self, state: AckState, name: str) -> bool:
        """Returns whether the client should have this resource."""
        return name in state.named or (state.wildcard and name in self._wildcard_names(state))

    def _wildcard_names(self, state: AckState) -> Collection[str]:
        """Returns the resource names that a wildcard subscription covers."""
        return (
            self._listeners
            if state.kind is ResourceType.LISTENER
            else self.dependencies.names[state.kind]
        )

    # ---- requests ------------------------------------------------------------------------------

    def _subscribe_wildcard(self, state: AckState) -> None:
        """Starts a wildcard subscription, which requires a response."""
        state.response_owed = True
        if not state.wildcard:
            state.wildcard = True
            self.refresh_listeners()
            state.due.update(dict.fromkeys(self._wildcard_names(state)))

    def _unsubscribe_wildcard(self, state: AckState) -> None:
        """Cancels a wildcard subscription, keeping only the named resources."""
        state.wildcard = False
        for name in state.sent.keys() - state.named:
            state.drop(name)

    def _subscribe(
        self, state: AckState, names: Collection[str], known: Iterable[str] = ()
    ) -> None:
        """Subscribes the client to resources, and sends all but the `known` ones."""
        state.named.update(names)
        state.unresolved.update(dict.fromkeys(names, True))
        state.unresolved.update(dict.fromkeys(state.unresolved.keys() & known, False))

    # ---- responses -----------------------------------------------------------------------------

    @property
    def has_pending(self) -> bool:
        """Whether there may be something to send."""
        for state in self._order:
            if state.unresolved or ((state.due or state.response_owed) and state.in_flight is None):
                return True
        return self.dependencies.may_have_unused

    @property
    def is_resolving(self) -> bool:
        """Whether some subscriptions are not in `dependencies` yet."""
        return any(state.unresolved for state in self._order)

    def _resolve(self, state: AckState) -> bool:
        """Adds some new subscriptions to `dependencies`. Returns whether those were the last."""
        for name in list(islice(state.unresolved, STEP_SUBSCRIPTIONS)):
            must_send = state.unresolved.pop(name)
            if name in state.named:
                if must_send:
                    state.resend(name)
                self._expect(self.dependencies.add((Reference(state.kind, name),)))
        return not state.unresolved

    def next(self) -> Push | None:
        """Returns the next response, if any. The caller must send it, because later responses build
        on it. While `is_resolving` is true, the caller must call again later."""
        for state in self._order:
            if state.unresolved and not self._resolve(state):
                return None
        clusters = self._order[0]
        for state in self._order:
            if state.in_flight is None and (state.due or state.response_owed):
                push = self._push(state, may_remove=state is not clusters)
                if push is not None:
                    return push
        if (
            clusters.in_flight is None
            and (clusters.due or self.dependencies.may_have_unused)
            and self._may_remove()
        ):
            return self._push(clusters, may_remove=True)
        return None

    @abstractmethod
    def _push(self, state: AckState, *, may_remove: bool) -> Push | None:
        """Returns the next response of one type. It may remove resources only if `may_remove` is
        true."""

    def _diff(self, state: AckState, *, may_remove: bool, complete: bool = False) -> ResourceDiff:
        """Computes the difference between what the client has and should have. If `complete` is
        true, only resources that do not exist may be left for a later response."""
        versions: dict[str, str] = {}
        removed: list[str] = []
        if (complete and not self.dependencies.is_complete) or (
            len(state.due) > STEP_RESOURCES and self.dependencies.unbuilt[state.kind]
        ):
            # Comparing again for each resource that is built would take quadratic time.
            return ResourceDiff(versions, removed, True)
        blocked = False
        is_routing = state.kind in _ROUTING_TYPES
        size = 0
        is_absent = self.dependencies.names[state.kind].get
        for name in list(state.due):
            if len(versions) >= STEP_RESOURCES and is_absent(name):
                continue
            if name not in state.named and not self.wants(state, name):
                if name not in state.sent:
                    del state.due[name]
                elif may_remove:
                    removed.append(name)
                continue
            resource = self._lookup(Reference(state.kind, name))
            if resource is None:
                blocked = True
            elif state.sent.get(name) == resource.version:
                del state.due[name]
            elif is_routing and not self._may_send(state, name, resource):
                blocked = True
            else:
                size += resource.size_bytes
                is_full = size > RESPONSE_BYTES_MAX or len(versions) >= STEP_RESOURCES
                if is_full and versions and not complete:
                    break
                versions[name] = resource.version
        return ResourceDiff(versions, removed, blocked)

    def _mark_sent(self, state: AckState, versions: Mapping[str, str]) -> str:
        """Records a response with these versions as in flight, and returns its nonce."""
        self._count += 1
        state.mark_sent(str(self._count), versions)
        if state.kind is ResourceType.CLUSTER:
            endpoints = self._endpoints
            for name in {each for cluster in versions for each in self._endpoints_of(cluster)}:
                if name in endpoints.named:
                    endpoints.resend(name)
        return state.nonce

    def _endpoints_of(self, cluster: str) -> list[str]:
        resource = self._lookup(Reference(ResourceType.CLUSTER, cluster))
        references = resource.refers_to if resource else ()
        return [name for kind, name in references if kind is ResourceType.ENDPOINTS]

    # ---- make before break ---------------------------------------------------------------------

    def _may_send(self, state: AckState, name: str, resource: VisibleResource) -> bool:
        """Returns whether the client has everything that a listener or route table refers to.

        `_referenced_clusters` avoids checking every cluster of a large table again.
        """
        clusters = self.states[ResourceType.CLUSTER]
        # Clusters that the client's current version refers to are never removed, so skip them.
        before = (
            self._referenced_clusters.get((state.kind, name), _NOTHING)
            if state.sent.get(name)
            else _NOTHING
        )
        for each in resource.refers_to:
            if each in before or each.type is not clusters.kind:
                continue
            if (clusters.wildcard or each.name in clusters.named) and not self._is_usable(
                clusters, each.name
            ):
                return False
        if len(resource.refers_to) >= MANY_RESOURCES:
            # Leave out clusters that do not exist yet, so that they are checked once they do.
            self._referenced_clusters[state.kind, name] = frozenset(
                each for each in resource.refers_to if clusters.acked.get(each.name) != ABSENT
            )
        else:
            self._referenced_clusters.pop((state.kind, name), None)
        return True

    def _is_usable(self, clusters: AckState, name: str) -> bool:
        """Returns whether the client can route requests to a cluster."""
        return self._has(clusters, name) and (
            name in clusters.nacks
            or all(self._has(self._endpoints, each) for each in self._endpoints_of(name))
        )

    def _has(self, state: AckState, name: str) -> bool:
        """Returns whether the client has some version of a resource or has NACKed it. A NACKed
        resource never blocks others."""
        version = state.acked.get(name)
        if version != ABSENT:
            return version is not None or name in state.nacks
        resource = self._lookup(Reference(state.kind, name))
        return resource is not None and resource.version == ABSENT

    def _may_remove(self) -> bool:
        """Returns whether the client uses the latest version of everything that refers to
        clusters."""
        routing_states = [self.states[kind] for kind in _ROUTING_TYPES]
        if not self.dependencies.is_complete or any(
            state.due or state.in_flight or state.nacks for state in routing_states
        ):
            return False
        if self.dependencies.may_have_unused:
            self._prune()
        # A client that has just reconnected may not have reported its resources yet.
        return all(
            state.opened or not self.dependencies.names[state.kind] for state in routing_states
        )

    def _prune(self) -> None:
        """Drops the resources that the client no longer needs."""
        roots = [Reference(kind, name) for kind in ResourceType for name in self.states[kind].named]
        roots += [Reference(ResourceType.LISTENER, name) for name in self._listeners]
        dropped = self.dependencies.prune(roots)
        for kind, name in dropped:
            if name in self.states[kind].sent:
                self.states[kind].due[name] = None
        self._on_drop(dropped)
