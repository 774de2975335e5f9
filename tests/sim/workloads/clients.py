"""Simulated clients: read/write sessions, lease holders and a compactor.

Each client is a generator that yields a command (`Sleep`, `Rpc`) and receives its result. A client
has at most one request in flight. Every written value contains the client number and a serial
number, so values are unique.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any, Final

from kvstore.errors import LEASE_NOT_FOUND, EtcdError
from kvstore.pb import rpc_pb2
from tests.linear.history import (
    Compact,
    Compare,
    Delete,
    LeaseGrant,
    LeaseRevoke,
    Operation,
    Outcome,
    Put,
    Range,
    Request,
    Response,
    Txn,
)
from tests.sim.cluster import Cluster
from tests.sim.networking.client_network import CallResult, CallStatus, ClientNetwork, Stream
from tests.sim.prng import Prng
from tests.sim.process import Process
from tests.sim.workloads.credentials import ROOT, Credentials
from tests.sim.workloads.requests import decode, encode
from tests.sim.world import MS, SECOND, World

__all__ = ("Rpc", "Clients", "Recorder", "Script", "Sleep", "run_script")

_KEEP_ALIVE: Final = "/etcdserverpb.Lease/LeaseKeepAlive"
_FIRST_LEASE: Final = 1_000_000
"""The start of client-chosen lease IDs, far from those that the server assigns."""


@dataclass(frozen=True, slots=True)
class Sleep:
    """A command that suspends the script for `ns` nanoseconds."""

    ns: int


@dataclass(frozen=True, slots=True)
class Rpc:
    """A command that calls a member and returns the result."""

    process: Process
    path: str
    payload: bytes
    timeout_ns: int
    credentials: Credentials = ROOT


@dataclass(frozen=True, slots=True)
class Wait:
    """A command that suspends the script until `begin(resume)` calls `resume(value)`."""

    begin: Callable[[Callable[[Any], None]], None]


Script = Generator[Sleep | Rpc | Wait, Any]


def run_script(world: World, client_network: ClientNetwork, script: Script) -> None:
    """Schedules a script to start immediately."""

    def step(value: Any = None) -> None:
        try:
            command = script.send(value)
        except StopIteration:
            return
        if isinstance(command, Sleep):
            world.after(command.ns, step)
        elif isinstance(command, Rpc):
            client_network.call(
                command.process,
                command.path,
                command.payload,
                command.timeout_ns,
                step,
                command.credentials,
            )
        else:
            command.begin(step)

    world.after(0, step)


class Recorder:
    """The history of all operations as the clients observed them."""

    def __init__(self, world: World) -> None:
        self.operations: list[Operation] = []
        self.succeeded = 0
        self._world = world

    def invoke(self, client: int, request: Request) -> Operation:
        """Records the start of an operation."""
        operation = Operation(client, self._world.now_ns, request)
        self.operations.append(operation)
        self._world.log(f"c{client} {request}")
        self._world.notify("invoked", operation)
        return operation

    def complete(self, operation: Operation, result: CallResult) -> None:
        """Records an operation's response or failure."""
        world = self._world
        if result.status is CallStatus.OK:
            operation.ret = world.now_ns
            operation.outcome = Outcome.OK
            operation.response = decode(operation.request, result.body)
            self.succeeded += 1
        else:
            operation.error = result.text
            if result.has_no_effect:
                operation.ret = world.now_ns
                operation.outcome = Outcome.REFUSED
        world.log(
            f"c{operation.client} {operation.outcome.value} {operation.response or operation.error}"
        )
        world.notify("completed", operation)


