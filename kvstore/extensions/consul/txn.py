"""Handler for `/v1/txn`: atomic operations on keys, nodes, services and checks."""

from __future__ import annotations

import asyncio
import binascii
import json
from collections.abc import Iterable, Iterator, Sequence
from heapq import merge
from http import HTTPStatus
from itertools import starmap
from operator import itemgetter
from typing import Any, Final

from kvstore.api.context import ExtensionContext
from kvstore.base.audit_notes import note_change, note_retry
from kvstore.base.bounded_cache import BoundedCache
from kvstore.errors import Code, EtcdError, detach, lacks_space
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.acl.access import Authorizer
from kvstore.extensions.consul.catalog import operations as catalog_operations
from kvstore.extensions.consul.catalog.nodes import ConsulNode
from kvstore.extensions.consul.catalog.operations import (
    ObjectOperation,
    OwnerChange,
    PendingCatalog,
    ResultBuilder,
    catalog_service,
)
from kvstore.extensions.consul.catalog.registration import Registrar
from kvstore.extensions.consul.catalog.view import ConsulView
from kvstore.extensions.consul.http.body_fields import TXN_CHECK, TXN_NODE, TXN_SERVICE, read
from kvstore.extensions.consul.http.consistency import may_be_stale
from kvstore.extensions.consul.http.request import ConsulRequest
from kvstore.extensions.consul.http.response import (
    ConsulResult,
    bytes_of,
    json_body,
    leader_fields,
    to_api_error,
)
from kvstore.extensions.consul.kv.operations import (
    READING,
    DeniedError,
    InvalidOperationError,
    KvOperation,
    KvOutcome,
    PreconditionError,
)
from kvstore.extensions.consul.kv.store import KeyStore
from kvstore.extensions.consul.model.services import instance_of, service_name_of
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.half_close import rule_out_disconnect
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.model.instances import Instance
from kvstore.model.names import ValidationError, instance_key, node_key
from kvstore.pb.rpc_pb2 import TxnRequest
from kvstore.registry.authorization import PRINCIPAL
from kvstore.registry.catalog_entries import CatalogEntry
from kvstore.store.statemachine.auth.acl import Access

_PART_BYTES: Final = 2048
_REPEATED_BODY_BYTES_MAX: Final = 1024
_REPEATED_READS_MAX: Final = 16 * 1024
"""The size of a read-only transaction that is kept in parsed form, and their total operations."""
_FAILED: Final = "Failed to parse body"
_READS_BODY: Final = (
    b'{"Results":[{"KV":%b}],"Errors":null,"Index":%d,"LastContact":0,"KnownLeader":true}'
)
_OBJECTS: Final = {"Node": TXN_NODE, "Service": TXN_SERVICE, "Check": TXN_CHECK}
_NAMES: Final = {
    spelling: name
    for name in (*_OBJECTS, "KV", "Verb", "Key", "Value", "Flags", "Index", "Session")
    for spelling in (name, name.lower())
}


