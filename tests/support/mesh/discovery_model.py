"""In-memory model of xDS resources and of Envoy-like and gRPC-like clients.

The clients assert these invariants:

- They receive no further response of a type before they have acknowledged the last one.
- Routes only refer to working clusters, and no cluster is removed while a route uses it.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable
from random import Random
from typing import Any, NamedTuple

from kvstore.extensions.mesh.envoy.resources import Reference, ResourceType
from kvstore.extensions.mesh.xds.ack_state import ABSENT
from kvstore.extensions.mesh.xds.delta import DeltaRequest, DeltaSession
from kvstore.extensions.mesh.xds.session import WILDCARD, Push, XdsSession
from kvstore.extensions.mesh.xds.sotw import SotwRequest, SotwSession

CLUSTER, ENDPOINTS, LISTENER, ROUTES = ResourceType
WILD = (CLUSTER, LISTENER)


class ModelResource(NamedTuple):
    version: str
    refers_to: tuple[Reference, ...] = ()
    size_bytes: int = 100


NOTHING = ModelResource(ABSENT)


class ResourceModel:
    """The desired resources and the versions built from them some time later."""

    def __init__(self, random: Random, *, all_endpoints: bool = False) -> None:
        """With `all_endpoints`, every cluster always has endpoints."""
        self.random = random
        self._all_endpoints = all_endpoints
        self.desired: dict[Reference, ModelResource] = {}
        self.built: dict[Reference, ModelResource] = {}
        self.own: list[Reference] = []
        self._versions = 0
        for number in range(6 if all_endpoints else 0):
            self.put(ENDPOINTS, f"e{number}")

    def put(self, kind: ResourceType, name: str, *refers_to: Reference) -> None:
        self._versions += 1
        self.desired[Reference(kind, name)] = ModelResource(f"v{self._versions}", refers_to)

    def drop(self, kind: ResourceType, name: str) -> None:
        self.desired.pop(Reference(kind, name), None)

    def is_built(self, each: Reference) -> bool:
        return self.built.get(each) == self.desired.get(each, NOTHING)

    def change(self) -> None:
        """Makes a random change."""
        random = self.random
        number = random.randrange(6)
        clusters = [Reference(CLUSTER, f"c{each}") for each in random.sample(range(6), 2)]
        match random.randrange(8):
            case 0 | 1:
                self.put(ENDPOINTS, f"e{number}")
            case 2 | 3:
                # Two clusters may share endpoints.
                self.put(CLUSTER, f"c{number}", Reference(ENDPOINTS, f"e{number // 2}"))
            case 4 | 5:
                self.put(ROUTES, f"r{number % 3}", *clusters)
            case 6:
                refers_to = random.choice([[Reference(ROUTES, f"r{number % 3}")], clusters])
                self.put(LISTENER, f"l{number % 3}", *refers_to)
            case 7 if self._all_endpoints or random.random() < 0.5:
                self.drop(CLUSTER, f"c{number}")
            case _:
                self.drop(ENDPOINTS, f"e{number}")

    def reached(self, roots: Iterable[Reference]) -> set[Reference]:
        """Returns all existing resources reachable from `roots`."""
        ahead, found = list(roots), set()
        while ahead:
            each = ahead.pop()
            if each in self.desired and each not in found:
                found.add(each)
                ahead += self.desired[each].refers_to
        return found


class SentResponse(NamedTuple):
    """A response in flight."""

    push: Push
    bodies: dict[str, ModelResource]
    absent: set[str]
    """Names of resources that do not exist."""


class Client:
    """Base class of the model clients, which differ in what they subscribe to by name."""

    def __init__(self, world: ResourceModel, *, sotw: bool, nack_rate: float = 0.0) -> None:
        self.world = world
        self.sotw = sotw
        self.nack_rate = nack_rate
        self.has: dict[ResourceType, dict[str, ModelResource]] = {kind: {} for kind in ResourceType}
        self.named: dict[ResourceType, set[str]] = {kind: set() for kind in ResourceType}
        self.has_nacked = False
        self.connect()

    def connect(self) -> None:
        """Opens a new stream, possibly to another server."""
        kind = SotwSession if self.sotw else DeltaSession
        self.looked_up: set[Reference] = set()
        self.inbox: deque[SentResponse] = deque()
        self.outbox: deque[Any] = deque()
        self.unacked: Counter[ResourceType] = Counter()
        self.without_nonce: set[ResourceType] = set()
        """Types requested without a nonce, for which the server cannot know whether the client has
        seen a response."""
        self.nonces: dict[ResourceType, str] = {}
        self.session: XdsSession = kind(self.lookup, lambda: self.world.own, self.forget)
        for each in ResourceType:
            if self.named[each] or each in self.wild:
                self.send_request(each, more=self.named[each], begins=True)

    wild: tuple[ResourceType, ...] = ()
    explicit_wildcard = False
    """A client that has ever subscribed by name must request the wildcard explicitly."""

    # ---- server side ----

    def lookup(self, each: Reference) -> ModelResource | None:
        self.looked_up.add(each)
        return self.world.built.get(each)

    def forget(self, dropped: Iterable[Reference]) -> None:
        self.looked_up -= set(dropped)

    def make(self, each: Reference) -> None:
        made = self.world.built[each] = self.world.desired.get(each, NOTHING)
        immediately = each.type is ENDPOINTS and self.world.random.random() < 0.5
        nonce = self.session.push_endpoints(each.name, made.version) if immediately else ""
        if nonce:
            self.send(Push(ENDPOINTS, nonce, [each.name]))
        else:
            self.session.on_resource(each)

    def serve(self) -> None:
        while (push := self.session.next()) is not None:
            self.send(push)

    def send(self, push: Push) -> None:
        made = self.world.built
        assert push.kind in self.without_nonce or not self.unacked[push.kind]
        self.unacked[push.kind] += 1
        self.without_nonce.discard(push.kind)
        bodies = {name: made[Reference(push.kind, name)] for name in push.names}
        assert NOTHING not in bodies.values()
        absent = {
            name for (kind, name), each in made.items() if (kind, each) == (push.kind, NOTHING)
        }
        self.inbox.append(SentResponse(push, bodies, absent))

    def run(self, steps: int = 100_000) -> None:
        """Runs up to `steps` steps in random order, stopping when idle."""
        for _ in range(steps):
            unmade = (each for each in sorted(self.looked_up) if not self.world.is_built(each))
            found: list[Callable[[], Any]] = [lambda each=each: self.make(each) for each in unmade]
            found += [self.receive] if self.inbox else []
            found += [self.deliver] if self.outbox else []
            if not found:
                return
            self.world.random.choice(found)()
            self.serve()
        assert steps < 100_000, "the model does not converge"

    def deliver(self) -> None:
        request = self.outbox.popleft()
        if self.sotw and not request.nonce:
            self.without_nonce.add(request.kind)
        self.session.handle_request(request)  # type: ignore[attr-defined]

    # ---- client side ----

    def receive(self) -> None:
        sent = self.inbox.popleft()
        push = sent.push
        self.nonces[push.kind] = push.nonce
        self.unacked[push.kind] -= 1
        random = self.world.random
        rejected = {name for name in sent.bodies if random.random() < self.nack_rate}
        self.has_nacked |= bool(rejected)
        self.take(sent, rejected)
        self.send_request(
            push.kind, error=f"bad: {', '.join(sorted(rejected))}" if rejected else ""
        )
        self.update_subscriptions()

    def take(self, sent: SentResponse, rejected: set[str]) -> None:
        kind, has = sent.push.kind, self.has[sent.push.kind]
        lost = set(sent.push.removed)
        if self.sotw and kind in WILD:
            lost = has.keys() - sent.bodies.keys()
        for name in lost:
            has.pop(name, None)
        has.update(
            (name, made)
            for name, made in sent.bodies.items()
            if name not in rejected and (kind in self.wild or name in self.named[kind])
        )

    def update_subscriptions(self) -> None:
        """Subscribes to the resources that the current ones refer to."""
        raise AssertionError

    def known(self, kind: ResourceType) -> dict[str, str]:
        """Returns the initial resource versions for a new stream."""
        return {name: made.version for name, made in self.has[kind].items()}

    def name(self, kind: ResourceType, names: set[str]) -> None:
        """Replaces the subscriptions of a type."""
        before, self.named[kind] = self.named[kind], names
        if names != before:
            for gone in () if kind in self.wild else before - names:
                self.has[kind].pop(gone, None)
            self.send_request(kind, names - before, before - names)

    def send_request(
        self,
        kind: ResourceType,
        more: Iterable[str] = (),
        less: Iterable[str] = (),
        error: str = "",
        *,
        begins: bool = False,
    ) -> None:
        if self.sotw:
            names = sorted(self.named[kind])
            if kind in self.wild and self.explicit_wildcard:
                names.append(WILDCARD)
            request: Any = SotwRequest(kind, names, self.nonces.get(kind, ""), error or None)
        else:
            is_ack = not (more or less or begins)
            known = self.known(kind) if begins else {}
            names = sorted(more)
            if begins and names and kind in self.wild:
                names.append(WILDCARD)
            nonce = self.nonces[kind] if is_ack else ""
            request = DeltaRequest(kind, names, sorted(less), known, nonce, error or None)
        self.outbox.append(request)


def referred(has: Iterable[ModelResource], kind: ResourceType) -> set[str]:
    return {name for made in has for to, name in made.refers_to if to is kind}


class EnvoyLike(Client):
    """Subscribes by wildcard, and by name to referenced resources. A new cluster warms until it has
    endpoints; the old version stays active until then."""

    wild = WILD

    def __init__(self, world: ResourceModel, *, sotw: bool = False, nack_rate: float = 0.0) -> None:
        self.waiting: dict[str, ModelResource] = {}
        self.absent: set[str] = set()
        """Clusters that the server reported as nonexistent."""
        super().__init__(world, sotw=sotw, nack_rate=nack_rate)

    def demand(self, name: str) -> None:
        """Toggles the on-demand subscription to a cluster that no route refers to."""
        self.explicit_wildcard = True
        self.name(CLUSTER, self.named[CLUSTER] ^ {name})

    def take(self, sent: SentResponse, rejected: set[str]) -> None:
        kind, before = sent.push.kind, dict(self.has[CLUSTER])
        changed = {name for name, made in sent.bodies.items() if made != self.has[kind].get(name)}
        super().take(sent, rejected)
        clusters = self.has[CLUSTER]
        if kind is CLUSTER:
            self.absent = (self.absent | sent.absent) - sent.bodies.keys()
            for name in [*clusters]:
                if clusters[name] != before.get(name):
                    self.waiting[name] = clusters.pop(name)
                    if name in before:
                        clusters[name] = before[name]
            for name in self.waiting.keys() - sent.bodies.keys():
                if self.sotw or name in sent.push.removed:
                    del self.waiting[name]
        if kind is ENDPOINTS:
            for name, made in [*self.waiting.items()]:
                if made.refers_to[0].name in (*sent.bodies, *sent.push.removed):
                    clusters[name] = self.waiting.pop(name)
        if kind is not ENDPOINTS:
            self.check(sent, changed - rejected)

    def check(self, sent: SentResponse, changed: set[str]) -> None:
        if sent.push.kind is CLUSTER:
            found = {*self.has[LISTENER].values(), *self.has[ROUTES].values()}
            lost = set(sent.push.removed) - sent.absent
        else:
            found = {sent.bodies[name] for name in changed}
            lost = set() if self.has_nacked else referred(found, CLUSTER) - {*self.has[CLUSTER]}
            lost -= self.absent
        assert not lost & referred(found, CLUSTER), (sent, lost)

    def known(self, kind: ResourceType) -> dict[str, str]:
        waiting = self.waiting if kind is CLUSTER else {}
        return super().known(kind) | {name: made.version for name, made in waiting.items()}

    def update_subscriptions(self) -> None:
        clusters = [*self.has[CLUSTER].values(), *self.waiting.values()]
        endpoints = referred(clusters, ENDPOINTS)
        if self.sotw and self.waiting and endpoints == self.named[ENDPOINTS]:
            self.send_request(ENDPOINTS)
        self.name(ENDPOINTS, endpoints)
        self.name(ROUTES, referred(self.has[LISTENER].values(), ROUTES))


class GrpcLike(Client):
    """Subscribes by name to its targets and to the resources they refer to."""

    def __init__(self, world: ResourceModel, *, nack_rate: float = 0.0) -> None:
        super().__init__(world, sotw=True, nack_rate=nack_rate)

    def call(self, target: str) -> None:
        self.name(LISTENER, self.named[LISTENER] ^ {target})
        self.update_subscriptions()

    def update_subscriptions(self) -> None:
        listeners = self.has[LISTENER].values()
        self.name(ROUTES, referred(listeners, ROUTES))
        self.name(CLUSTER, referred([*listeners, *self.has[ROUTES].values()], CLUSTER))
        self.name(ENDPOINTS, referred(self.has[CLUSTER].values(), ENDPOINTS))
