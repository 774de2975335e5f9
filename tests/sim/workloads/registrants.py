"""Registry clients: instances that send and miss heartbeats, crash, drain and register again.

Each instance has one script and a fixed TTL, so its expiry is predictable. An operator overrides,
drains and deregisters instances, ordinary etcd clients write instances with their own leases, and
occasionally a whole service stops sending heartbeats.
"""

from __future__ import annotations

import json
from collections.abc import Generator
from typing import Any, Final

from kvstore.pb import registry_pb2 as pb
from kvstore.pb import rpc_pb2
from tests.linear.history import Outcome
from tests.sim.networking.client_network import CallResult, CallStatus
from tests.sim.prng import Prng
from tests.sim.process import Process
from tests.sim.workloads.clients import Clients, Rpc, Script, Sleep, Wait, run_script
from tests.sim.workloads.registry_history import RegistryCall
from tests.sim.world import MS, SECOND

__all__ = ("NAMESPACE", "REGISTRY", "Registrants", "service_of")

NAMESPACE: Final = "default"
REGISTRY: Final = "/kvstore.registry.v1.Registry/"
_STATUSES: Final = ("STARTING", "UP", "UP", "DEGRADED", "DRAINING", "OUT_OF_SERVICE")
_OVERRIDES: Final = ("DOWN", "OUT_OF_SERVICE", "DRAINING", "UP")
_FIRST_LEASE: Final = 5_000_000


def service_of(number: int) -> str:
    """Returns the name of a service."""
    return f"svc{number}"


