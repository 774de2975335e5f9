"""Keeps many leases alive with three renewals per TTL, and checks that none is lost."""

from __future__ import annotations

import select
from array import array
from collections.abc import Iterator
from time import perf_counter

from benchmarks.generator.caller import Caller, CallError
from benchmarks.generator.clocks import CpuWatch
from benchmarks.generator.connection import Connection, ConnectionLostError
from benchmarks.generator.jobs import Job, Outcome, outcome
from benchmarks.generator.messages import Messages, fields, varint
from benchmarks.generator.requests import Request, framed, request
from benchmarks.generator.unary import Loop
from kvstore.frontends.grpc.http2 import frames
from kvstore.pb import rpc_pb2

__all__ = ("LeaseRenewer", "run")

SERVICE = "/etcdserverpb.Lease/"
FIRST_ID = 1_000_000_000
STREAMS_EACH = 10
"""The number of simulated clients per connection. Leases are spread evenly over them."""
RENEWALS_IN_TTL = 3
BULK_TIMEOUT_S = 120.0
"""The timeout for granting or revoking all leases."""
SETTLE_S = 20.0
_ID, _TTL = 0x10, 0x18
"""Tags of LeaseKeepAliveResponse. The TTL is omitted if the lease does not exist."""


class LeaseRenewer:
    """Renews leases over one connection, with a stream per simulated client."""

    def __init__(self, port: int) -> None:
        self.connection = Connection(port, self._on_data)
        self.expired: set[int] = set()
        self.renewed = 0
        self.waiting: dict[int, float] = {}
        """The send time of each outstanding renewal, by lease ID."""
        self._messages = Messages()
        self._streams: dict[int, int] = {}

    def renew(self, lease: int, owner: int) -> None:
        """Sends a renewal on the owner's stream, opening the stream if necessary."""
        body = framed(b"\x08" + varint(lease))
        connection = self.connection
        stream = self._streams.get(owner)
        if stream is None:
            opened = connection.open_stream(request(SERVICE + "LeaseKeepAlive", body, last=False))
            self._streams[owner] = opened
        else:
            connection.queue_frames(frames.data_head(len(body), stream) + body, len(body))
        self.waiting[lease] = perf_counter()
        connection.flush()

    def _on_data(self, stream: int, payload: bytes) -> None:
        for message in self._messages.feed(stream, payload):
            self.on_response(message)

    def on_response(self, message: bytes) -> None:
        """Processes the response to a renewal."""
        found = dict(fields(message))
        lease = found.get(_ID, 0)
        sent = self.waiting.pop(lease, None)
        if sent is None:
            self.connection.failures["response for a lease that was not renewed"] += 1
            return
        self.connection.latencies.append(perf_counter() - sent)
        self.renewed += 1
        if not found.get(_TTL):
            self.expired.add(lease)


def _for_each(job: Job, method: str, messages: Iterator[bytes]) -> list[Connection]:
    """Makes one unary call per message and returns the connections, which record failures."""
    requests: Iterator[Request] = (request(SERVICE + method, framed(each)) for each in messages)
    loop = Loop(job, lambda: next(requests, None))
    try:
        loop.run_until(perf_counter() + BULK_TIMEOUT_S)
    finally:
        loop.close()
    return loop.connections


def _keep_alive(job: Job, renewers: list[LeaseRenewer], leases: range) -> None:
    """Renews the leases round-robin at a fixed rate, then waits for the last responses."""
    interval = job.options["ttl_s"] / RENEWALS_IN_TTL / len(leases)
    now = due = perf_counter()
    deadline = now + job.seconds
    number = 0
    connections = {each.connection: each for each in renewers}
    while (now := perf_counter()) < deadline + SETTLE_S:
        if now < deadline:
            while due <= now:
                lease = leases[number % len(leases)]
                renewer_index, slot = lease % len(renewers), lease // len(renewers)
                renewers[renewer_index].renew(lease, slot % STREAMS_EACH)
                number += 1
                due += interval
        elif not any(each.waiting for each in renewers):
            return
        blocked = [each for each in connections if each.blocked]
        left = max(0.0, due - now) if now < deadline else 0.1
        ready, writable, _ = select.select(list(connections), blocked, [], min(0.1, left))
        for each in writable:
            each.flush()
        for each in ready:
            each.receive()


def _alive(port: int) -> set[int]:
    """Returns the IDs of the server's leases."""
    with Caller(port) as call:
        response = rpc_pb2.LeaseLeasesResponse.FromString(call(SERVICE + "LeaseLeases", b"", 60))
    return {each.ID for each in response.leases}


def run(job: Job) -> Outcome:
    """Grants `job.keys` leases with `options["ttl_s"]`, renews them, and then revokes them.

    `extra["lost"]` counts the leases that a renewal found expired or that the server does not list
    at the end. `extra["granted_per_s"]` is the grant rate.
    """
    leases = range(FIRST_ID, FIRST_ID + job.keys)
    ttl_s = job.options["ttl_s"]
    began = perf_counter()
    others = _for_each(
        job,
        "LeaseGrant",
        (rpc_pb2.LeaseGrantRequest(ID=each, TTL=ttl_s).SerializeToString() for each in leases),
    )
    granted_per_s = job.keys / (perf_counter() - began)
    renewers = [LeaseRenewer(job.ports[n % len(job.ports)]) for n in range(job.connections)]
    connections = [each.connection for each in renewers]
    clock = CpuWatch(job.pids)
    alive: set[int] = set()
    try:
        _keep_alive(job, renewers, leases)
        clock.stop()
        alive = _alive(job.ports[0])
    except (ConnectionLostError, CallError) as error:
        clock.stop()
        connections[0].failures[f"connection lost: {error}"] += 1
    finally:
        for each in renewers:
            # The pending entries are the open streams, not failed calls.
            each.connection.pending.clear()
            if each.waiting:
                each.connection.failures["no response to a renewal"] += len(each.waiting)
            each.connection.close()
    expired = {lease for each in renewers for lease in each.expired}
    lost = len(expired | (set(leases) - alive))
    others += _for_each(
        job,
        "LeaseRevoke",
        (rpc_pb2.LeaseRevokeRequest(ID=each).SerializeToString() for each in sorted(alive)),
    )
    latencies = array("d")
    for one in connections:
        latencies.extend(one.latencies)
    renewed = sum(each.renewed for each in renewers)
    return outcome(
        connections + others, clock, renewed, latencies, lost=lost, granted_per_s=granted_per_s
    )