class TxnEndpoint:
    """The `/v1/txn` endpoint."""

    def __init__(self, context: ExtensionContext, key_store: KeyStore, view: ConsulView) -> None:
        self._context = context
        self._member = context.member
        self._store = context.store
        self._access = context.access
        self._key_store = key_store
        self._view = view
        self._reads: BoundedCache[bytes, list[KvOperation]] = BoundedCache(
            size_max=_REPEATED_READS_MAX, size_of=len
        )
        """Read-only transactions by their body, because clients poll with the same ones."""
        self.routes = {("PUT", "txn"): self.run}

    async def run(self, req: ConsulRequest, *, may_retry: bool = True) -> ConsulResult:
        """Runs the operations. If any fails, responds with 409 and all errors."""
        text = await req.body()
        operations: Sequence[KvOperation | ObjectOperation]
        if (reads := self._reads.get(text)) is not None:
            operations = reads
        else:
            operations = await _parse(req, text)
            reads = _only_reads(operations)
            if reads and len(text) <= _REPEATED_BODY_BYTES_MAX:
                self._reads.put(text, reads)
        if not operations:
            return ConsulResult({"Results": [], "Errors": None})
        stale = may_be_stale(self._member, req.max_stale_s)
        caught_up = bool(reads) and await self._key_store.prepare_reads(reads, stale=stale)
        if caught_up and not req.is_still_authorized:
            await req.authenticate(self._access)
        is_compact = caught_up and not req.has("pretty") and self._member.leader_id != 0
        if is_compact and (rows := self._key_store.indexed_reads(reads)):
            return ConsulResult(body=_READS_BODY % (b'},{"KV":'.join(rows), self._store.revision))
        return await self._evaluate(req, operations, caught_up, may_retry)

    async def _evaluate(
        self,
        req: ConsulRequest,
        operations: Sequence[KvOperation | ObjectOperation],
        caught_up: bool,
        may_retry: bool,
    ) -> ConsulResult:
        """Runs any operations. A denial is one of the errors in a 409 response, so one by an
        outdated authentication state is retried here."""
        auth = self._access.state
        keys = [(at, each) for at, each in enumerate(operations) if isinstance(each, KvOperation)]
        if any(each.verb == "lock" for _, each in keys):
            await rule_out_disconnect(req.request)
        others = [
            (at, each) for at, each in enumerate(operations) if isinstance(each, ObjectOperation)
        ]
        for _, each in others:
            note_change(
                action=each.verb,
                node=each.node,
                object=each.kind.lower(),
                object_id=each.id,
                address=each.fields.get("Address"),
                port=each.fields.get("Port"),
                check_status=each.fields.get("Status"),
            )
        catalog_ops = CatalogOperations(self._context, self._view, others) if others else None
        revision, outcome = await self._commit([each for _, each in keys], catalog_ops, caught_up)
        failed = [(keys[position][0], reason) for position, reason in outcome.errors]
        objects: list[tuple[int, Any]] = []
        if catalog_ops is not None:
            failed += catalog_ops.errors
            builders, catalog_ops.results = catalog_ops.results, []  # breaks a reference cycle
            if not failed:
                objects = [
                    (position, build_result(revision)) for position, build_result in builders
                ]
                await catalog_ops.finish()
        denied = any(isinstance(reason, DeniedError) for _, reason in failed)
        if denied and may_retry and await self._access.is_outdated(auth):
            note_retry()
            return await self.run(req, may_retry=False)
        if failed:
            errors = [
                {"OpIndex": at, "What": str(reason)}
                for at, reason in sorted(failed, key=itemgetter(0))
            ]
            return ConsulResult({"Results": None, "Errors": errors}, status=HTTPStatus.CONFLICT)
        entries = _drained(outcome.results)
        # Compiled, a generator expression would build all of them at once.
        pairs = starmap(
            lambda at, entry, value: (
                keys[at][0],
                {"KV": entry.to_json(with_value=value, revision=revision)},
            ),
            entries,
        )
        fields: dict[str, Any] = {"Results": [], "Errors": None}
        if all(each.verb in READING for each in operations):
            fields |= {"Index": revision, **leader_fields(self._member)}
        if not (outcome.results or objects):
            return ConsulResult(fields)
        results = merge(pairs, objects, key=itemgetter(0))
        return ConsulResult(body=await _body(fields, results, pretty=req.has("pretty")))

    async def _commit(
        self, keys: list[KvOperation], catalog_ops: CatalogOperations | None, caught_up: bool
    ) -> tuple[int, KvOutcome]:
        """Like `KeyStore.change`, but a single check can change its status without space."""
        while True:
            try:
                return await self._key_store.change(keys, catalog_ops, caught_up=caught_up)
            except EtcdError as error:
                updates_check = catalog_ops is not None and catalog_ops.check_owner is not None
                if keys or not (updates_check and lacks_space(error)):
                    raise
                detach(error)
            assert catalog_ops is not None
            if revision := await catalog_ops.write_check_owner():
                return revision, KvOutcome([], [])


async def _parse(req: ConsulRequest, text: bytes) -> list[KvOperation | ObjectOperation]:
    """Returns the operations of a request whose body is `text`."""
    body = await req.json(_FAILED)
    if len(text) <= limits.TXN_INLINE_BYTES_MAX:
        return read_operations(body)
    items = time_sliced(_operation_list(body))
    return [each async for item in items for each in read_operations([item])]


def _only_reads(operations: Sequence[KvOperation | ObjectOperation]) -> list[KvOperation]:
    """Returns the operations if all of them read keys, and otherwise an empty list."""
    reads = [op for op in operations if isinstance(op, KvOperation) and op.verb in READING]
    return reads if len(reads) == len(operations) else []


async def _body(
    fields: dict[str, Any], results: Iterable[tuple[int, Any]], *, pretty: bool
) -> bytes:
    """Serializes a response, yielding to the event loop between its results."""
    head, tail = json_body(fields | {"Results": [None]}, pretty=pretty).split(b"null", 1)
    indent = head[len(head.rstrip()) :]
    parts, separator = [head], b""
    async for _, each in time_sliced(results):
        # Only pretty JSON has line breaks, the last of which ends it.
        text = separator + json_body(each, pretty=pretty).rstrip().replace(b"\n", indent)
        separator = b"," + indent
        # Half a million separate parts would take too long to free.
        parts.append(parts.pop() + text if len(parts[-1]) < _PART_BYTES else text)
    if sum(map(len, parts)) > limits.JOINED_INLINE_BYTES_MAX:  # such a join releases the GIL
        return await asyncio.to_thread(b"".join, [*parts, tail])
    return b"".join([*parts, tail])


