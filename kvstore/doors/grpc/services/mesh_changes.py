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
from typing import Any, TypeAlias, TypeVar

from kvstore.base.fair_threads import Turns
from kvstore.doors.grpc.call import Call
from kvstore.doors.grpc.documents import Documents
from kvstore.doors.grpc.encoding import encoded
from kvstore.doors.grpc.keys import Keys, deleting, putting, unchanged
from kvstore.doors.grpc.services import mesh_messages as messages
from kvstore.doors.grpc.services.mesh_later_kinds import (
    has_later_kinds,
    slice_denial,
    without_denied,
)
from kvstore.doors.grpc.services.mesh_rights import (
    Readable,
    no_document,
    readable_by,
    title_of,
)
from kvstore.errors import Code, EtcdError
from kvstore.mesh.applying import Loaded, Outcome, Step, Written, load, step_of, warnings
from kvstore.mesh.lint.advice import listed
from kvstore.mesh.names import Scope, document_key
from kvstore.pb import mesh_pb2 as pb
from kvstore.pb import rpc_pb2
from kvstore.registry.catalog import Catalog
from kvstore.registry.catalog_tables import Stored
from kvstore.store.node.node import Node
from kvstore.store.node.users import Rights

__all__ = ("MeshChanges",)

AnswerT = TypeVar("AnswerT", bound=Any)
Now: TypeAlias = Mapping[bytes, Stored | None]
"""The current resources by key. None means that the resource does not exist."""
Values: TypeAlias = Mapping[bytes, bytes | None]
"""The new values by key. None deletes the resource."""


class MeshChanges:
    """Handles the Apply and Delete RPCs."""

    def __init__(self, node: Node, catalog: Catalog, documents: Documents, threads: Turns) -> None:
        self._node = node
        self._catalog = catalog
        self._documents = documents
        self._threads = threads

    async def apply(self, request: pb.ApplyRequest, call: Call) -> pb.ApplyResponse | bytes:
        loaded = await self._load(request)
        if loaded.mistakes:
            return self._refused(pb.ApplyResponse(), loaded)
        loaded = await self._permitted(call, loaded, writes=not request.dry_run)
        steps: list[Step] = []

        async def decide(now: Now) -> Values:
            steps[:] = await self._threads.run(partial(_steps, loaded.documents, now))
            changed = [each for each in steps if each.outcome is not Outcome.UNCHANGED]
            if request.dry_run:
                return {}
            return {each.written.document.key: each.written.value for each in changed}

        keys = [each.document.key for each in loaded.documents]
        revision = await self._change(call, keys, decide, writes=not request.dry_run)
        seen = await readable_by(self._catalog, self._documents, self._node.users, call.asker)
        return await self._threads.run(lambda: _answer(revision, steps, loaded, seen))

    async def delete(self, request: pb.DeleteRequest, call: Call) -> pb.DeleteResponse:
        namespace = messages.namespace_of(request.namespace)
        named = [document_key(*messages.name_of(each, namespace)) for each in request.documents]
        loaded = await self._load(request, are_new=False)
        if loaded.mistakes:
            return self._refused(pb.DeleteResponse(), loaded)
        loaded = await self._permitted(call, loaded._replace(problems=()), writes=True)
        keys = list(dict.fromkeys([*named, *(each.document.key for each in loaded.documents)]))
        gone: list[bytes] = []

        async def decide(now: Now) -> Values:
            gone[:] = [key for key in keys if now[key] is not None]
            for key in named:
                if now[key] is None:
                    raise no_document(self._node.users, call.asker, self._catalog, key)
            return dict.fromkeys(gone)

        revision = await self._change(call, keys, decide)
        missing = set(keys) - set(gone)
        return pb.DeleteResponse(
            revision=revision,
            accepted=True,
            deleted=map(messages.name_of_key, gone),
            missing=map(messages.name_of_key, sorted(missing)),
            problems=map(messages.problem_message, loaded.problems),
        )

    # ---- helpers -------------------------------------------------------------------------------

    async def _load(self, request: Any, *, are_new: bool = True) -> Loaded:
        scope = Scope(messages.namespace_of(request.namespace), self._documents.domain)
        files = messages.files_of(request.files)
        return await self._threads.run(partial(load, files, scope, are_new=are_new))

    async def _permitted(self, call: Call, loaded: Loaded, *, writes: bool) -> Loaded:
        """Skips the Namespaces and EndpointSlices that the user has no permission for."""
        if not has_later_kinds(loaded):
            return loaded
        await self._catalog.catch_up()
        auth = self._node.users.state
        rights = auth.rights(call.asker) if auth.enabled else None
        stored = dict(self._catalog.documents.by_key)
        return await self._threads.run(
            lambda: without_denied(loaded, rights, stored, writes=writes)
        )

    def _refused(self, answer: AnswerT, loaded: Loaded) -> AnswerT:
        """Fills in the response for manifests that failed validation."""
        answer.revision = self._catalog.revision
        answer.problems.extend(map(messages.problem_message, loaded.problems))
        return answer

    async def _change(
        self,
        call: Call,
        keys: Sequence[bytes],
        decide: Callable[[Now], Awaitable[Values]],
        *,
        writes: bool = True,
    ) -> int:
        """Writes the values that `decide` computes from the current resources. Returns the store's
        revision.

        After a lost race, `decide` runs once more, and the call succeeds if nothing is left to
        write. Two users can therefore apply the same manifests concurrently.
        """
        before: Now | None = None
        while True:
            now = await self._now(call, keys, writes=writes)
            values = await decide(now)
            if not values:
                return self._catalog.revision
            if before is not None:
                raise _contended(before, now)
            await self._permit_slices(call, now, values)
            revision = await self._write(call, now, values)
            if revision:
                return revision
            before = now

    async def _now(self, call: Call, keys: Sequence[bytes], *, writes: bool) -> Now:
        """Reads the resources linearizably. Raises unless the caller has permission for the
        change."""
        await self._node.linearize()
        await self._catalog.wait_ready()
        await self._catalog.wait_in_step()
        users = self._node.users
        for key in keys:
            users.permit_range(call.asker, key, b"")
            if writes:
                users.permit_writing(call.asker, key)
        by_key = self._catalog.documents.by_key
        return {key: by_key.get(key) for key in keys}

    async def _permit_slices(self, call: Call, now: Now, values: Values) -> None:
        """Raises unless the user may change the EndpointSlices among these values."""
        auth = self._node.users.state
        rights = auth.rights(call.asker) if auth.enabled else None
        if rights is not None:
            await self._threads.run(partial(_check_slices, rights, now, values))

    async def _write(self, call: Call, now: Now, values: Values) -> int:
        """Writes the new values. Returns the revision, or 0 if a resource was modified
        concurrently."""
        request = await self._threads.run(partial(_transaction, now, values))
        most = self._node.config.max_request_bytes
        if request.ByteSize() > most:
            raise EtcdError(
                Code.INVALID_ARGUMENT,
                f"mesh: the resources total {request.ByteSize()} bytes, which exceeds the limit "
                f"of {most} (--max-request-bytes); apply them in smaller batches",
            )
        answer = await Keys(self._node, call).store(request)
        return int(answer.header.revision) if answer.succeeded else 0


