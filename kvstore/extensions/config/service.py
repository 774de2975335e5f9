"""The Config service."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from kvstore.base.result_meter import reserve_for_task
from kvstore.errors import EtcdError
from kvstore.extensions.config import limits
from kvstore.extensions.config.applier import Applier
from kvstore.extensions.config.history import History
from kvstore.extensions.config.plan import add_changes
from kvstore.extensions.config.retention import VersionIndex
from kvstore.extensions.config.scope import Scope, invalid
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.service import LargeRequest, RpcService, rpc
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.model.user_keys import quoted
from kvstore.pb import config_pb2 as pb
from kvstore.pb.rpc_pb2 import TxnRequest, TxnResponse

if TYPE_CHECKING:
    from kvstore.api.context import ExtensionContext


class ConfigService(RpcService):
    """Implements kvstore.config.v1.Config."""

    path = "/kvstore.config.v1.Config/"
    large_requests = (LargeRequest("Apply", limits.SIZE_FACTOR, 2 * limits.KEYS_MAX),)

    def __init__(self, context: ExtensionContext, reserved: Sequence[bytes]) -> None:
        """`reserved` has the prefixes of the keys that kvstore and its other APIs own."""
        self._context = context
        self._store = context.store
        self._reserved = reserved
        self._index = VersionIndex(context)
        self._clients: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._slots = asyncio.Semaphore(limits.CONCURRENT_REQUESTS)

    def _scope(self, prefix: bytes) -> Scope:
        return Scope(prefix, self._reserved, self._store.max_request_bytes)

    def _permit_read(self, scope: Scope, call: Call) -> None:
        scope.permit(self._context.access.permissions(call.principal))

    @asynccontextmanager
    async def _turn(self, call: Call) -> AsyncIterator[None]:
        """Waits until a request may handle a whole configuration. A client gets one turn at a
        time, so that its other requests do not delay anyone else."""
        client = call.peer if call.principal is None else call.principal.user
        async with self._clients.setdefault(client, asyncio.Lock()), self._slots:
            size_bytes = limits.SIZE_FACTOR * self._store.max_request_bytes
            await reserve_for_task(limits.MEMORY_FACTOR * size_bytes, call.peer)
            yield

    @rpc("Export")
    async def export(self, request: pb.ExportRequest, call: Call) -> pb.ExportResponse:
        """Returns the configuration keys of a prefix."""
        scope = self._scope(request.prefix)
        async with self._turn(call):
            await self._store.linearize()
            self._permit_read(scope, call)
            contents = await scope.read(self._store, self._store.revision)
            response = pb.ExportResponse(revision=contents.revision)
            async for name, value in time_sliced(contents.values.items()):
                response.entries.add(name=name, value=value)
        return response

    @rpc("Apply")
    async def apply(self, request: pb.ApplyRequest, call: Call) -> pb.ApplyResponse:
        """Writes the keys of a request in one revision."""
        scope = self._scope(request.prefix)
        scope.check_size(len(request.entries), 0)
        applier = Applier(self._context, self._index, scope, call.principal, request.options)
        async with self._turn(call):
            values: dict[bytes, bytes] = {}
            async for entry in time_sliced(request.entries):
                if (name := entry.name) in values:
                    raise invalid(f"the request has the key {quoted(name)} twice")
                values[name] = entry.value
            return pb.ApplyResponse(result=await applier.apply(values, prune=request.prune))

    @rpc("Rollback")
    async def rollback(self, request: pb.RollbackRequest, call: Call) -> pb.RollbackResponse:
        """Writes the keys of an earlier version in one revision."""
        scope = self._scope(request.prefix)
        applier = Applier(self._context, self._index, scope, call.principal, request.options)
        async with self._turn(call):
            number = request.number if request.HasField("number") else None
            return pb.RollbackResponse(result=await applier.rollback(number))

    @rpc("ListVersions")
    async def list_versions(
        self, request: pb.ListVersionsRequest, call: Call
    ) -> pb.ListVersionsResponse:
        """Returns the versions of a prefix, newest first."""
        scope = self._scope(request.prefix)
        _, versions = await History(self._store, scope.prefix).versions()
        self._permit_read(scope, call)
        return pb.ListVersionsResponse(versions=reversed(versions))

    @rpc("GetVersion")
    async def get_version(self, request: pb.GetVersionRequest, call: Call) -> pb.GetVersionResponse:
        """Returns a version with its changes."""
        scope = self._scope(request.prefix)
        history = History(self._store, scope.prefix)
        async with self._turn(call):
            revision, versions = await history.versions()
            self._permit_read(scope, call)
            matches = [each for each in versions if request.number in (0, each.number)]
            if not matches:
                raise history.not_found(versions, request.number)
            response = pb.GetVersionResponse(version=matches[-1])
            before = await history.undo(response.version.number, revision)
            after = await history.values(response.version.number, revision)
            await add_changes(response, before, before, after)
        return response

    @rpc("ListPrefixes")
    async def list_prefixes(self, _: pb.ListPrefixesRequest, call: Call) -> pb.ListPrefixesResponse:
        """Returns the prefixes that the caller may read, each with its latest version."""
        response = pb.ListPrefixesResponse()
        async with self._turn(call):
            await self._store.linearize()
            await self._index.wait_ready()
            permissions = self._context.access.permissions(call.principal)
            async for prefix in time_sliced(sorted(self._index.histories)):
                with suppress(EtcdError):  # A flag may have reserved the prefix since.
                    if not self._scope(prefix).is_readable(permissions):
                        continue
                    if (latest := self._index.latest(prefix)) is not None:
                        response.prefixes.add(prefix=prefix, latest=latest)
        return response

    @rpc("DeleteHistory")
    async def delete_history(
        self, request: pb.DeleteHistoryRequest, call: Call
    ) -> pb.DeleteHistoryResponse:
        """Deletes all versions of a prefix."""
        txn = TxnRequest()
        History(self._store, self._scope(request.prefix).prefix).delete(txn)
        response = TxnResponse.FromString((await self._store.write(txn, call.principal)).body)
        return pb.DeleteHistoryResponse(deleted=response.responses[0].response_delete_range.deleted)