class Clients:
    """All key-value and lease clients of a seed."""

    def __init__(self, cluster: Cluster, client_network: ClientNetwork, recorder: Recorder) -> None:
        self.cluster = cluster
        self.client_network = client_network
        self.recorder = recorder
        self.stopped = False
        self.revision = 0
        """The highest revision that any client has seen."""
        self.compacted = 0
        self._params = cluster.params
        self._leases = _FIRST_LEASE
        self._serials = 0
        self._lease_owners: dict[int, int] = {}
        """The owning client of each lease that may still exist."""

    def start(self) -> None:
        params, world = self._params, self.cluster.world
        rng = world.prng.fork("client kinds")
        scripts: list[Script] = [
            self._session(number, rng.fork(f"session {number}")) for number in range(params.clients)
        ]
        scripts += [
            self._holder(100 + number, rng.fork(f"holder {number}"))
            for number in range(params.lease_clients)
        ]
        if params.compactor:
            scripts.append(self._compactor(200, rng.fork("compactor")))
        for script in scripts:
            run_script(world, self.client_network, script)

    def stop(self) -> None:
        """Stops sending new requests. Requests in flight still complete."""
        self.stopped = True

    # ---- single requests

    def random_process(self, rng: Prng, *, outdated: bool = False) -> Process:
        """Picks a random process, usually a serving one. With `outdated`, includes processes whose
        data belongs to an earlier cluster."""
        processes = [p for p in self.cluster.processes.values() if outdated or not p.outdated]
        serving = [p for p in processes if p.serving]
        return rng.pick(serving if serving and rng.chance(19, 20) else processes)

    def request(
        self, client: int, process: Process, request: Request, credentials: Credentials = ROOT
    ) -> Generator[Any, Any, Operation]:
        """Sends a request and records its outcome."""
        operation = self.recorder.invoke(client, request)
        path, payload = encode(request)
        result = yield Rpc(process, path, payload, self._params.client_timeout_ns, credentials)
        self.recorder.complete(operation, result)
        if operation.response is not None and self.cluster.world.inherit is None:
            self.revision = max(self.revision, operation.response.revision)
        return operation

    # ---- readers and writers ---------------------------------------------------------------

    def _session(self, client: int, rng: Prng) -> Script:
        params = self._params
        process = self.random_process(rng)
        seen: dict[bytes, tuple[int, bytes]] = {}
        yield Sleep(rng.below(2 * SECOND))
        while not self.stopped:
            quiet = rng.chance(params.quiet_percent, 100)
            yield Sleep(rng.below(2 * (params.quiet_think_ns if quiet else params.busy_think_ns)))
            if rng.chance(1, 8) or not process.serving or process.outdated:
                process = self.random_process(rng)
            operation = yield from self.request(client, process, self._draw(client, rng, seen))
            _remember(operation.response, seen)

    def _key(self, rng: Prng) -> bytes:
        return b"k%d" % rng.below(self._params.keys)

    def value(self, client: int) -> bytes:
        """Returns a value that has not been written before."""
        self._serials += 1
        value = b"%d.%d" % (client, self._serials)
        return value.ljust(self._params.value_bytes, b".")

    def _span(self, rng: Prng) -> tuple[bytes, bytes]:
        """Returns a random key range."""
        if rng.chance(1, 3):
            return b"k", b"l"
        first = rng.below(self._params.keys)
        return b"k%d" % first, b"k%d" % (first + 1 + rng.below(3))

    def _draw(self, client: int, rng: Prng, seen: dict[bytes, tuple[int, bytes]]) -> Request:
        """Returns a session's next random request."""
        kind = rng.weighted(
            [
                (28, "put"),
                (20, "get"),
                (8, "range"),
                (6, "delete"),
                (2, "delete range"),
                (14, "compare and set"),
                (8, "txn"),
                (4, "read txn"),
                (5, "serializable"),
                (3, "past"),
                (2, "count"),
            ]
        )
        key = self._key(rng)
        if kind == "put":
            return self._put(client, key, rng)
        if kind == "get":
            return Range(key)
        if kind == "delete":
            return Delete(key)
        if kind == "compare and set":
            last_seen = seen.get(key, (0, b""))
            compare = Compare(key, "mod", "=", last_seen[0])
            if last_seen[0] and rng.chance(1, 3):
                compare = Compare(key, "value", "=", last_seen[1])
            return Txn((compare,), (self._put(client, key, rng),), (Range(key),))
        if kind == "txn":
            return self._txn(client, rng)
        if kind == "read txn":
            return Txn((), (Range(key), Range(*self._span(rng))), ())
        if kind == "serializable":
            return Range(key, serializable=True)
        start, end = self._span(rng)
        if start >= end:
            start, end = b"k", b"l"
        if kind == "delete range":
            return Delete(start, end)
        if kind == "past":
            return Range(start, end, revision=max(1, self.revision - rng.below(20)))
        if kind == "count":
            return Range(start, end, count_only=True)
        return Range(start, end, limit=rng.pick((0, 0, 1, 2)))

    def _put(self, client: int, key: bytes, rng: Prng) -> Put:
        lease = 0
        if self._lease_owners and rng.chance(1, 6):
            lease = rng.pick(list(self._lease_owners))
        return Put(key, self.value(client), lease)

    def _txn(self, client: int, rng: Prng) -> Txn:
        """Returns a transaction with several writes, sometimes nested."""
        first, second = self._two_keys(rng)
        compares = (Compare(first, "create", rng.pick((">", "=")), 0),)
        writes: tuple[Any, ...] = (
            self._put(client, first, rng),
            self._put(client, second, rng),
        )
        if rng.chance(1, 3):
            writes = (Range(second), self._put(client, first, rng), Delete(second))
        if rng.chance(1, 4):
            inner = Txn((Compare(second, "version", ">", 0),), writes, (Range(first),))
            writes = (inner, Range(first))
        return Txn(compares, writes, (Range(first), Delete(second)))

    def _two_keys(self, rng: Prng) -> tuple[bytes, bytes]:
        first = rng.below(self._params.keys)
        second = (first + 1 + rng.below(self._params.keys - 1)) % self._params.keys
        return b"k%d" % first, b"k%d" % second

    # ---- leases ----------------------------------------------------------------------------

    def _holder(self, client: int, rng: Prng) -> Script:
        """Repeatedly grants a lease, attaches keys, renews it, and then revokes or abandons it."""
        yield Sleep(rng.below(2 * SECOND))
        shortest_s = -(-15 * self._params.heartbeat_ms // 1000)
        while not self.stopped:
            yield Sleep(rng.below(4 * SECOND))
            self._leases += 1
            lease_id, ttl_s = self._leases, shortest_s + rng.below(4)
            process = self.random_process(rng)
            granted = yield from self.request(client, process, LeaseGrant(lease_id, ttl_s))
            if granted.outcome is Outcome.REFUSED:
                continue
            self._lease_owners[lease_id] = client
            if granted.outcome is Outcome.OK:
                self.cluster.world.notify("lease_event", "granted", lease_id, float(ttl_s), process)
            for _ in range(rng.between(1, 3)):
                put = Put(b"k%d" % rng.below(self._params.keys), self.value(client), lease_id)
                yield from self.request(client, self.random_process(rng), put)
            for _ in range(rng.below(5)):
                yield Sleep(ttl_s * SECOND * rng.between(20, 70) // 100)
                process = self.random_process(rng)
                renewed = yield Wait(
                    lambda resume, at=process, id_=lease_id: self.renew(at, id_, resume)
                )
                if renewed:
                    self.cluster.world.notify(
                        "lease_event", "renewed", lease_id, float(renewed), process
                    )
                elif renewed == 0:
                    break
            if rng.chance(1, 2):
                process = self.random_process(rng)
                revoked = yield from self.request(client, process, LeaseRevoke(lease_id))
                if revoked.outcome is Outcome.OK:
                    self.cluster.world.notify("lease_event", "revoked", lease_id, 0.0, process)
            self._lease_owners.pop(lease_id, None)

    def renew(
        self,
        process: Process,
        lease_id: int,
        resume: Callable[[Any], None],
        credentials: Credentials = ROOT,
    ) -> None:
        """Sends one keep-alive. Resumes with the TTL, 0 if the lease does not exist, or None if the
        outcome is unknown."""
        world = self.cluster.world
        finished = False

        def end(ttl_s: int | None) -> None:
            nonlocal finished
            if not finished:
                finished = True
                stream.close()
                world.log(f"keep-alive {lease_id} {ttl_s}")
                resume(ttl_s)

        def received(message: bytes) -> None:
            end(rpc_pb2.LeaseKeepAliveResponse.FromString(message).TTL)

        def ended(error: EtcdError | None) -> None:
            end(0 if error == LEASE_NOT_FOUND else None)

        stream = Stream(self.client_network, process, _KEEP_ALIVE, received, ended, credentials)
        stream.send(rpc_pb2.LeaseKeepAliveRequest(ID=lease_id).SerializeToString())
        world.after(self._params.client_timeout_ns, end, None)

    # ---- compaction ------------------------------------------------------------------------

    def _compactor(self, client: int, rng: Prng) -> Script:
        """Compacts at random intervals, sometimes up to the latest revision."""
        while not self.stopped:
            yield Sleep(rng.between(1_000, 15_000) * MS)
            target = self.revision - rng.pick((0, 1, 10, 50))
            if target <= self.compacted or self.stopped:
                continue
            process = self.random_process(rng)
            done = yield from self.request(client, process, Compact(target))
            if done.outcome is Outcome.OK:
                self.compacted = max(self.compacted, target)


def _remember(response: Response | None, seen: dict[bytes, tuple[int, bytes]]) -> None:
    """Records the last version read of each key, for use in later compares."""
    if response is None:
        return
    for kv in response.kvs:
        seen[kv.key] = (kv.mod, kv.value)
    for part in response.parts:
        _remember(part, seen)