def _check_slices(rights: Rights, now: Now, values: Values) -> None:
    for key, new in values.items():
        if denial := slice_denial(rights, key, now[key], new):
            message = f"mesh: cannot change {title_of(key)}: {denial}"
            raise EtcdError(Code.PERMISSION_DENIED, message)


def _transaction(now: Now, values: Values) -> rpc_pb2.TxnRequest:
    """Returns a transaction that writes the values only if all resources are unchanged."""
    return rpc_pb2.TxnRequest(
        compare=[unchanged(key, it.revision if it else 0) for key, it in now.items()],
        success=[deleting(key) if it is None else putting(key, it) for key, it in values.items()],
    )


def _answer(revision: int, steps: Iterable[Step], loaded: Loaded, seen: Readable) -> bytes:
    """Encodes the ApplyResponse, with warnings about likely misconfigurations."""
    problems = [each for each in loaded.problems if not each.document]
    problems += warnings(loaded.documents, seen.documents, seen.views(), seen.domain)
    return encoded(
        pb.ApplyResponse(
            revision=revision,
            accepted=True,
            documents=map(messages.applied, steps),
            problems=map(messages.problem_message, problems),
        )
    )


def _steps(documents: Iterable[Written], now: Now) -> list[Step]:
    stored = ((each, now[each.document.key]) for each in documents)
    return [step_of(each, found.value if found else None) for each, found in stored]


def _contended(before: Now, now: Now) -> EtcdError:
    """Returns the error for a conflicting change. Clients must not retry it automatically: the user
    has to review the conflict."""
    names = [title_of(key) for key, stored in now.items() if stored != before[key]]
    return EtcdError(
        Code.FAILED_PRECONDITION,
        f"mesh: {listed(names)} was modified concurrently; nothing was applied; review the "
        "differences and try again",
    )
