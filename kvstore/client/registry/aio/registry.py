"""`client.registry` of the asyncio client."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import replace

import grpc

from kvstore.client.aio.connection import AsyncConnection, as_method
from kvstore.client.aio.platform import auto_start
from kvstore.client.base import ClientBase, connection_of
from kvstore.client.registry import convert, operations
from kvstore.client.registry.aio.registration import AsyncHeartbeater, AsyncRegistration
from kvstore.client.registry.aio.resolver import AsyncResolver
from kvstore.client.registry.aio.watch import AsyncRegistryWatch
from kvstore.client.registry.balancers import Balancer
from kvstore.client.registry.failures import Failure, judge
from kvstore.client.registry.limits import DRAIN_S
from kvstore.client.registry.outliers import Outliers
from kvstore.client.registry.registration import desired_instance
from kvstore.client.registry.resolving import ResolverOptions, subscriber_name
from kvstore.client.registry.results import HeartbeatResult
from kvstore.client.registry.retries import RetryBudget, RetryPolicy
from kvstore.client.registry.stream import Cursor
from kvstore.client.registry.values import DEFAULT_NAMESPACE, HEALTHY, Check, Selection, Status
from kvstore.pb import registry_pb2 as pb

__all__ = ("AsyncRegistry",)


class AsyncRegistry:
    """A client for the service registry that can be shared between tasks."""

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
        self._heartbeater = AsyncHeartbeater(self._connection)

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
        owner_token: str = "",
        timeout: float | None = None,
    ) -> AsyncRegistration:
        """Registers an instance of a service and keeps it registered.

        Heartbeats are sent in the background, and the instance is registered again if the registry
        loses it. Example: `async with client.registry.register("payment", port=8080): ...`.

        Args:
            service: Name of the service.
            port: The instance's only port. Set either this or `ports`.
            ports: Ports by name, starting with the main port.
            address: Address to advertise. Defaults to the local address from which the cluster is
                reached.
            id: Instance ID. Defaults to the service name with a random suffix.
            namespace: Namespace of the service.
            ttl: Seconds without a heartbeat after which the instance is marked DOWN.
            grace: Further seconds after which it is removed.
            drain: Maximum seconds to wait for subscribers during shutdown.
            tags: Tags that clients can filter by.
            zone: Availability zone of the instance.
            region: Region of the instance.
            version: Version of the application.
            weight: Relative share of traffic.
            metadata: Arbitrary string attributes.
            status: Initial status.
            checks: Health checks for the cluster to run.
            handle_sigterm: On SIGTERM, deregister and wait up to `drain` seconds for subscribers,
                then pass the signal to the previous handler. Requires the main thread.
            required: If false, a failed registration is retried in the background instead of
                raising, unless the request is invalid or the client is closed.
            owner_token: Lets several processes keep one instance registered, if they pass the same
                token, ID, address and ports. At most 64 characters. Defaults to a random token.
            timeout: Timeout of the first request in seconds. Defaults to the client's timeout.

        Returns:
            The registration. Used as a context manager, it is deregistered on exit.

        Raises:
            ValueError: The ports, `ttl` or `drain` are invalid, or the local address cannot be
                detected.
            InvalidRequestError: The server rejected the instance as invalid.

        With asyncio, await the result or enter it to register the instance.
        """
        desired = desired_instance(
            service,
            endpoint=None,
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
        return auto_start(
            AsyncRegistration(
                self._connection,
                self._heartbeater,
                desired,
                drain,
                required=required,
                handle_sigterm=handle_sigterm,
                timeout=timeout,
                owner_token=owner_token,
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
        """Creates a resolver, which caches a service's instances and balances requests over them.

        Args:
            service: Name of the service.
            namespace: Namespace of the service.
            selection: Filter for the instances. Defaults to all healthy instances.
            subscriber: ID under which changes are acknowledged. Defaults to the host name, process
                ID and a random suffix. If empty, draining instances do not wait for this resolver.
            balancer: Load balancing algorithm. Defaults to `RoundRobin`.
            outliers: Outlier detection, which ejects instances that keep failing.
            retry: Default retry policy for `call`.
            budget: Limit on retries as a fraction of all calls.
            judge: Function that classifies the exceptions of calls.
            caller: Name of the calling service, or "" for any caller. If set, mesh policies
                determine load balancing, outlier detection, retries, timeouts and traffic
                splitting.

        Returns:
            The resolver. Close it when done, or use it as a context manager.

        Raises:
            ValueError: `caller` is combined with `balancer`, `outliers` or `retry`.
        """
        if caller is not None and (balancer or outliers or retry):
            raise ValueError(
                "caller= cannot be combined with balancer, outliers or retry, because mesh "
                "policies configure them"
            )
        if caller is not None:
            # A policy may route to a subset, whose balancer decides what is on standby there.
            selection = replace(selection, include_standby=True)
        options = ResolverOptions.make(
            balancer=balancer,
            outliers=outliers,
            retry=retry,
            budget=budget,
            judge=judge,
            random=self._connection.random,
            clock=self._connection.clock,
        )
        return auto_start(
            AsyncResolver(
                self._connection,
                namespace=namespace,
                service=service,
                selection=selection,
                subscriber=subscriber_name() if subscriber is None else subscriber,
                tools=options,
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
        """Watches the instances of a service: first a snapshot, then each change.

        Args:
            service: Name of the service, or empty for all services in the namespace.
            namespace: Namespace to watch, or "*" for all namespaces.
            selection: Filter for the instances. Defaults to all healthy instances.
            after_revision: Resume after this revision if the server still can, instead of starting
                with a snapshot.
            subscriber: If set, each update is acknowledged under this ID once it is buffered, so
                that writers can wait for it.
            timeout: Seconds to wait for the first update. Defaults to the client's timeout.

        Returns:
            An iterator over `Update` objects. Cancel it, or use it as a context manager.
        """
        cursor = Cursor(
            namespace=namespace,
            service=service,
            selection=selection,
            subscriber=subscriber,
            after_revision=after_revision,
        )
        return auto_start(AsyncRegistryWatch(self._connection, cursor, timeout))

    async def heartbeat_stream(
        self, batches: Iterable[Sequence[int]]
    ) -> AsyncIterator[HeartbeatResult]:
        """Sends batches of heartbeats over a single stream, without failover.

        Args:
            batches: Batches of lease IDs. The stream closes when they are exhausted.

        Yields:
            One result per batch, in order.

        Raises:
            KvError: The stream failed.
        """
        connection = self._connection
        sent_metadata = await connection.ensure_logged_in()
        endpoint = connection.rotation.current
        call = connection.open_stream(
            endpoint,
            operations.HEARTBEAT_STREAM,
            (pb.HeartbeatRequest(leases=leases) for leases in batches),
            kind="stream_stream",
            metadata=sent_metadata,
        )
        try:
            async for message in call:
                yield convert.heartbeat_result(message)
        except grpc.RpcError as failure:
            error = await connection.handle_failure(failure, endpoint)
            connection.login.handle_stale_token(error, sent_metadata)
            raise error from None
        finally:
            call.cancel()
