"""A small world of resources, and clients that follow it as Envoy and gRPC do; without any server.

What they assert while they run:

- They are told nothing more of a kind before they have answered.
- A route that they get leads to clusters that work, and no cluster is taken away from a route.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable
from random import Random
from typing import Any, NamedTuple

from kvstore.doors.xds.delta import DeltaDialogue, DeltaRequest
from kvstore.doors.xds.dialogue import WILDCARD, Dialogue, Push
from kvstore.doors.xds.lanes import ABSENT
from kvstore.doors.xds.whole import WholeDialogue, WholeRequest
from kvstore.mesh.envoy.resources import Reference, ResourceType

CLUSTER, ENDPOINTS, LISTENER, ROUTES = ResourceType
WILD = (CLUSTER, LISTENER)


class Made(NamedTuple):
    version: str
    refers_to: tuple[Reference, ...] = ()
    size_bytes: int = 100


NOTHING = Made(ABSENT)


class World:
    """Resources as they should be, and as they are made some time later."""

    def __init__(self, random: Random, *, all_endpoints: bool = False) -> None:
        """`all_endpoints`: there are always some for each cluster."""
        self.random = random
        self._all_endpoints = all_endpoints
        self.wanted: dict[Reference, Made] = {}
        self.made: dict[Reference, Made] = {}
        self.own: list[Reference] = []
        self._versions = 0
        for number in range(6 if all_endpoints else 0):
            self.put(ENDPOINTS, f"e{number}")

    def put(self, kind: ResourceType, name: str, *refers_to: Reference) -> None:
        self._versions += 1
        self.wanted[Reference(kind, name)] = Made(f"v{self._versions}", refers_to)

    def drop(self, kind: ResourceType, name: str) -> None:
        self.wanted.pop(Reference(kind, name), None)

    def is_made(self, each: Reference) -> bool:
        return self.made.get(each) == self.wanted.get(each, NOTHING)

    def change(self) -> None:
        """Something happens."""
        random = self.random
        number = random.randrange(6)
        clusters = [Reference(CLUSTER, f"c{each}") for each in random.sample(range(6), 2)]
        match random.randrange(8):
            case 0 | 1:
                self.put(ENDPOINTS, f"e{number}")
            case 2 | 3:
                # Two clusters may have the same endpoints.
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
        """All that there is and that these lead to."""
        ahead, found = list(roots), set()
        while ahead:
            each = ahead.pop()
            if each in self.wanted and each not in found:
                found.add(each)
                ahead += self.wanted[each].refers_to
        return found


class Sent(NamedTuple):
    """A response on its way."""

    push: Push
    bodies: dict[str, Made]
    absent: set[str]
    """Names that there is nothing of."""


class Client:
    """What all of them do. They differ in what they want by name."""

    def __init__(self, world: World, *, whole: bool, refuses: float = 0.0) -> None:
        self.world = world
        self.whole = whole
        self.refuses = refuses
        self.has: dict[ResourceType, dict[str, Made]] = {kind: {} for kind in ResourceType}
        self.named: dict[ResourceType, set[str]] = {kind: set() for kind in ResourceType}
        self.has_refused = False
        self.connect()

    def connect(self) -> None:
        """A new connection, perhaps to another server."""
        kind = WholeDialogue if self.whole else DeltaDialogue
        self.looked_for: set[Reference] = set()
        self.inbox: deque[Sent] = deque()
        self.outbox: deque[Any] = deque()
        self.unanswered: Counter[ResourceType] = Counter()
        self.anew: set[ResourceType] = set()
        """Kinds for which it was asked without the name of a response. The server cannot know
        whether the client has seen any."""
        self.nonces: dict[ResourceType, str] = {}
        self.dialogue: Dialogue = kind(self.look, lambda: self.world.own, self.forget)
        for each in ResourceType:
            if self.named[each] or each in self.wild:
                self.say(each, more=self.named[each], begins=True)

    wild: tuple[ResourceType, ...] = ()
    says_star = False
    """Who has ever named something has to say that it wants the rest as well."""

    # ---- the server's side ---------------------------------------------------------------------

    def look(self, each: Reference) -> Made | None:
        self.looked_for.add(each)
        return self.world.made.get(each)

    def forget(self, dropped: Iterable[Reference]) -> None:
        self.looked_for -= set(dropped)

    def make(self, each: Reference) -> None:
        made = self.world.made[each] = self.world.wanted.get(each, NOTHING)
        at_once = each.type is ENDPOINTS and self.world.random.random() < 0.5
        nonce = self.dialogue.show_endpoints(each.name, made.version) if at_once else ""
        if nonce:
            self.send(Push(ENDPOINTS, nonce, [each.name]))
        else:
            self.dialogue.show(each)

    def serve(self) -> None:
        while (push := self.dialogue.next()) is not None:
            self.send(push)

    def send(self, push: Push) -> None:
        made = self.world.made
        assert push.kind in self.anew or not self.unanswered[push.kind]
        self.unanswered[push.kind] += 1
        self.anew.discard(push.kind)
        bodies = {name: made[Reference(push.kind, name)] for name in push.names}
        assert NOTHING not in bodies.values()
        absent = {
            name for (kind, name), each in made.items() if (kind, each) == (push.kind, NOTHING)
        }
        self.inbox.append(Sent(push, bodies, absent))

    def run(self, steps: int = 100_000) -> None:
        """So many steps in any order, or until nothing is left to do."""
        for _ in range(steps):
            unmade = (each for each in sorted(self.looked_for) if not self.world.is_made(each))
            found: list[Callable[[], Any]] = [lambda each=each: self.make(each) for each in unmade]
            found += [self.receive] if self.inbox else []
            found += [self.deliver] if self.outbox else []
            if not found:
                return
            self.world.random.choice(found)()
            self.serve()
        assert steps < 100_000, "it never ends"

    def deliver(self) -> None:
        request = self.outbox.popleft()
        if self.whole and not request.nonce:
            self.anew.add(request.kind)
        self.dialogue.ask(request)  # type: ignore[attr-defined]

    # ---- the client's side ---------------------------------------------------------------------

    def receive(self) -> None:
        sent = self.inbox.popleft()
        push = sent.push
        self.nonces[push.kind] = push.nonce
        self.unanswered[push.kind] -= 1
        random = self.world.random
        refused = {name for name in sent.bodies if random.random() < self.refuses}
        self.has_refused |= bool(refused)
        self.take(sent, refused)
        self.say(push.kind, error=f"bad: {', '.join(sorted(refused))}" if refused else "")
        self.want()

    def take(self, sent: Sent, refused: set[str]) -> None:
        kind, has = sent.push.kind, self.has[sent.push.kind]
        lost = set(sent.push.removed)
        if self.whole and kind in WILD:
            lost = has.keys() - sent.bodies.keys()
        for name in lost:
            has.pop(name, None)
        has.update(
            (name, made)
            for name, made in sent.bodies.items()
            if name not in refused and (kind in self.wild or name in self.named[kind])
        )

    def want(self) -> None:
        """Asks for what the resources refer to."""
        raise AssertionError

    def known(self, kind: ResourceType) -> dict[str, str]:
        """Versions for another server."""
        return {name: made.version for name, made in self.has[kind].items()}

    def name(self, kind: ResourceType, names: set[str]) -> None:
        """Wants these of a kind from now on."""
        before, self.named[kind] = self.named[kind], names
        if names != before:
            for gone in () if kind in self.wild else before - names:
                self.has[kind].pop(gone, None)
            self.say(kind, names - before, before - names)

    def say(
        self,
        kind: ResourceType,
        more: Iterable[str] = (),
        less: Iterable[str] = (),
        error: str = "",
        *,
        begins: bool = False,
    ) -> None:
        if self.whole:
            names = sorted(self.named[kind])
            if kind in self.wild and self.says_star:
                names.append(WILDCARD)
            request: Any = WholeRequest(kind, names, self.nonces.get(kind, ""), error or None)
        else:
            is_answer = not (more or less or begins)
            known = self.known(kind) if begins else {}
            names = sorted(more)
            if begins and names and kind in self.wild:
                names.append(WILDCARD)
            nonce = self.nonces[kind] if is_answer else ""
            request = DeltaRequest(kind, names, sorted(less), known, nonce, error or None)
        self.outbox.append(request)


def referred(has: Iterable[Made], kind: ResourceType) -> set[str]:
    return {name for made in has for to, name in made.refers_to if to is kind}


class EnvoyLike(Client):
    """Wants all that is meant for it, and asks by name for what that refers to. A cluster that it
    gets waits for endpoints; the old one works until then."""

    wild = WILD

    def __init__(self, world: World, *, whole: bool = False, refuses: float = 0.0) -> None:
        self.waiting: dict[str, Made] = {}
        self.absent: set[str] = set()
        """Clusters of which it was told that there are none."""
        super().__init__(world, whole=whole, refuses=refuses)

    def demand(self, name: str) -> None:
        """A request wants a cluster that no route names; or none has for a while."""
        self.says_star = True
        self.name(CLUSTER, self.named[CLUSTER] ^ {name})

    def take(self, sent: Sent, refused: set[str]) -> None:
        kind, before = sent.push.kind, dict(self.has[CLUSTER])
        news = {name for name, made in sent.bodies.items() if made != self.has[kind].get(name)}
        super().take(sent, refused)
        clusters = self.has[CLUSTER]
        if kind is CLUSTER:
            self.absent = (self.absent | sent.absent) - sent.bodies.keys()
            for name in [*clusters]:
                if clusters[name] != before.get(name):
                    self.waiting[name] = clusters.pop(name)
                    if name in before:
                        clusters[name] = before[name]
            for name in self.waiting.keys() - sent.bodies.keys():
                if self.whole or name in sent.push.removed:
                    del self.waiting[name]
        if kind is ENDPOINTS:
            for name, made in [*self.waiting.items()]:
                if made.refers_to[0].name in (*sent.bodies, *sent.push.removed):
                    clusters[name] = self.waiting.pop(name)
        if kind is not ENDPOINTS:
            self.check(sent, news - refused)

    def check(self, sent: Sent, news: set[str]) -> None:
        if sent.push.kind is CLUSTER:
            found = {*self.has[LISTENER].values(), *self.has[ROUTES].values()}
            lost = set(sent.push.removed) - sent.absent
        else:
            found = {sent.bodies[name] for name in news}
            lost = set() if self.has_refused else referred(found, CLUSTER) - {*self.has[CLUSTER]}
            lost -= self.absent
        assert not lost & referred(found, CLUSTER), (sent, lost)

    def known(self, kind: ResourceType) -> dict[str, str]:
        waiting = self.waiting if kind is CLUSTER else {}
        return super().known(kind) | {name: made.version for name, made in waiting.items()}

    def want(self) -> None:
        clusters = [*self.has[CLUSTER].values(), *self.waiting.values()]
        endpoints = referred(clusters, ENDPOINTS)
        if self.whole and self.waiting and endpoints == self.named[ENDPOINTS]:
            self.say(ENDPOINTS)
        self.name(ENDPOINTS, endpoints)
        self.name(ROUTES, referred(self.has[LISTENER].values(), ROUTES))


class GrpcLike(Client):
    """Asks by name for its targets, and for what these refer to."""

    def __init__(self, world: World, *, refuses: float = 0.0) -> None:
        super().__init__(world, whole=True, refuses=refuses)

    def call(self, target: str) -> None:
        self.name(LISTENER, self.named[LISTENER] ^ {target})
        self.want()

    def want(self) -> None:
        listeners = self.has[LISTENER].values()
        self.name(ROUTES, referred(listeners, ROUTES))
        self.name(CLUSTER, referred([*listeners, *self.has[ROUTES].values()], CLUSTER))
        self.name(ENDPOINTS, referred(self.has[CLUSTER].values(), ENDPOINTS))
