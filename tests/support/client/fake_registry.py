"""An in-memory registry behind a real gRPC port, for client tests.

It can simulate outages, lost registrations and lagging members instantly, which a real server
cannot. The real server's responses are covered by tests that use one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc

from kvstore.client.blocking.platform import Signal
from kvstore.pb import registry_pb2 as pb
from kvstore.pb import rpc_pb2
from tests.support.client.clock import time_left_s
from tests.support.ports import free_ports

_SERVICE = "kvstore.registry.v1.Registry"
_STREAMS = {"Watch": "unary_stream", "HeartbeatStream": "stream_stream"}
_ROUTABLE = (pb.UP, pb.DEGRADED)


class FakeRegistry:
    """A fake member. Call `stop` and then `start` to simulate an outage; the port is reused."""

    def __init__(self) -> None:
        self.instances: dict[str, Any] = {}
        self.revision = 1
        self.cluster_id = 7
        self.no_leader = False
        self.cluster_revision = 0
        """The cluster's revision, or 0 to deny Range requests."""
        self.heartbeats: list[tuple[int, ...]] = []
        self.registered: list[Any] = []
        """All registration requests, unmodified."""
        self.acked: dict[str, int] = {}
        self.registering = 0
        """Number of registrations blocked by `busy`."""
        self.busy = False
        self.fail: dict[str, tuple[grpc.StatusCode, str]] = {}
        """Error status to return, by method name."""
        self.watches_opened: list[Any] = []
        self.retains_deltas = True
        """Whether a watch resumes from its revision instead of starting with a snapshot."""
        self.subscribers: set[str] = set()
        """IDs of the subscribers whose acknowledgments a deregistration waits for."""
        self._history: list[Any] = []
        self._changed = Signal()  # so that waits use a test's clock
        self._epoch = 0
        self._server: grpc.Server | None = None
        (self.port,) = free_ports(1)
        """Reserved, so that no other process binds it during an outage."""
        self.start()

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.port}"

    def start(self) -> None:
        server = grpc.server(
            ThreadPoolExecutor(64, "fake-registry"), options=[("grpc.so_reuseport", 0)]
        )
        names = [method.name for method in pb.DESCRIPTOR.services_by_name["Registry"].methods]
        handlers = {name: self._handler(name) for name in names}
        reading = grpc.unary_unary_rpc_method_handler(
            self._range,
            request_deserializer=rpc_pb2.RangeRequest.FromString,
            response_serializer=lambda message: message.SerializeToString(),
        )
        server.add_generic_rpc_handlers(
            (
                grpc.method_handlers_generic_handler(_SERVICE, handlers),
                grpc.method_handlers_generic_handler("etcdserverpb.KV", {"Range": reading}),
            )
        )
        assert server.add_insecure_port(self.endpoint) == self.port
        server.start()
        self._server = server

    def stop(self) -> None:
        if self._server is not None:
            with self._changed:
                self._epoch += 1
                self._changed.notify_all()
            self._server.stop(None).wait()
            self._server = None

    def change(self, work: Callable[[], None]) -> None:
        """Runs `work` under the lock and wakes the watchers."""
        with self._changed:
            work()
            self._changed.notify_all()

    def put(self, instance: Any, event: str = "updated") -> Any:
        """Stores an instance."""
        with self._changed:
            self.revision += 1
            instance.mod_revision = self.revision
            instance.routable = instance.status in _ROUTABLE
            instance.name.namespace = instance.name.namespace or "default"
            self.instances[instance.name.id] = instance
            self._publish(instance, event, removed=False)
        return instance

    def remove(self, id: str, event: str = "deregistered") -> Any:
        """Deletes an instance and returns it."""
        with self._changed:
            last = self.instances.pop(id, None)
            if last is not None:
                self.revision += 1
                self._publish(last, event, removed=True)
        return last

    def _publish(self, instance: Any, event: str, *, removed: bool) -> None:
        instance_event = pb.InstanceEvent(
            event=event,
            reason=pb.Reason(code=event),
            revision=self.revision,
            instance=instance,
            left=removed or not instance.routable,
        )
        self._history.append(instance_event)
        self._changed.notify_all()

    def _header(self) -> Any:
        return pb.Header(
            cluster_id=self.cluster_id,
            member_id=1,
            revision=self.revision,
            no_leader=self.no_leader,
        )

    def _range(self, request: Any, context: Any) -> Any:
        if not self.cluster_revision:
            context.abort(grpc.StatusCode.PERMISSION_DENIED, "etcdserver: permission denied")
        revision = self.revision if request.serializable else self.cluster_revision
        return rpc_pb2.RangeResponse(header=rpc_pb2.ResponseHeader(revision=revision))

    # RPC methods.

    def _handler(self, name: str) -> Any:
        method = pb.DESCRIPTOR.services_by_name["Registry"].methods_by_name[name]
        kind = _STREAMS.get(name, "unary_unary")
        behavior = getattr(self, f"_{name}", None)

        def serve(request: Any, context: Any) -> Any:
            failure = self.fail.get(name)
            if failure is not None:
                context.abort(*failure)
            if behavior is None:
                context.abort(grpc.StatusCode.UNIMPLEMENTED, f"the fake does not implement {name}")
            return behavior(request, context)

        def stream(request: Any, context: Any) -> Iterator[Any]:
            failure = self.fail.get(name)
            if failure is not None:
                context.abort(*failure)
            yield from getattr(self, f"_{name}")(request, context)

        make = getattr(grpc, f"{kind}_rpc_method_handler")
        return make(
            serve if kind == "unary_unary" else stream,
            request_deserializer=getattr(pb, method.input_type.name).FromString,
            response_serializer=lambda message: message.SerializeToString(),
        )

    def _Register(self, request: Any, context: Any) -> Any:
        requested = request.instance
        if not requested.ports:
            context.abort(grpc.StatusCode.INVALID_ARGUMENT, "instance has no port")
        with self._changed:
            self.registering += 1
            self._changed.wait_for(lambda: not self.busy or not context.is_active())
            self.registering -= 1
            self.registered.append(requested)
            instance = pb.Instance()
            instance.CopyFrom(requested)
            name = instance.name
            name.id = name.id or f"{name.service}-{len(self.registered):016x}"
            instance.ttl_s = instance.ttl_s or 10
            instance.reported = instance.reported or pb.UP
            before = self.instances.get(name.id)
            instance.lease = before.lease if before else 1000 + len(self.registered)
            instance.status = instance.override or instance.reported
            self.put(instance, "updated" if before else "registered")
            return pb.RegisterResponse(
                header=self._header(), instance=instance, created=before is None
            )

    def _Heartbeat(self, request: Any, context: Any) -> Any:
        self.heartbeats.append(tuple(request.leases))
        by_lease = {each.lease: each.ttl_s for each in self.instances.values()}
        ttls = [by_lease.get(lease, 0) for lease in request.leases]
        ttls += [getattr(self.instances.get(n.id), "ttl_s", 0) for n in request.instances]
        return pb.HeartbeatResponse(header=self._header(), ttl_s=ttls)

    def _HeartbeatStream(self, requests: Iterator[Any], context: Any) -> Iterator[Any]:
        for request in requests:
            yield self._Heartbeat(request, context)

    def _Deregister(self, request: Any, context: Any) -> Any:
        last = self.remove(request.name.id)
        response = pb.DeregisterResponse(header=self._header(), existed=last is not None)
        if last is not None:
            response.last.CopyFrom(last)
        if request.HasField("wait"):
            with self._changed:
                revision, epoch = self.revision, self._epoch
                wait_s, left_s = request.wait.timeout_ms / 1000, time_left_s(context)
                self._changed.wait_for(
                    lambda: (
                        self._epoch != epoch
                        or all(self.acked.get(s, 0) >= revision for s in self.subscribers)
                    ),
                    min(wait_s, left_s),
                )
                behind = [s for s in self.subscribers if self.acked.get(s, 0) < revision]
                if behind and left_s <= wait_s:
                    context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
                response.acknowledged.CopyFrom(
                    pb.AckSummary(
                        complete=not behind,
                        acknowledged=len(self.subscribers) - len(behind),
                        laggards=[pb.Subscriber(id=each, member_id=1) for each in behind],
                    )
                )
        return response

    def _SetStatus(self, request: Any, context: Any) -> Any:
        instance = self.instances.get(request.name.id)
        if instance is None:
            context.abort(grpc.StatusCode.NOT_FOUND, "no such instance")
        changed = pb.Instance()
        changed.CopyFrom(instance)
        if request.WhichOneof("what") == "reported":
            changed.reported = request.reported
        changed.status = changed.override or changed.reported
        return pb.SetStatusResponse(header=self._header(), instance=self.put(changed))

    def _GetInstances(self, request: Any, context: Any) -> Any:
        return pb.GetInstancesResponse(
            header=self._header(),
            instances=[each for each in self.instances.values() if each.routable],
            service_revision=self.revision,
        )

    def _Ack(self, request: Any, context: Any) -> Any:
        with self._changed:
            known = request.subscriber_id in self.subscribers
            if known:
                self.acked[request.subscriber_id] = request.revision
            self._changed.notify_all()
        return pb.AckResponse(header=self._header(), known=known)

    def _Watch(self, request: Any, context: Any) -> Iterator[Any]:
        with self._changed:
            self.watches_opened.append(request)
            epoch = self._epoch
            if request.subscriber_id:
                self.subscribers.add(request.subscriber_id)
            sent = len(self._history)
            resumes = bool(request.after_revision) and self.retains_deltas
            if resumes:
                missed = [e for e in self._history if e.revision > request.after_revision]
                first = pb.WatchResponse(
                    header=self._header(),
                    revision=self.revision,
                    events=missed,
                    is_progress=not missed,
                )
            else:
                first = pb.WatchResponse(
                    header=self._header(),
                    revision=self.revision,
                    is_snapshot=True,
                    snapshot=[each for each in self.instances.values() if each.routable],
                )
        yield first
        context.add_callback(lambda: self.change(lambda: None))
        try:
            while context.is_active():
                with self._changed:
                    while (
                        len(self._history) == sent and self._epoch == epoch and context.is_active()
                    ):
                        self._changed.wait()
                    if self._epoch != epoch:
                        return
                    events = self._history[sent:]
                    sent = len(self._history)
                    response = pb.WatchResponse(
                        header=self._header(), revision=self.revision, events=events
                    )
                if events:
                    yield response
        finally:
            with self._changed:
                self.subscribers.discard(request.subscriber_id)
                self._changed.notify_all()
