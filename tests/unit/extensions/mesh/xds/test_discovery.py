"""After any changes, a long-lived stream has the same resources as one that has just connected."""

from __future__ import annotations

import random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvstore.extensions.mesh.envoy.node_metadata import client_of_node
from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import DOMAIN, Scope
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.xds.delta import DeltaRequest
from kvstore.extensions.mesh.xds.discovery import XdsServer
from kvstore.extensions.mesh.xds.messages import ClientInfo
from kvstore.model.instances import Instance, Status
from tests.golden.test_mesh import FILES
from tests.support.mesh.samples import SHOP, instance, proxyless_client, services, sidecar
from tests.unit.extensions.mesh.envoy.test_transparent_listener import INTERCEPTION
from tests.unit.extensions.mesh.xds.test_invalidation import (
    CALLERS,
    SLICED,
    UPSTREAMS,
    document,
    documents,
    random_document,
)

NAMES = [f"{host}:80" for host in (*UPSTREAMS, "sliced")]
METADATA = {
    "calls": {name: f"127.1.0.{at}:80" for at, name in enumerate(NAMES, 1)},
    "inbound": {"8080": {"listen": "10.0.0.5:8080", "to": "127.0.0.1:8080"}},
}
WILDCARDS = {ResourceType.CLUSTER: ["*"], ResourceType.LISTENER: ["*"]}
ON_DEMAND = {**WILDCARDS, ResourceType.CLUSTER: ["*", *NAMES]}
CLIENTS = [
    (sidecar("payment", proxy="127.0.0.1:15001", **METADATA), ON_DEMAND),
    (client_of_node("other/order/1", {"kvstore": {"identity": "/id", **METADATA}}), ON_DEMAND),
    (sidecar(redirected=INTERCEPTION, **METADATA), WILDCARDS),
    (proxyless_client(), {ResourceType.LISTENER: [*NAMES, "inbound|10.0.0.5:8080"]}),
    (CALLERS["gateway"], WILDCARDS),
]


class Member:
    """An xDS server and its clients. The test decides when work is done."""

    def __init__(self, resources, registered=SHOP) -> None:
        self.registered = dict(registered)
        registry = Mock(services=self.registered, service=self.registered.get, revision=1)
        access = SimpleNamespace(state=SimpleNamespace(enabled=False))
        member = SimpleNamespace(name="a", wall_ms=lambda: 0, start_task=Mock())
        context = SimpleNamespace(registry=registry, access=access, member=member)
        self.server = XdsServer(context, Mock(domain=DOMAIN), ())
        self.server.schedule = lambda: None
        self.streams = []
        self.configure(resources)

    def configure(self, resources) -> None:
        before, self.server._policies = self.server._policies, Policies(resources)
        self.server._adopt(before, self.server._policies)

    def replace(self, old: Instance, new: Instance) -> None:
        """Changes a registered instance."""
        instances = self.registered[old.name.of].all
        self.registered |= services(*(new if each == old else each for each in instances))
        self.deliver(old, new)

    def deliver(self, old: Instance, new: Instance) -> None:
        """Passes the change of an instance to the server."""
        before, after = (SimpleNamespace(instance=each) for each in (old, new))
        self.server._catalog_changed([SimpleNamespace(name=old.name, before=before, after=after)])

    def connect(self, node, names) -> None:
        writer = SimpleNamespace(wake=lambda: None, peer="", offer=lambda _: False)
        stream = self.server.connect(None, writer, sotw=False)
        stream.client = ClientInfo(node, "")
        for kind in ResourceType:
            if kind in names:
                stream.session.handle_request(DeltaRequest(kind, names[kind]))
        self.streams.append((stream, names))

    def answer(self, stream, names) -> bool:
        """ACKs all responses and follows their references. Returns whether anything happened."""
        session, active = stream.session, bool(stream.take(100, 2**30))
        for kind, state in session.states.items():
            if state.in_flight:
                session.handle_request(DeltaRequest(kind, nonce=state.in_flight.nonce))
        needed = {kind: set(names.get(kind, ())) for kind in ResourceType}
        for kind, name in self.held(stream):
            for each in getattr(stream._entries.get((kind, name)), "refers_to", ()):
                needed[each.type].add(each.name)
        for kind, state in session.states.items():
            if state.wildcard or (not state.opened and not needed[kind]):
                continue
            added, removed = sorted(needed[kind] - state.named), sorted(state.named - needed[kind])
            session.handle_request(DeltaRequest(kind, added, removed))
            active |= bool(added or removed)
        return active

    def held(self, stream) -> dict[tuple[ResourceType, str], str]:
        return {
            (kind, name): version
            for kind, state in stream.session.states.items()
            for name, version in state.acked.items()
            if version
        }

    def settle(self) -> list[dict[tuple[ResourceType, str], str]]:
        """Returns each client's resource versions once nothing is left to do."""
        while True:
            while self.server._outdated or not self.server.cache.is_idle:
                self.server._work()
            if not sum(self.answer(*each) for each in self.streams) and self.server.cache.is_idle:
                return [self.held(stream) for stream, _ in self.streams]


