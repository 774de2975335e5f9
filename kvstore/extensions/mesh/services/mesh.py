"""The Mesh service, kvstore.mesh.v1. Its handlers are imported on first use."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, NamedTuple

from kvstore.api.context import ExtensionContext
from kvstore.base.async_import import load
from kvstore.base.fair_threads import FairExecutor
from kvstore.errors import Code, EtcdError
from kvstore.extensions.mesh.services.addresses import MeshAddresses
from kvstore.extensions.mesh.services.config import MeshConfigSource
from kvstore.extensions.mesh.services.proxy_status import ProxyCollector
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.service import RpcService, rpc
from kvstore.model.names import ValidationError
from kvstore.pb import mesh_pb2 as pb

if TYPE_CHECKING:
    from kvstore.extensions.mesh.services.changes import MeshChanges
    from kvstore.extensions.mesh.services.policy_watch import MeshPolicyWatch
    from kvstore.extensions.mesh.services.queries import MeshQueries
    from kvstore.extensions.mesh.services.traffic import MeshTraffic


class _Handlers(NamedTuple):
    changes: MeshChanges
    queries: MeshQueries


class MeshApi(RpcService):
    """Passes each RPC to a lazily imported handler. Learners serve only the read-only ones."""

    path = "/kvstore.mesh.v1.Mesh/"
    error_prefix = "mesh"
    small_requests = ("ExplainRequest", "TrafficRequest", "AddressesRequest")

    def __init__(
        self, context: ExtensionContext, config: MeshConfigSource, proxies: ProxyCollector
    ) -> None:
        self._context = context
        self._registry = context.registry
        self._access = context.access
        self._config = config
        self._proxies = proxies
        self._handlers: _Handlers | None = None
        self._policy_watch: MeshPolicyWatch | None = None
        self._traffic: MeshTraffic | None = None
        self._addresses = MeshAddresses(context)

    @rpc("Apply")
    async def _apply(self, request: pb.ApplyRequest, call: Call) -> pb.ApplyResponse | bytes:
        handlers = await self._handlers_for(call)
        return await handlers.changes.apply(request, call)

    @rpc("Delete")
    async def _delete(self, request: pb.DeleteRequest, call: Call) -> pb.DeleteResponse:
        handlers = await self._handlers_for(call)
        return await handlers.changes.delete(request, call)

    @rpc("Get", learner=True)
    async def _get(self, request: pb.GetRequest, call: Call) -> pb.GetResponse:
        handlers = await self._handlers_for(call)
        return await handlers.queries.get(request, call)

    @rpc("Lint", learner=True)
    async def _lint(self, request: pb.LintRequest, call: Call) -> pb.LintResponse:
        handlers = await self._handlers_for(call)
        return await handlers.queries.lint(request, call)

    @rpc("Explain", learner=True)
    async def _explain(self, request: pb.ExplainRequest, call: Call) -> pb.ExplainResponse:
        handlers = await self._handlers_for(call)
        return await handlers.queries.explain(request, call)

    @rpc("GetTraffic", learner=True)
    async def _get_traffic(self, request: pb.TrafficRequest, call: Call) -> pb.TrafficResponse:
        self._require_user(call)
        if self._traffic is None:
            await load("kvstore.extensions.mesh.services.traffic")
            from kvstore.extensions.mesh.services.traffic import MeshTraffic

            self._traffic = self._traffic or MeshTraffic(self._context)
        return await self._traffic.traffic(request, call)

    @rpc("AllocateAddresses")
    async def _allocate_addresses(
        self, request: pb.AddressesRequest, call: Call
    ) -> pb.AddressesResponse:
        self._require_user(call)
        return await self._addresses.addresses(request, call)

    @rpc("Follow", learner=True)
    async def _follow(self, request: pb.FollowRequest, call: Call) -> AsyncIterator[bytes]:
        if self._policy_watch is None:
            await load("kvstore.extensions.mesh.services.policy_watch")
            from kvstore.extensions.mesh.services.policy_watch import MeshPolicyWatch

            self._policy_watch = self._policy_watch or MeshPolicyWatch(
                self._access, self._registry, self._config
            )
        self._access.require_user(call.principal)
        # No quota rejects the stream, because its client would then send requests without a policy.
        remove_watch = self._access.limits_of(call.principal).count_watch()
        try:
            async for message in self._policy_watch.watch(request, call):
                yield message
        except ValidationError as error:
            raise EtcdError(Code.INVALID_ARGUMENT, f"mesh: {error}") from None
        finally:
            remove_watch()

    async def _handlers_for(self, call: Call) -> _Handlers:
        """Returns the handlers, loading them on first use. Raises unless the caller is a user."""
        if self._handlers is None:
            await load("kvstore.extensions.mesh.services.changes")
            await load("kvstore.extensions.mesh.services.queries")
            self._handlers = self._handlers or self._create_handlers()
        self._require_user(call)
        return self._handlers

    def _require_user(self, call: Call) -> None:
        self._access.permissions(call.principal)  # raises for an outdated JWT or an unknown user
        self._access.require_user(call.principal)

    def _create_handlers(self) -> _Handlers:
        from kvstore.extensions.mesh.services.changes import MeshChanges
        from kvstore.extensions.mesh.services.queries import MeshQueries

        # Concurrent jobs would only slow down each other and the event loop. The queue is limited
        # because each waiting job holds a request of up to 2 MB.
        threads = FairExecutor(concurrency=1, waiting_per_source_max=32)
        return _Handlers(
            MeshChanges(self._context, self._config, threads),
            MeshQueries(self._access, self._registry, self._config, self._proxies, threads),
        )