class Registrants:
    """All registry writers. `outstanding` is the number of their requests in flight."""

    def __init__(self, clients: Clients) -> None:
        self.outstanding = 0
        self._clients = clients
        self._params = clients.cluster.params
        self._world = clients.cluster.world
        self._rng = self._world.prng.fork("registry")
        self._blackout_until: dict[str, int] = {}
        self._client_leases = 0

    def start(self) -> None:
        """Starts all registry writers."""
        params, rng = self._params, self._rng
        if not params.registrants:
            return
        scripts: list[Script] = [
            self._instance(number, rng.fork(f"instance {number}"))
            for number in range(params.registrants)
        ]
        scripts += [
            self._etcd_client(number, rng.fork(f"stranger {number}"))
            for number in range(params.registry_etcd_clients)
        ]
        if params.registry_operator:
            scripts.append(self._operator(rng.fork("operator")))
        scripts.append(self._blackouts(rng.fork("blackouts")))
        for script in scripts:
            run_script(self._world, self._clients.client_network, script)

    # ---- single requests

    def _call(
        self, process: Process, kind: str, name: str, method: str, request: Any
    ) -> Generator[Any, Any, tuple[RegistryCall, CallResult]]:
        """Sends a request and reports it to the invariants."""
        world = self._world
        call = RegistryCall(kind, name, world.now_ns)
        self.outstanding += 1
        world.log(f"registry {kind} {name} at {process.name}")
        world.notify("registry_invoked", call)
        result: CallResult = yield Rpc(
            process,
            REGISTRY + method,
            request.SerializeToString(),
            self._params.client_timeout_ns,
        )
        call.completed_ns = world.now_ns
        if result.status is CallStatus.OK:
            call.outcome = Outcome.OK
            _fill(call, method, result.body)
        elif result.has_no_effect:
            call.outcome = Outcome.REFUSED
        world.log(f"registry {kind} {name} {call.outcome.value} {call.ttl_s} {result.text}")
        self.outstanding -= 1
        world.notify("registry_completed", call)
        return call, result

    # ---- instances

    def _instance(self, number: int, rng: Prng) -> Script:
        params, clients = self._params, self._clients
        service = service_of(number % params.registry_services)
        name = f"{NAMESPACE}/{service}/i{number}"
        ttl_s = rng.between(*params.ttl_s)
        grace_s = rng.between(*params.grace_s)
        # Some instances stay with one member and fail with it.
        pinned = rng.chance(1, 4)
        process = clients.random_process(rng)
        yield Sleep(rng.below(2 * SECOND))
        while not clients.stopped:
            if not pinned or rng.chance(1, 10):
                process = clients.random_process(rng)
            instance = pb.Instance(
                name=pb.InstanceName(namespace=NAMESPACE, service=service, id=f"i{number}"),
                address=f"10.0.{number // 200}.{number % 200 + 1}",
                ports=[pb.Port(name="http", number=8000 + number)],
                weight=rng.pick((1, 1, 1, 2, 0)),
                version=rng.pick(("1", "2")),
                ttl_s=ttl_s,
                grace_s=grace_s,
            )
            request = pb.RegisterRequest(instance=instance)
            call, result = yield from self._call(process, "register", name, "Register", request)
            if call.outcome is not Outcome.OK:
                yield Sleep(rng.between(50, 1_000) * MS)
                continue
            lease = pb.RegisterResponse.FromString(result.body).instance.lease
            yield from self._life(process, name, lease, ttl_s, grace_s, pinned, rng)
            yield Sleep(rng.between(100, 1_000 * (ttl_s + grace_s)) * MS)

    def _life(
        self,
        process: Process,
        name: str,
        lease: int,
        ttl_s: int,
        grace_s: int,
        pinned: bool,
        rng: Prng,
    ) -> Script:
        """Sends heartbeats until the instance expires, crashes, deregisters or registers again."""
        clients, world = self._clients, self._world
        for _ in range(rng.between(3, 40)):
            yield Sleep(ttl_s * SECOND * rng.between(25, 40) // 100)
            blackout_ns = self._blackout_until.get(name.rpartition("/")[0], 0) - world.now_ns
            if blackout_ns > 0:
                yield Sleep(blackout_ns)
            if clients.stopped:
                return
            if not pinned and (rng.chance(1, 8) or not process.serving):
                process = clients.random_process(rng)
            beats = yield from self._beat(process, name, lease, rng)
            if beats == 0:
                return
            action = rng.weighted([(60, ""), (4, "silent"), (6, "report"), (4, "again"), (3, "")])
            if action == "silent":
                world.fire("instance silent")
                yield Sleep((ttl_s + grace_s) * SECOND * rng.between(30, 180) // 100)
            elif action == "report":
                status = rng.pick(_STATUSES)
                set_status = pb.SetStatusRequest(
                    name=_name(name), reported=pb.Status.Value(status), reason="says so"
                )
                yield from self._call(process, "report", name, "SetStatus", set_status)
            elif action == "again":
                break
        else:
            how = rng.weighted([(2, "deregister"), (1, "crash")])
            world.fire(f"instance ends: {how}")
            if how == "deregister":
                request = pb.DeregisterRequest(name=_name(name), reason="stops")
                yield from self._call(process, "deregister", name, "Deregister", request)

    def _beat(
        self, process: Process, name: str, lease: int, rng: Prng
    ) -> Generator[Any, Any, int | None]:
        """Sends one heartbeat. Returns the TTL, or None without a successful response."""
        how = rng.weighted([(4, "lease"), (2, "name"), (1, "etcd")])
        if how == "etcd":
            # An etcd lease keep-alive also counts as a heartbeat.
            world = self._world
            call = RegistryCall("beat", name, world.now_ns)
            self.outstanding += 1
            world.notify("registry_invoked", call)
            ttl_s = yield Wait(lambda resume: self._clients.renew(process, lease, resume))
            call.completed_ns = world.now_ns
            call.outcome = Outcome.UNKNOWN if ttl_s is None else Outcome.OK
            call.ttl_s = ttl_s or 0
            self.outstanding -= 1
            world.notify("registry_completed", call)
            return None if ttl_s is None else int(ttl_s)
        request = pb.HeartbeatRequest()
        if how == "lease":
            request.leases.append(lease)
        else:
            request.instances.append(_name(name))
        call, _ = yield from self._call(process, "beat", name, "Heartbeat", request)
        return call.ttl_s if call.outcome is Outcome.OK else None

    def _blackouts(self, rng: Prng) -> Script:
        """Stops all heartbeats of random services, which triggers self-preservation."""
        clients, params = self._clients, self._params
        while not clients.stopped:
            yield Sleep(rng.between(2_000, 20_000) * MS)
            if clients.stopped:
                return
            service = f"{NAMESPACE}/{service_of(rng.below(params.registry_services))}"
            blackout_ns = rng.between(500, 1_000 * (params.ttl_s[1] + params.grace_s[1] + 3)) * MS
            self._blackout_until[service] = self._world.now_ns + blackout_ns
            self._world.fire("service silent")

    # ---- other clients

    def _operator(self, rng: Prng) -> Script:
        """Overrides, drains and deregisters instances, and ends self-preservation."""
        clients, params = self._clients, self._params
        while not clients.stopped:
            yield Sleep(rng.between(500, 6_000) * MS)
            if clients.stopped:
                return
            number = rng.below(params.registrants)
            service = service_of(number % params.registry_services)
            name = f"{NAMESPACE}/{service}/i{number}"
            process = clients.random_process(rng)
            action = rng.weighted(
                [(4, "override"), (4, "release"), (3, "drain"), (3, "guard"), (2, "deregister")]
            )
            request: Any
            if action == "override":
                status = pb.Status.Value(rng.pick(_OVERRIDES))
                request = pb.SetStatusRequest(name=_name(name), override=status, reason="for now")
                yield from self._call(process, action, name, "SetStatus", request)
            elif action == "release":
                request = pb.SetStatusRequest(name=_name(name), release=True)
                yield from self._call(process, "override", name, "SetStatus", request)
            elif action == "drain":
                target = _name(name) if rng.chance(1, 2) else _name(f"{NAMESPACE}/{service}/")
                request = pb.DrainRequest(name=target, undo=rng.chance(1, 2))
                yield from self._call(process, action, name, "Drain", request)
            elif action == "deregister":
                request = pb.DeregisterRequest(name=_name(name), reason="an operator")
                if rng.chance(1, 2):
                    request.wait.timeout_ms = rng.pick((50, 500, 3_000))
                yield from self._call(process, action, name, "Deregister", request)
            else:
                target = pb.ServiceName(namespace=NAMESPACE, service=service)
                request = pb.EndGuardRequest(service=target, confirm=rng.chance(1, 2))
                yield from self._call(process, "guard", name, "EndGuard", request)

    def _etcd_client(self, number: int, rng: Prng) -> Script:
        """Writes instances through the etcd API with client leases, and lets them expire."""
        clients, params = self._clients, self._params
        timeout_ns = params.client_timeout_ns
        shortest_s = -(-15 * params.heartbeat_ms // 1000)
        while not clients.stopped:
            yield Sleep(rng.between(500, 8_000) * MS)
            if clients.stopped:
                return
            self._client_leases += 1
            lease, ttl_s = _FIRST_LEASE + self._client_leases, shortest_s + rng.below(4)
            grant = rpc_pb2.LeaseGrantRequest(ID=lease, TTL=ttl_s).SerializeToString()
            process = clients.random_process(rng)
            granted = yield Rpc(process, "/etcdserverpb.Lease/LeaseGrant", grant, timeout_ns)
            if granted.status is not CallStatus.OK:
                continue
            service = service_of(rng.below(params.registry_services))
            value = {"address": f"10.9.0.{number + 1}", "port": 80, "version": f"{lease}"}
            put = rpc_pb2.PutRequest(
                key=f"/kvstore/services/{NAMESPACE}/{service}/x{number}".encode(),
                value=json.dumps(value).encode(),
                lease=lease,
            ).SerializeToString()
            yield Rpc(process, "/etcdserverpb.KV/Put", put, timeout_ns)
            for _ in range(rng.below(6)):
                yield Sleep(ttl_s * SECOND * rng.between(20, 60) // 100)
                at = clients.random_process(rng)
                yield Wait(lambda resume, at=at, lease=lease: clients.renew(at, lease, resume))


def _name(name: str) -> Any:
    namespace, service, id_ = name.split("/")
    return pb.InstanceName(namespace=namespace, service=service, id=id_)


def _fill(call: RegistryCall, method: str, body: bytes) -> None:
    """Copies the revision and TTL from a response into `call`."""
    if method == "Register":
        response = pb.RegisterResponse.FromString(body)
        call.revision = response.instance.mod_revision
        call.ttl_s = response.instance.ttl_s
    elif method == "Heartbeat":
        (call.ttl_s,) = pb.HeartbeatResponse.FromString(body).ttl_s