@pytest.mark.integration
@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(it, marks=pytest.mark.slow) for it in (0, *range(2, len(FILES))))]
)
def test_a_long_lived_stream_equals_a_new_one(seed: int) -> None:
    rng, current = random.Random(seed), {}
    fixed = [*read(SLICED, "sliced.yaml", Scope("shop")).resources, *documents(FILES[seed])]
    member = Member(fixed)
    for each in CLIENTS:
        member.connect(*each)
    for _ in range(4):
        for _ in range(rng.randrange(1, 8)):
            if len(current) > rng.randrange(12):
                del current[rng.choice(list(current))]
            else:
                added = random_document(rng)
                current[added.key] = added
            resources = {each.key: each for each in fixed} | current
            member.configure(resources.values())
            # The next change arrives in the middle of the work for this one.
            for _ in range(rng.choice([0, 5, 50])):
                if member.server._outdated:
                    subscriber, only = member.server._outdated.popitem()
                    subscriber.resubscribe(only)
                else:
                    member.server.cache.work()
            member.answer(*rng.choice(member.streams))
        fresh = Member(resources.values())
        for each in CLIENTS:
            fresh.connect(*each)
        expected = fresh.settle()
        assert all(expected[:-1])
        for held, needed in zip(member.settle(), expected, strict=True):
            assert held == needed


def with_clients(resources, registered) -> Member:
    member = Member(resources, registered)
    for each in CLIENTS:
        member.connect(*each)
    member.settle()
    return member


@pytest.mark.integration
def test_members_agree_after_changes_to_a_service_with_host_names() -> None:
    """The routes of proxyless clients list the instances of such a service."""
    subsets = [{"name": "v1", "labels": {"version": "v1"}}]
    route = [{"destination": {"host": "payment", "subset": "v1"}}]
    resources = [
        document("DestinationRule", "a", {"host": "payment", "subsets": subsets}),
        document("VirtualService", "a", {"hosts": ["payment"], "http": [{"route": route}]}),
    ]
    current = [instance("payment", at, "eu/a", "v1")._replace(reported=Status.UP) for at in (1, 2)]
    current[0] = current[0]._replace(address="payment.example")
    member = with_clients(resources, services(*current))
    for at, change in (
        (1, {"weight": 7}),
        (1, {"address": "10.0.0.9"}),
        (0, {"version": "v2"}),
        (0, {"version": "v1"}),
        (0, {"reported": Status.DOWN}),
        (0, {"address": "10.0.0.8"}),
    ):
        before = member.settle()
        old, current[at] = current[at], current[at]._replace(**change)
        member.replace(old, current[at])
        assert before != member.settle() == with_clients(resources, member.registered).settle()


def test_members_agree_after_one_has_skipped_changes() -> None:
    grpc, http, tcp = (
        instance("payment", 1, "eu/a", ports={name: 80}) for name in ("grpc", "http", "tcp")
    )
    member = with_clients([], services(grpc))
    member.replace(grpc, http)
    member.replace(http, tcp)  # the difference that a snapshot makes
    member.settle()
    member.replace(tcp, http)
    assert member.settle() == with_clients([], services(http)).settle()


def test_members_agree_after_one_has_built_resources_before_receiving_their_changes() -> None:
    grpc, http, tcp = (
        instance("payment", 1, "eu/a", ports={name: 80}) for name in ("grpc", "http", "tcp")
    )
    member = with_clients([], services(grpc))
    member.replace(grpc, http)
    member.server._indexer.ready = False
    member.registered |= services(tcp)
    member.settle()
    member.registered |= services(http)
    member.deliver(http, tcp)
    member.deliver(tcp, http)
    assert member.settle() == with_clients([], services(http)).settle()


def test_buffered_changes_do_not_read_their_whole_service() -> None:
    """They arrive a few at a time, so the cost would be quadratic."""
    grpc, http = (instance("payment", 1, "eu/a", ports={name: 80}) for name in ("grpc", "http"))
    member = with_clients([], services(grpc))
    member.server._indexer.ready = False
    member.server._registry.service = read_service = Mock(wraps=member.registered.get)
    member.replace(grpc, http)
    read_service.assert_not_called()
    assert member.settle() == with_clients([], services(http)).settle()
