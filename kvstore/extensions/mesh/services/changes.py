"""Atomically applies and deletes mesh resources.

Each change is one compare-and-swap transaction over all resources in the request, so a change that
loses a race fails without overwriting anything. Manifests are parsed on the server, so every client
gets the same result.

`--max-txn-ops` applies only to etcd clients. Here `mesh.limits` limits the number of resources and
the Raft log limits their size.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from kvstore.api.context import ExtensionContext
from kvstore.base.fair_threads import FairExecutor
from kvstore.errors import Code, EtcdError
from kvstore.extensions.mesh.lint.warning import format_list
from kvstore.extensions.mesh.manifests.apply_plan import (
    ApplyOutcome,
    ApplyStep,
    LoadResult,
    ParsedResource,
    conflicts,
    load,
    step_of,
)
from kvstore.extensions.mesh.names import Scope, resource_key
from kvstore.extensions.mesh.services import messages
from kvstore.extensions.mesh.services.config import MeshConfigSource
from kvstore.extensions.mesh.services.kind_permissions import (
    has_later_kinds,
    slice_denial,
    without_denied,
)
from kvstore.extensions.mesh.services.permissions import (
    UserView,
    resource_not_found,
    title_of,
    view_of,
)
from kvstore.extensions.mesh.services.redaction import manifest_warnings
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.encoding import serialize
from kvstore.frontends.grpc.keys import delete_op, put_op, unchanged
from kvstore.model.names import MESH_PREFIX
from kvstore.pb import mesh_pb2 as pb
from kvstore.pb import rpc_pb2
from kvstore.store.member.indexes.key_change import StoredKey
from kvstore.store.statemachine.auth.permissions import UserPermissions

_ROUTE_KINDS: Final = ("VirtualService", "Route", "Gateway")
"""The endings of the kinds that give a gateway routes."""

type CurrentResources = Mapping[bytes, StoredKey | None]
"""The current resources by key. None means that the resource does not exist."""
type NewValues = Mapping[bytes, bytes | None]
"""The new values by key. None deletes the resource."""


class MeshChanges:
    """Handles the Apply and Delete RPCs."""

    def __init__(
        self, context: ExtensionContext, config: MeshConfigSource, threads: FairExecutor
    ) -> None:
        self._store = context.store
        self._registry = context.registry
        self._access = context.access
        self._config = config
        self._threads = threads

    async def apply(self, request: pb.ApplyRequest, call: Call) -> pb.ApplyResponse | bytes:
        loaded = await self._load(request)
        if not loaded.errors:
            loaded = await self._with_conflicts(call, loaded)
        if loaded.errors:
            return pb.ApplyResponse(
                revision=self._registry.revision,
                problems=map(messages.problem_message, loaded.problems),
            )
        loaded = await self._permitted(call, loaded, writes=not request.dry_run)
        steps: list[ApplyStep] = []

        async def decide(current: CurrentResources) -> NewValues:
            steps[:] = await self._threads.run(partial(_steps, loaded.resources, current))
            changed = [each for each in steps if each.outcome is not ApplyOutcome.UNCHANGED]
            if request.dry_run:
                return {}
            return {each.parsed.resource.key: each.parsed.value for each in changed}

        keys = [each.resource.key for each in loaded.resources]
        revision = await self._change(call, keys, decide, writes=not request.dry_run)
        view = await view_of(self._registry, self._config, self._access, call.principal)
        return await self._threads.run(lambda: _apply_response(revision, steps, loaded, view))

    async def delete(self, request: pb.DeleteRequest, call: Call) -> pb.DeleteResponse:
        namespace = messages.namespace_of(request.namespace)
        named = [resource_key(*messages.name_of(each, namespace)) for each in request.documents]
        loaded = await self._load(request, are_new=False)
        if loaded.errors:
            return pb.DeleteResponse(
                revision=self._registry.revision,
                problems=map(messages.problem_message, loaded.problems),
            )
        loaded = await self._permitted(call, loaded._replace(problems=()), writes=True)
        keys = list(dict.fromkeys([*named, *(each.resource.key for each in loaded.resources)]))
        deleted: list[bytes] = []

        async def decide(current: CurrentResources) -> NewValues:
            deleted[:] = [key for key in keys if current[key] is not None]
            for key in named:
                if current[key] is None:
                    raise resource_not_found(self._access, call.principal, self._registry, key)
            return dict.fromkeys(deleted)

        revision = await self._change(call, keys, decide)
        missing = set(keys) - set(deleted)
        return pb.DeleteResponse(
            revision=revision,
            accepted=True,
            deleted=map(messages.name_of_key, deleted),
            missing=map(messages.name_of_key, sorted(missing)),
            problems=map(messages.problem_message, loaded.problems),
        )

    # ---- helpers -------------------------------------------------------------------------------

    async def _load(self, request: Any, *, are_new: bool = True) -> LoadResult:
        scope = Scope(messages.namespace_of(request.namespace), self._config.domain)
        files = messages.files_of(request.files)
        return await self._threads.run(partial(load, files, scope, are_new=are_new))

    async def _with_conflicts(self, call: Call, loaded: LoadResult) -> LoadResult:
        """Adds the errors of routes that conflict with each other or with stored ones."""
        if not any(each.resource.kind.endswith(_ROUTE_KINDS) for each in loaded.resources):
            return loaded
        # Another team's resources must not be able to block this one's changes.
        view = await view_of(self._registry, self._config, self._access, call.principal)
        found = await self._threads.run(
            lambda: conflicts(loaded.resources, view.readable.resources, view.readable.domain)
        )
        return loaded._replace(problems=(*loaded.problems, *found))

    async def _permitted(self, call: Call, loaded: LoadResult, *, writes: bool) -> LoadResult:
        """Skips the Namespaces and EndpointSlices that the user has no permission for."""
        if not has_later_kinds(loaded):
            return loaded
        await self._registry.catch_up()
        permissions = self._access.permissions(call.principal)
        stored = dict(self._registry.table(MESH_PREFIX).by_key)
        return await self._threads.run(
            lambda: without_denied(loaded, permissions, stored, writes=writes)
        )

    async def _change(
        self,
        call: Call,
        keys: Sequence[bytes],
        decide: Callable[[CurrentResources], Awaitable[NewValues]],
        *,
        writes: bool = True,
    ) -> int:
        """Writes the values that `decide` computes from the current resources. Returns the store's
        revision.

        After a lost race, `decide` runs once more, and the call succeeds if nothing is left to
        write. Two users can therefore apply the same manifests concurrently.
        """
        before: CurrentResources | None = None
        while True:
            current = await self._read_current(call, keys, writes=writes)
            values = await decide(current)
            if not values:
                return self._registry.revision
            if before is not None:
                raise _contended(before, current)
            permissions = self._access.permissions(call.principal)
            if permissions is not None:
                await self._threads.run(partial(_check_slices, permissions, current, values))
            revision = await self._write(call, current, values)
            if revision:
                return revision
            before = current

    async def _read_current(
        self, call: Call, keys: Sequence[bytes], *, writes: bool
    ) -> CurrentResources:
        """Reads the resources linearizably. Raises unless the caller has permission for the
        change."""
        await self._registry.catch_up()
        await self._registry.wait_ready()
        for key in keys:
            self._access.permit_read(call.principal, key)
            if writes:
                self._access.permit_write(call.principal, key)
        by_key = self._registry.table(MESH_PREFIX).by_key
        return {key: by_key.get(key) for key in keys}

    async def _write(self, call: Call, current: CurrentResources, values: NewValues) -> int:
        """Writes the new values. Returns the revision, or 0 if a resource was modified
        concurrently."""
        request = await self._threads.run(partial(_transaction, current, values))
        limit = self._store.max_request_bytes
        if request.ByteSize() > limit:
            raise EtcdError(
                Code.INVALID_ARGUMENT,
                f"mesh: the resources total {request.ByteSize()} bytes, which exceeds the limit "
                f"of {limit} (--max-request-bytes); apply them in smaller batches",
            )
        response = await self._store.for_caller(call).store(request)
        return int(response.header.revision) if response.succeeded else 0


def _check_slices(
    permissions: UserPermissions, current: CurrentResources, values: NewValues
) -> None:
    """Raises unless the user may change the EndpointSlices among these values."""
    for key, new in values.items():
        if denial := slice_denial(permissions, key, current[key], new):
            message = f"mesh: cannot change {title_of(key)}: {denial}"
            raise EtcdError(Code.PERMISSION_DENIED, message)


def _transaction(current: CurrentResources, values: NewValues) -> rpc_pb2.TxnRequest:
    """Returns a transaction that writes the values only if all resources are unchanged."""
    return rpc_pb2.TxnRequest(
        compare=[unchanged(key, it.revision if it else 0) for key, it in current.items()],
        success=[delete_op(key) if it is None else put_op(key, it) for key, it in values.items()],
    )


def _apply_response(
    revision: int, steps: Iterable[ApplyStep], loaded: LoadResult, view: UserView
) -> bytes:
    """Encodes the ApplyResponse, with warnings about likely misconfigurations."""
    problems = [each for each in loaded.problems if not each.resource]
    problems += manifest_warnings(view, loaded.resources)
    return serialize(
        pb.ApplyResponse(
            revision=revision,
            accepted=True,
            documents=map(messages.applied, steps),
            problems=map(messages.problem_message, problems),
        )
    )


def _steps(resources: Iterable[ParsedResource], current: CurrentResources) -> list[ApplyStep]:
    stored = ((each, current[each.resource.key]) for each in resources)
    return [step_of(each, existing.value if existing else None) for each, existing in stored]


def _contended(before: CurrentResources, current: CurrentResources) -> EtcdError:
    """Returns the error for a conflicting change. Clients must not retry it automatically: the user
    has to review the conflict."""
    names = [title_of(key) for key, stored in current.items() if stored != before[key]]
    return EtcdError(
        Code.FAILED_PRECONDITION,
        f"mesh: {format_list(names)} was modified concurrently; nothing was applied; review the "
        "differences and try again",
    )
