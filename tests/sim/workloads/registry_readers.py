"""Registry readers: resumable watches, lookups, history requests and DNS queries."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from typing import Any, Final

import dns.message
import dns.rdatatype

from kvstore.errors import EtcdError
from kvstore.frontends.dns.metrics import DnsCounters
from kvstore.frontends.dns.name_sources import Deferred
from kvstore.frontends.dns.responder import Responder
from kvstore.frontends.dns.settings import make_settings
from kvstore.pb import registry_pb2 as pb
from tests.sim.networking.client_network import CallResult, CallStatus, ServerStream
from tests.sim.prng import Prng
from tests.sim.process import Process
from tests.sim.workloads.clients import Clients, Rpc, Script, Sleep, Wait, run_script
from tests.sim.workloads.registrants import NAMESPACE, REGISTRY, service_of
from tests.sim.workloads.registry_history import (
    HistoryResult,
    Reading,
    RegistryEvent,
    RegistryWatch,
    RegistryWatchResponse,
    Shown,
)
from tests.sim.world import MS, SECOND

__all__ = ("LookupClient", "ServiceWatcher", "start_readers")

_ZONE: Final = "kv.local"
_HISTORY_EVENTS: Final = 500


def start_readers(clients: Clients) -> list[ServiceWatcher]:
    """Starts the readers if the seed uses the registry, and returns the watchers."""
    params, world = clients.cluster.params, clients.cluster.world
    if not params.registrants:
        return []
    rng = world.prng.fork("registry readers")
    for number in range(params.registry_lookup_clients):
        lookup_client = LookupClient(clients, rng.fork(f"asker {number}"))
        run_script(world, clients.client_network, lookup_client.script())
    return [
        ServiceWatcher(clients, 500 + number, rng.fork(f"watcher {number}"))
        for number in range(params.registry_watchers)
    ]


def _shown(instance: Any) -> Shown:
    return Shown(instance.mod_revision, pb.Status.Name(instance.status))


def _name(instance: Any) -> str:
    name = instance.name
    return f"{name.namespace}/{name.service}/{name.id}"


def _event(response: Any) -> RegistryEvent:
    return RegistryEvent(
        response.revision,
        _name(response.instance),
        response.event,
        response.reason.code,
        response.reason.text,
        _shown(response.instance),
        response.left,
    )


class ServiceWatcher:
    """A client with one registry watch at a time, which resumes from its last revision."""

    def __init__(self, clients: Clients, client: int, rng: Prng) -> None:
        self.client = client
        self._clients = clients
        self._world = clients.cluster.world
        self._rng = rng
        self._stream: ServerStream | None = None
        self._serial = 0
        self._scope = ""
        self._healthy = False
        self._id = f"watcher{client}" if rng.chance(1, 2) else ""
        self._after = 0
        self._state: dict[str, Shown] = {}
        self._world.after(rng.below(3 * SECOND), self._open)

    def _open(self) -> None:
        rng, clients = self._rng, self._clients
        self._serial += 1
        serial = self._serial
        if not self._after:
            service = service_of(rng.below(clients.cluster.params.registry_services))
            scopes = [(4, f"{NAMESPACE}/{service}"), (2, NAMESPACE), (1, "*")]
            self._scope = rng.weighted(scopes)
            self._healthy = rng.chance(1, 2)
            self._state = {}
        process = clients.random_process(rng)
        namespace, _, service = self._scope.partition("/")
        request = pb.WatchRequest(
            service=pb.ServiceName(namespace=namespace, service=service),
            selection=pb.Selection(
                health=pb.Selection.HEALTHY if self._healthy else pb.Selection.ALL
            ),
            after_revision=self._after,
            subscriber_id=self._id,
        )
        watch = RegistryWatch(
            self.client,
            self._scope,
            self._healthy,
            self._after,
            dict(self._state),
            process.name,
        )
        self._world.log(f"rw{self.client} watches {self._scope} {self._after} at {process.name}")
        self._stream = ServerStream(
            clients.client_network,
            process,
            REGISTRY + "Watch",
            request.SerializeToString(),
            lambda message: self._received(serial, watch, message),
            lambda error: self._ended(serial, error),
        )
        self._world.after(rng.between(100, 6_000) * MS, self._disturb, serial)

    def _disturb(self, serial: int) -> None:
        """Randomly stalls, reconnects or restarts the watch."""
        if serial != self._serial or self._stream is None or self._clients.stopped:
            return
        rng = self._rng
        action = rng.weighted([(3, "stall"), (4, "leave"), (1, "restart"), (3, "")])
        if action == "stall":
            self._stream.stalled = True
            self._world.fire("registry watch stalled")
            self._world.after(rng.between(10, 4_000) * MS, self._resume_reading, serial)
        elif action in ("leave", "restart"):
            self._stream.close()
            if action == "restart":
                self._after = 0
            self._reconnect(serial)
            return
        self._world.after(rng.between(100, 6_000) * MS, self._disturb, serial)

    def _resume_reading(self, serial: int) -> None:
        if serial == self._serial and self._stream is not None:
            self._stream.resume_reading()

    def _received(self, serial: int, watch: RegistryWatch, message: bytes) -> None:
        if serial != self._serial:
            return
        response = pb.WatchResponse.FromString(message)
        result = RegistryWatchResponse(
            self._world.now_ns,
            response.revision,
            response.is_snapshot,
            response.is_progress,
            {_name(each): _shown(each) for each in response.snapshot},
            tuple(_event(each) for each in response.events),
        )
        watch.responses.append(result)
        self._world.log(
            f"rw{self.client} revision {result.revision} snapshot {sorted(result.snapshot)} "
            f"events {[(each.revision, each.name, each.event) for each in result.events]}"
        )
        self._world.notify("registry_watched", watch, result)
        if result.is_snapshot:
            self._state = dict(result.snapshot)
        for event in result.events:
            self._state.pop(event.name, None)
            if not event.left:
                self._state[event.name] = event.shown
        self._after = result.revision
        if self._id and self._stream is not None and self._rng.chance(2, 3):
            self._ack(self._stream.process, result.revision)

    def _ack(self, process: Process, revision: int) -> None:
        namespace, _, service = self._scope.partition("/")
        service_name = pb.ServiceName(namespace=namespace, service=service)
        ack = pb.AckRequest(subscriber_id=self._id, service=service_name, revision=revision)
        timeout_ns = self._clients.cluster.params.client_timeout_ns
        payload = ack.SerializeToString()
        self._clients.client_network.call(
            process, REGISTRY + "Ack", payload, timeout_ns, lambda _: None
        )

    def _ended(self, serial: int, error: EtcdError | None) -> None:
        if serial == self._serial:
            self._reconnect(serial)

    def _reconnect(self, serial: int) -> None:
        self._stream = None
        self._serial += 1
        if not self._clients.stopped:
            self._world.after(self._rng.between(5, 1_000) * MS, self._open)


class LookupClient:
    """A client that sends lookups, history requests and DNS queries."""

    def __init__(self, clients: Clients, rng: Prng) -> None:
        self._clients = clients
        self._world = clients.cluster.world
        self._rng = rng
        self._responders: dict[str, tuple[int, Responder]] = {}

    def script(self) -> Script:
        """Sends random requests until the clients stop."""
        rng, clients = self._rng, self._clients
        while not clients.stopped:
            yield Sleep(rng.between(20, 1_500) * MS)
            if clients.stopped:
                return
            process = clients.random_process(rng)
            service = service_of(rng.below(clients.cluster.params.registry_services))
            action = rng.weighted([(5, "get"), (5, "dns"), (1, "history")])
            if action == "get":
                yield from self._get(process, service)
            elif action == "dns":
                kind = rng.pick(("A", "SRV", "TXT", "ANY"))
                yield Wait(lambda resume, p=process, s=service, k=kind: self._dns(p, s, k, resume))
            else:
                yield from self._history(process, service)

    def _unary(
        self, process: Process, method: str, request: Any
    ) -> Generator[Any, Any, CallResult]:
        timeout_ns = self._clients.cluster.params.client_timeout_ns
        payload = request.SerializeToString()
        result: CallResult = yield Rpc(process, REGISTRY + method, payload, timeout_ns)
        return result

    def _get(self, process: Process, service: str) -> Script:
        rng, now_ns = self._rng, self._world.now_ns
        healthy, linearizable = rng.chance(1, 2), rng.chance(1, 3)
        incarnation = process.incarnation
        request = pb.GetInstancesRequest(
            service=pb.ServiceName(namespace=NAMESPACE, service=service),
            selection=pb.Selection(health=pb.Selection.HEALTHY if healthy else pb.Selection.ALL),
            linearizable=linearizable,
        )
        result = yield from self._unary(process, "GetInstances", request)
        if result.status is not CallStatus.OK or process.incarnation != incarnation:
            return
        response = pb.GetInstancesResponse.FromString(result.body)
        reading = Reading(
            "get",
            f"{NAMESPACE}/{service}",
            healthy,
            now_ns,
            response.header.revision,
            response.service_revision,
            linearizable,
            {_name(each): _shown(each) for each in response.instances},
        )
        self._world.log(f"got {reading}")
        self._world.notify("registry_read", process, reading)

    def _history(self, process: Process, service: str) -> Script:
        first = max(1, self._clients.revision - self._rng.below(200))
        request = pb.HistoryRequest(
            name=pb.InstanceName(namespace=NAMESPACE, service=service),
            from_revision=first,
            limit=_HISTORY_EVENTS,
        )
        result = yield from self._unary(process, "History", request)
        if result.status is not CallStatus.OK:
            return
        response = pb.HistoryResponse.FromString(result.body)
        past = HistoryResult(
            f"{NAMESPACE}/{service}",
            first,
            response.header.revision,
            response.oldest_revision,
            tuple(_event(each.event) for each in response.events),
            len(response.events) < _HISTORY_EVENTS,
        )
        self._world.log(f"past {past.service} {first} {len(past.events)}")
        self._world.notify("registry_history", past)

    # ---- DNS -------------------------------------------------------------------------------

    def _dns(
        self, process: Process, service: str, kind: str, resume: Callable[[Any], None]
    ) -> None:
        """Runs one DNS query through the real responder on the member's loop."""
        name = f"{service}.{NAMESPACE}.svc.{_ZONE}"
        query = dns.message.make_query(name, kind, id=1)
        wire = query.to_wire()
        invoked_ns = self._world.now_ns

        def send_query() -> None:
            registry = process.registry
            if registry is None:
                return
            responder = self._responder(process)
            result = responder.respond(wire, udp=False)
            if isinstance(result, Deferred):
                responder.when_loaded(result, send_query)
                return
            assert result is not None
            shown = _addresses_in(dns.message.from_wire(result))
            reading = Reading(
                "dns",
                f"{NAMESPACE}/{service}",
                True,
                invoked_ns,
                registry.catalog.revision,
                0,
                False,
                {address: Shown(0, "") for address in shown},
            )
            self._world.log(f"dns {process.name} {name} {kind} {reading.revision} {shown}")
            self._world.notify("registry_read", process, reading)

        if process.serving:
            process.loop.call_soon(send_query)
        self._world.after(self._clients.client_network.delay_ns(), resume, None)

    def _responder(self, process: Process) -> Responder:
        cached = self._responders.get(process.name)
        if cached is not None and cached[0] == process.incarnation:
            return cached[1]
        assert process.registry is not None
        loop = process.loop

        def run(steps: Iterator[None]) -> None:
            if next(steps, run) is not run:
                loop.call_soon(run, steps)

        settings = make_settings(_ZONE, ttl_s=5)
        responder = Responder(settings, process.registry.catalog, run, DnsCounters())
        responder.start()
        self._responders[process.name] = (process.incarnation, responder)
        return responder


def _addresses_in(message: Any) -> list[str]:
    """Returns the sorted addresses in a DNS response."""
    addresses: dict[str, None] = {}
    for section in (message.answer, message.additional):
        for rrset in section:
            for record in rrset:
                if rrset.rdtype == dns.rdatatype.A:
                    addresses[record.address] = None
                elif rrset.rdtype == dns.rdatatype.TXT:
                    for text in record.strings:
                        key, _, value = text.decode().partition("=")
                        if key == "address":
                            addresses[value] = None
    return sorted(addresses)
