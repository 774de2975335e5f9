"""The Mesh service, kvstore.mesh.v1. Its handlers are imported on first use."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from kvstore.base.async_import import load
from kvstore.base.fair_threads import FairExecutor
from kvstore.errors import Code, EtcdError
from kvstore.extensions.mesh.services.config import MeshConfigSource
from kvstore.extensions.mesh.services.proxy_status import ProxyCollector
from kvstore.frontends.grpc.call import Call, MethodTable
from kvstore.frontends.grpc.interceptors import Interceptors
from kvstore.frontends.grpc.service import GrpcService, RpcHandler, rpc
from kvstore.model.names import ValidationError
from kvstore.pb import mesh_pb2 as pb
from kvstore.registry.service import RegistryService

if TYPE_CHECKING:
    from kvstore.extensions.mesh.services.policy_watch import MeshPolicyWatch


class MeshComponents(NamedTuple):
    """What the mesh's front ends share. It is in `GrpcApi.parts`."""

    config: MeshConfigSource
    proxies: ProxyCollector


class MeshApi(GrpcService):
    """Dispatches each RPC by name to a lazily imported handler."""

    path = "/kvstore.mesh.v1.Mesh/"
    error_prefix = "mesh"
    small_requests = ("ExplainRequest",)

    def __init__(
        self,
        registry: RegistryService,
        interceptors: Interceptors,
        config: MeshConfigSource,
        proxies: ProxyCollector,
    ) -> None:
        super().__init__(registry.member, interceptors)
        self._catalog = registry.catalog
        self._config = config
        self._proxies = proxies
        self._handlers: dict[str, RpcHandler] | None = None
        self._policy_watch: MeshPolicyWatch | None = None

    def register(self, table: MethodTable) -> None:
        """Registers the service's methods. Learners serve only the read-only ones."""
        super().register(table)
        for name, reads in (
            ("Apply", False),
            ("Get", True),
            ("Delete", False),
            ("Lint", True),
            ("Explain", True),
        ):
            self._add(table, name, partial(self._dispatch, name), learner=reads)

    @rpc("Follow", learner=True)
    async def _follow(self, request: pb.FollowRequest, call: Call) -> AsyncIterator[bytes]:
        if self._policy_watch is None:
            await load("kvstore.extensions.mesh.services.policy_watch")
            from kvstore.extensions.mesh.services.policy_watch import MeshPolicyWatch

            self._policy_watch = self._policy_watch or MeshPolicyWatch(
                self._member.users, self._catalog, self._config
            )
        self._interceptors.require_user(call.principal)
        try:
            async for message in self._policy_watch.watch(request, call):
                yield message
        except ValidationError as error:
            raise EtcdError(Code.INVALID_ARGUMENT, f"mesh: {error}") from None

    async def _dispatch(self, name: str, request: Any, call: Call) -> Any:
        if self._handlers is None:
            await load("kvstore.extensions.mesh.services.changes")
            await load("kvstore.extensions.mesh.services.queries")
            self._handlers = self._create_handlers()
        await self._interceptors.require_valid_user(call.principal)
        return await self._handlers[name](request, call)

    def _create_handlers(self) -> dict[str, RpcHandler]:
        from kvstore.extensions.mesh.services.changes import MeshChanges
        from kvstore.extensions.mesh.services.queries import MeshQueries

        member, catalog = self._member, self._catalog
        # Concurrent jobs would only slow down each other and the event loop. The queue is limited
        # because each waiting job holds a request of up to 2 MB.
        threads = FairExecutor(concurrency=1, waiting_per_source_max=32)
        changes = MeshChanges(member, catalog, self._config, threads)
        queries = MeshQueries(member.users, catalog, self._config, self._proxies, threads)
        return {
            "Apply": changes.apply,
            "Delete": changes.delete,
            "Get": queries.get,
            "Lint": queries.lint,
            "Explain": queries.explain,
        }
