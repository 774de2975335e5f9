"""What expires: a lease with one key, or a service instance. Both are identified by a number."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, NamedTuple, Protocol

from benchmarks.generator.requests import Request, framed, request
from benchmarks.registry.fleet import instance_of
from benchmarks.registry.harness import REGISTRY
from kvstore.pb import registry_pb2, rpc_pb2

__all__ = ("Call", "Instances", "Leases", "Subject", "chunks")

_LEASE = "/etcdserverpb.Lease"
_PUTS_PER_TXN = 100
_PREFIX, _PREFIX_END = b"expiry/", b"expiry0"
_SERVICE = "expiry"
_GRACE_S = 600


class Call(NamedTuple):
    """A method's path, and the framed messages to send to it."""

    path: str
    body: bytes
    is_complete: bool = True
    """Whether the client closes its half of the stream after these messages."""

    def encoded(self) -> Request:
        """Returns the call's frames, for a connection to send."""
        return request(self.path, self.body, last=self.is_complete)


class Subject(Protocol):
    """The requests and responses for one kind of thing that expires."""

    def create(self, numbers: Sequence[int], ttl_s: int) -> Iterator[list[Call]]:
        """Yields groups of calls. Each group must complete before the next one starts."""

    def renew(self, numbers: Sequence[int]) -> Call:
        """Returns one call that renews all of them."""

    def count_renewed(self, message: bytes) -> int:
        """Returns how many were still alive, given a response to `renew`."""

    def watch(self) -> Call:
        """Returns the call that watches all of them."""

    def expired(self, message: bytes) -> list[int]:
        """Returns those that have expired, given a response to `watch`."""


def chunks(numbers: Sequence[int], size: int) -> Iterator[list[int]]:
    """Splits `numbers` into lists of at most `size`."""
    rest = iter(numbers)
    while chunk := list(islice(rest, size)):
        yield chunk


def _call(path: str, *messages: Any) -> Call:
    return Call(path, b"".join(framed(each.SerializeToString()) for each in messages))


class Leases:
    """Leases with one key each, which have expired when the key's deletion arrives."""

    def create(self, numbers: Sequence[int], ttl_s: int) -> Iterator[list[Call]]:
        grants = (rpc_pb2.LeaseGrantRequest(ID=each, TTL=ttl_s) for each in numbers)
        yield [_call(f"{_LEASE}/LeaseGrant", each) for each in grants]
        yield [self._attach_keys(chunk) for chunk in chunks(numbers, _PUTS_PER_TXN)]

    def _attach_keys(self, numbers: Sequence[int]) -> Call:
        txn = rpc_pb2.TxnRequest()
        for number in numbers:
            put = rpc_pb2.PutRequest(key=_PREFIX + b"%d" % number, value=b"v" * 100, lease=number)
            txn.success.add(request_put=put)
        return _call("/etcdserverpb.KV/Txn", txn)

    def renew(self, numbers: Sequence[int]) -> Call:
        requests = (rpc_pb2.LeaseKeepAliveRequest(ID=each) for each in numbers)
        return _call(f"{_LEASE}/LeaseKeepAlive", *requests)

    def count_renewed(self, message: bytes) -> int:
        return int(rpc_pb2.LeaseKeepAliveResponse.FromString(message).TTL > 0)

    def watch(self) -> Call:
        filters = [rpc_pb2.WatchCreateRequest.NOPUT]
        create = rpc_pb2.WatchCreateRequest(key=_PREFIX, range_end=_PREFIX_END, filters=filters)
        call = _call("/etcdserverpb.Watch/Watch", rpc_pb2.WatchRequest(create_request=create))
        return call._replace(is_complete=False)

    def expired(self, message: bytes) -> list[int]:
        events = rpc_pb2.WatchResponse.FromString(message).events
        return [int(each.kv.key.removeprefix(_PREFIX)) for each in events]


class Instances:
    """The instances of one service, which have expired when they are reported as unhealthy."""

    def create(self, numbers: Sequence[int], ttl_s: int) -> Iterator[list[Call]]:
        instances = (instance_of(_SERVICE, str(each), ttl_s, _GRACE_S) for each in numbers)
        requests = (registry_pb2.RegisterRequest(instance=each) for each in instances)
        yield [_call(f"{REGISTRY}/Register", each) for each in requests]

    def renew(self, numbers: Sequence[int]) -> Call:
        names = [registry_pb2.InstanceName(service=_SERVICE, id=str(each)) for each in numbers]
        return _call(f"{REGISTRY}/Heartbeat", registry_pb2.HeartbeatRequest(instances=names))

    def count_renewed(self, message: bytes) -> int:
        return sum(each > 0 for each in registry_pb2.HeartbeatResponse.FromString(message).ttl_s)

    def watch(self) -> Call:
        watch = registry_pb2.WatchRequest(
            service=registry_pb2.ServiceName(namespace="default", service=_SERVICE),
            selection=registry_pb2.Selection(health=registry_pb2.Selection.ALL),
        )
        return _call(f"{REGISTRY}/Watch", watch)

    def expired(self, message: bytes) -> list[int]:
        response = registry_pb2.WatchResponse.FromString(message)
        # A watcher that has fallen behind gets a snapshot in place of the events.
        instances = (*response.snapshot, *(each.instance for each in response.events))
        return [int(each.name.id) for each in instances if each.silent]