def _drained(items: list[Any]) -> Iterator[Any]:
    """Yields a list's items and removes them, so that they are freed one at a time."""
    items.reverse()
    while items:
        yield items.pop()


def _operation_list(body: Any) -> list[Any]:
    if not isinstance(body, list):
        raise _parse_error("expected a list of operations")
    if len(body) > limits.TXN_OPERATIONS_MAX:
        raise ApiError(
            HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
            f"Transaction contains too many operations ({len(body)} > {limits.TXN_OPERATIONS_MAX})",
        )
    return body


def read_operations(body: Any) -> list[KvOperation | ObjectOperation]:
    """Parses a list of operations. Raises `ApiError` if it is invalid or too long."""
    operations: list[KvOperation | ObjectOperation] = []
    for each in _operation_list(body):
        kinds = _fields(each)
        if "KV" in kinds:
            operations.append(_operation(_fields(kinds["KV"])))
            if len(kinds) == 1:
                continue
        for kind, schema in _OBJECTS.items():
            if kind in kinds:
                fields = read(schema, kinds[kind])
                target = fields.get(kind, {})
                node = fields.get("Node", "") if kind == "Service" else target.get("Node", "")
                operations.append(ObjectOperation(kind, fields.get("Verb", ""), node, target))
    return operations


def _operation(fields: dict[str, Any]) -> KvOperation:
    text = _field(fields, "Value", "")
    try:
        value = binascii.a2b_base64(text, strict_mode=True) if text else b""
    except (binascii.Error, ValueError) as error:
        raise _parse_error(f"Value is not valid base64: {error}") from None
    key = _field(fields, "Key", "")
    if len(value) > limits.VALUE_BYTES_MAX:
        raise ApiError(
            HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
            f"Value for key {json.dumps(key[:200])} is too large "
            f"({len(value)} > {limits.VALUE_BYTES_MAX} bytes)",
        )
    return KvOperation(
        _field(fields, "Verb", ""),
        bytes_of(key),
        value,
        _field(fields, "Flags", 0),
        _field(fields, "Index", 0),
        _field(fields, "Session", ""),
    )


def _field(fields: dict[str, Any], name: str, default: Any) -> Any:
    """Returns a field that must have the type of its default."""
    value = fields.get(name)
    if value is None:
        return default
    if type(value) is not type(default) or (type(value) is int and not 0 <= value < 1 << 64):
        raise _parse_error(f"invalid {name}: {value!r:.100}")
    return value


def _fields(value: Any) -> dict[str, Any]:
    """Returns an object's non-null fields under their canonical names, or "" if unknown."""
    if not isinstance(value, dict):
        raise _parse_error("each operation must be an object")
    return {
        _NAMES.get(name) or _NAMES.get(name.lower(), ""): each
        for name, each in value.items()
        if each is not None
    }


def _parse_error(reason: str) -> ApiError:
    return ApiError(HTTPStatus.BAD_REQUEST, f"{_FAILED}: {reason}")


