"""The registry of the asyncio client: `client.registry`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import replace

import grpc

from kvstore.client.aio.connection import AsyncConnection, as_method
from kvstore.client.aio.platform import begun
from kvstore.client.base import ClientBase, connection_of
from kvstore.client.registry import convert, operations
from kvstore.client.registry.aio.registration import AsyncHeart, AsyncRegistration
from kvstore.client.registry.aio.resolver import AsyncResolver
from kvstore.client.registry.aio.watch import AsyncRegistryWatch
from kvstore.client.registry.answers import HeartbeatResult
from kvstore.client.registry.balancers import Balancer
from kvstore.client.registry.failures import Failure, judge
from kvstore.client.registry.limits import DRAIN_S
from kvstore.client.registry.outliers import Outliers
from kvstore.client.registry.registration import wanted_instance
from kvstore.client.registry.resolving import Toolbox, subscriber_name
from kvstore.client.registry.retries import RetryBudget, RetryPolicy
from kvstore.client.registry.stream import Cursor
from kvstore.client.registry.values import DEFAULT_NAMESPACE, HEALTHY, Check, Selection, Status
from kvstore.pb import registry_pb2 as pb

__all__ = ("AsyncRegistry",)


class AsyncRegistry:
    """The service registry; may be shared by tasks."""

    register_instance = as_method(operations.register_instance)
    heartbeat = as_method(operations.heartbeat)
    deregister = as_method(operations.deregister)
    set_status = as_method(operations.set_status)
    drain = as_method(operations.drain)
    get_instances = as_method(operations.get_instances)
    list_services = as_method(operations.list_services)
    ack = as_method(operations.ack)
    explain = as_method(operations.explain)
    history = as_method(operations.history)
    end_guard = as_method(operations.end_guard)
    set_settings = as_method(operations.set_settings)
    get_settings = as_method(operations.get_settings)
    create_namespace = as_method(operations.create_namespace)
    delete_namespace = as_method(operations.delete_namespace)
    list_namespaces = as_method(operations.list_namespaces)

    def __init__(self, client: ClientBase[AsyncConnection] | AsyncConnection) -> None:
        self._connection = connection_of(client)
        self._heart = AsyncHeart(self._connection)

    def register(
        self,
        service: str,
        *,
        port: int | None = None,
        ports: Mapping[str, int] | None = None,
        address: str | None = None,
        id: str = "",
        namespace: str = DEFAULT_NAMESPACE,
        ttl: int = 10,
        grace: int = 30,
        drain: float = DRAIN_S,
        tags: Iterable[str] = (),
        zone: str = "",
        region: str = "",
        version: str = "",
        weight: int = 1,
        metadata: Mapping[str, str] | None = None,
        status: Status = Status.UP,
        checks: Iterable[Check] = (),
        handle_sigterm: bool = False,
        required: bool = True,
        timeout: float | None = None,
    ) -> AsyncRegistration:
        """Register an instance of `service` and keep it so: heartbeats in the background, and a
        new registration when the cluster has lost or forgotten it.

        `async with client.registry.register("payment", port=8080): ...`

        `port` is its only port, or `ports` are by name, the main one first. Without `address` it is
        the own address from which the cluster is reached. `ttl`, `grace`, `drain`: seconds until a
        silent instance is DOWN, until it is then removed, and for which a stopping one waits.
        `handle_sigterm`: at a SIGTERM the instance is deregistered first; once all subscribers know
        it, or the drain time is over, the handler of before (or the default) gets the signal.
        `required=False`: no error when the cluster is away now; it registers later.

        With asyncio, await the result or enter it: then the registration begins.
        """
        wanted = wanted_instance(
            service,
            endpoint=self._connection.rotation.current,
            port=port,
            ports=ports,
            address=address,
            id=id,
            namespace=namespace,
            ttl=ttl,
            grace=grace,
            drain=drain,
            tags=tags,
            zone=zone,
            region=region,
            version=version,
            weight=weight,
            metadata=metadata,
            status=status,
            checks=checks,
        )
        return begun(
            AsyncRegistration(
                self._connection,
                self._heart,
                wanted,
                drain,
                required=required,
                handle_sigterm=handle_sigterm,
                timeout=timeout,
            )
        )

    def resolver(
        self,
        service: str,
        *,
        namespace: str = DEFAULT_NAMESPACE,
        selection: Selection = HEALTHY,
        subscriber: str | None = None,
        balancer: Balancer | None = None,
        outliers: Outliers | None = None,
        retry: RetryPolicy | None = None,
        budget: RetryBudget | None = None,
        judge: Callable[[BaseException], Failure] = judge,
        caller: str | None = None,
    ) -> AsyncResolver:
        """The instances of `service`, kept at hand; picks and calls them.

        `balancer` (default RoundRobin) chooses, `outliers` leaves out instances that keep failing,
        `retry` and `budget` say how often a failed call is made again, `judge` reads exceptions.
        `subscriber` is the id under which changes are acknowledged (default: host, process and
        chance; "": they are not, and nobody waits for this resolver).

        With `caller` (a service; "": any program) the mesh's documents say how to call: they stand
        in for `balancer`, `outliers` and `retry`, and give timeouts and shares.
        """
        if caller is not None and (balancer or outliers or retry):
            raise ValueError("with caller= documents choose balancer, outliers and retry")
        if caller is not None:
            # A policy may route to a subset, whose balancer decides what is on standby there.
            selection = replace(selection, include_standby=True)
        tools = Toolbox.make(
            balancer=balancer,
            outliers=outliers,
            retry=retry,
            budget=budget,
            judge=judge,
            random=self._connection.random,
            clock=self._connection.clock,
        )
        return begun(
            AsyncResolver(
                self._connection,
                namespace=namespace,
                service=service,
                selection=selection,
                subscriber=subscriber_name() if subscriber is None else subscriber,
                tools=tools,
                caller=caller,
            )
        )

    def watch(
        self,
        service: str = "",
        *,
        namespace: str = DEFAULT_NAMESPACE,
        selection: Selection = HEALTHY,
        after_revision: int = 0,
        subscriber: str = "",
        timeout: float | None = None,
    ) -> AsyncRegistryWatch:
        """Instances of a service, then each change, until canceled.

        Without `service`: of all services of the namespace; of all namespaces if that is "*".
        `after_revision` goes on there, if the server still can. `subscriber` is the id under which
        each update is acknowledged once it was handed out or buffered, so that writers can wait.
        """
        cursor = Cursor(
            namespace=namespace,
            service=service,
            selection=selection,
            subscriber=subscriber,
            after_revision=after_revision,
        )
        return begun(AsyncRegistryWatch(self._connection, cursor, timeout))

    async def heartbeat_stream(
        self, batches: Iterable[Sequence[int]]
    ) -> AsyncIterator[HeartbeatResult]:
        """Heartbeats by lease, batch after batch over one stream; an answer for each, in order.

        Ends with `batches`, or with the error of the member that served it: there is no failover.
        """
        connection = self._connection
        sent = await connection.logged_in()
        endpoint = connection.rotation.current
        call = connection.streamed(
            endpoint,
            operations.HEARTBEAT_STREAM,
            (pb.HeartbeatRequest(leases=leases) for leases in batches),
            kind="stream_stream",
            metadata=sent,
        )
        try:
            async for message in call:
                yield convert.heartbeat_result(message)
        except grpc.RpcError as failure:
            error = await connection.failed(failure, endpoint)
            connection.login.ended(error, sent)
            raise error from None
        finally:
            call.cancel()