class CatalogOperations:
    """A transaction's node, service and check operations. Implements `ExtraOperations` for
    `KeyStore.change`."""

    def __init__(
        self,
        context: ExtensionContext,
        view: ConsulView,
        operations: Sequence[tuple[int, ObjectOperation]],
    ) -> None:
        """`operations` pairs each operation with its index in the transaction."""
        self._member = context.member
        self._authorizer = Authorizer(context)
        self._context = context
        self._view = view
        self._operations = operations
        self._nodes = list({each.node: None for _, each in operations})
        self._removed_ttl_checks: list[tuple[str, str]] = []
        self.errors: list[tuple[int, PreconditionError]] = []
        self.results: list[tuple[int, ResultBuilder]] = []
        """Result builders, paired with the indexes of their operations."""
        self.check_owner: OwnerChange | None = None
        """The change, if the only operation updates an existing check."""

    @property
    def only_reads(self) -> bool:
        """Whether all the operations are reads."""
        return all(each.verb == catalog_operations.READING for _, each in self._operations)

    @property
    def keys(self) -> list[bytes]:
        """The keys of the nodes and services that the operations name."""
        entries: list[CatalogEntry | None] = []
        for _, each in self._operations:
            service_id = each.id if each.kind == "Service" else each.fields.get("ServiceID", "")
            entries += (
                self._view.find(each.node, service_id),
                self._view.find_by_check(each.node, each.id),
            )
        return [*map(node_key, self._nodes), *(instance_key(each.name) for each in entries if each)]

    async def evaluate(self, *, linearizable: bool) -> TxnRequest:
        """Evaluates the operations and returns their conditions and writes."""
        if linearizable:
            await self._context.registry.catch_up()
        await self._view.settle()
        entries = [
            entry for node in self._nodes async for entry in time_sliced(self._view.on_node(node))
        ]
        stored_nodes = {name: self._view.keys.nodes.get(name) for name in self._nodes}
        now_ms = self._member.wall_ms()
        pending = PendingCatalog(
            stored_nodes, entries, self._member.datacenter, now_ms, self._permit
        )
        self.errors, self.results = [], []
        async for position, operation in time_sliced(self._operations):
            try:
                visible = self._authorize(operation, pending)
                build_result = pending.run(operation)
            except PreconditionError as error:
                self.errors.append((position, error.with_traceback(None)))
            else:
                if build_result is not None and visible:
                    self.results.append((position, build_result))
        if self.errors:
            return TxnRequest()
        self._removed_ttl_checks = pending.removed_ttl_checks()
        if len(self._operations) == 1:
            self.check_owner = pending.check_owner(self._operations[0][1])
        return pending.request()

    async def write_check_owner(self) -> int:
        """Writes `check_owner` as other check updates do, which can use the health reserve.
        Returns the revision, or 0 if the owner has changed since it was evaluated."""
        assert self.check_owner is not None
        before, after = self.check_owner
        if isinstance(before, ConsulNode) and isinstance(after, ConsulNode):
            return await self._replace_node(before, after)
        assert isinstance(before, Instance)
        assert isinstance(after, Instance)
        return await self._replace_service(before, after)

    async def _replace_node(self, before: ConsulNode, after: ConsulNode) -> int:
        replaced = await Registrar(self._context, self._view).change_node(
            before.name, lambda current: after if current is before else current
        )
        if replaced is not before:
            return 0
        return (self._view.keys.nodes.get(before.name) or before).revision

    async def _replace_service(self, before: Instance, after: Instance) -> int:
        found: list[Instance] = []

        def change(current: Instance, _now_ms: int) -> Instance:
            found.append(current)
            return after if current == before else current

        try:
            entry = await self._context.registry.update(before.name, change, caught_up=True)
        except EtcdError as error:
            if error.code is not Code.NOT_FOUND:
                raise
            detach(error)
            return 0
        return entry.revision if found[-1] == before else 0

    def _authorize(self, op: ObjectOperation, pending: PendingCatalog) -> bool:
        """Checks an operation against an ACL token. Returns whether its result is visible."""
        authorizer = self._authorizer
        if authorizer.rules is None:
            return True
        resources = [
            ("node", op.node) if each is None else ("service", service_name_of(each))
            for each in pending.owners(op)
        ]
        if op.verb == catalog_operations.READING:
            return all(authorizer.allows(*each, Access.READ) for each in resources)
        # Consul checks only what the operation names, which need not be what it changes.
        name = op.fields.get("Service") or op.fields.get("ServiceName", "")
        is_service = op.kind == "Service" or op.fields.get("ServiceID")
        resources.append(("service", name) if is_service else ("node", op.node))
        try:
            for each in resources:
                authorizer.require(*each)
            if op.kind == "Service" and name and op.verb in ("set", "cas"):
                requested = instance_of(catalog_service(op.fields), op.node)
                authorizer.require_registration(requested, self._view.spellings(requested.service))
        except EtcdError as error:
            raise DeniedError(to_api_error(error).text) from None
        except ValidationError as error:
            raise InvalidOperationError(str(error)) from None
        return True

    def _permit(self, key: bytes, writing: bool) -> None:
        """Checks a key against a user's permissions."""
        if self._authorizer.rules is not None:
            return
        access = self._context.access
        try:
            if writing:
                access.permit_write(PRINCIPAL.get(), key)
            else:
                access.permit_read(PRINCIPAL.get(), key)
        except EtcdError as error:
            raise DeniedError(to_api_error(error).text) from None

    async def finish(self) -> None:
        """Refreshes the nodes after the commit, so that the next request sees the changes, revokes
        the leases of removed checks, and removes any service that another member has given the ID
        of a written one in the meantime."""
        if not self.only_reads:
            await self._view.keys.refresh()
            for node, check_id in self._removed_ttl_checks:
                await self._view.keys.revoke_check(node, check_id)
            registrar = Registrar(self._context, self._view)
            for _, each in self._operations:
                if each.kind == "Service" and each.verb in ("set", "cas"):
                    await registrar.remove_superseded(each.node, each.id)
