"""Handler for `/v1/txn`: atomic operations on keys, nodes, services and checks."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final

from kvstore.doors.consul import limits
from kvstore.doors.consul.body_fields import TXN_CHECK, TXN_NODE, TXN_SERVICE, read
from kvstore.doors.consul.catalog_operations import READING as GET
from kvstore.doors.consul.catalog_operations import ObjectDraft, ObjectOperation, Shown
from kvstore.doors.consul.kv_operations import READING, Operation, Unmet
from kvstore.doors.consul.kv_store import Denied, KeyStore
from kvstore.doors.consul.request import Ask
from kvstore.doors.consul.response import Answer, bytes_of, refusal_of
from kvstore.doors.consul.view import View
from kvstore.doors.http.door import Refusal
from kvstore.doors.http.surroundings import Surroundings
from kvstore.doors.http.turns import in_turns
from kvstore.errors import EtcdError
from kvstore.pb.rpc_pb2 import TxnRequest
from kvstore.registry.rights import ASKER

__all__ = ("ObjectChanges", "Transactions", "read_operations")

_FAILED: Final = "Failed to parse body"
_OBJECTS: Final = {"Node": TXN_NODE, "Service": TXN_SERVICE, "Check": TXN_CHECK}


class Transactions:
    """The `/v1/txn` endpoint."""

    def __init__(self, surroundings: Surroundings, store: KeyStore, view: View) -> None:
        self._surroundings = surroundings
        self._store = store
        self._view = view
        self.routes = {("PUT", "txn"): self.run}

    async def run(self, ask: Ask) -> Answer:
        """Runs the operations. If any fails, responds with 409 and all errors."""
        operations = read_operations(await ask.json(_FAILED))
        if not operations:
            return Answer({"Results": [], "Errors": None})
        keys = [(at, each) for at, each in enumerate(operations) if isinstance(each, Operation)]
        others = [
            (at, each) for at, each in enumerate(operations) if isinstance(each, ObjectOperation)
        ]
        beside = ObjectChanges(self._surroundings, self._view, others) if others else None
        revision, outcome = await self._store.change([each for _, each in keys], beside)
        failed = [(keys[place][0], why) for place, why in outcome.errors]
        found = [
            (keys[place][0], {"KV": entry.shown(with_value=value)})
            for place, entry, value in outcome.results
        ]
        if beside is not None:
            failed += beside.errors
            if not failed:
                found += [(place, shown(revision)) for place, shown in beside.shown]
                await beside.finish()
        if failed:
            errors = [{"OpIndex": at, "What": str(why)} for at, why in sorted(failed, key=_place)]
            return Answer({"Results": None, "Errors": errors}, status=HTTPStatus.CONFLICT)
        results = [told for _, told in sorted(found, key=_place)]
        told: dict[str, Any] = {"Results": results, "Errors": None}
        if all(each.verb in READING for each in operations):
            told |= {"Index": revision, "LastContact": 0, "KnownLeader": True}
        return Answer(told)


def _place(each: tuple[int, Any]) -> int:
    return each[0]


def read_operations(body: Any) -> list[Operation | ObjectOperation]:
    """Parses a list of operations. Raises `Refusal` if it is invalid or too long."""
    if not isinstance(body, list):
        raise _unreadable("expected a list of operations")
    if len(body) > limits.TXN_OPERATIONS_MAX:
        raise Refusal(
            HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
            f"Transaction contains too many operations ({len(body)} > {limits.TXN_OPERATIONS_MAX})",
        )
    operations: list[Operation | ObjectOperation] = []
    for each in body:
        kinds = {kind.lower(): told for kind, told in _object(each).items() if told is not None}
        if "kv" in kinds:
            operations.append(_operation(_object(kinds["kv"])))
        for kind, shape in _OBJECTS.items():
            if kind.lower() in kinds:
                told = read(shape, kinds[kind.lower()])
                thing = told.get(kind, {})
                node = told.get("Node", "") if kind == "Service" else thing.get("Node", "")
                operations.append(ObjectOperation(kind, told.get("Verb", ""), node, thing))
    return operations


def _operation(told: Mapping[str, Any]) -> Operation:
    fields = {name.lower(): value for name, value in told.items()}
    try:
        value = base64.b64decode(_of(str, fields, "Value"), validate=True)
    except (binascii.Error, ValueError) as error:
        raise _unreadable(f"Value is not valid base64: {error}") from None
    return Operation(
        _of(str, fields, "Verb"),
        bytes_of(_of(str, fields, "Key")),
        value,
        _of(int, fields, "Flags"),
        _of(int, fields, "Index"),
        _of(str, fields, "Session"),
    )


def _of(kind: type[Any], fields: Mapping[str, Any], name: str) -> Any:
    """Returns a field, or its type's zero value if it is omitted."""
    value = fields.get(name.lower())
    if value is None:
        return kind()
    if type(value) is not kind or (type(value) is int and not 0 <= value < 1 << 64):
        raise _unreadable(f"invalid {name}: {value!r:.100}")
    return value


def _object(value: Any) -> Mapping[str, Any]:
    if not isinstance(value, dict):
        raise _unreadable("each operation must be an object")
    return value


def _unreadable(why: str) -> Refusal:
    return Refusal(HTTPStatus.BAD_REQUEST, f"{_FAILED}: {why}")


class ObjectChanges:
    """A transaction's node, service and check operations. Implements `Beside` for
    `KeyStore.change`."""

    def __init__(
        self,
        surroundings: Surroundings,
        view: View,
        operations: Sequence[tuple[int, ObjectOperation]],
    ) -> None:
        """`operations` pairs each operation with its index in the transaction."""
        self._member = surroundings.node
        self._catalog = surroundings.registry.catalog
        self._datacenter = surroundings.datacenter
        self._view = view
        self._operations = operations
        self._nodes = list({each.node: None for _, each in operations})
        self._silenced: list[tuple[str, str]] = []
        self.errors: list[tuple[int, Unmet]] = []
        self.shown: list[tuple[int, Shown]] = []
        """Result builders, paired with the indexes of their operations."""

    @property
    def only_reads(self) -> bool:
        """Whether all the operations are reads."""
        return all(each.verb == GET for _, each in self._operations)

    async def draft(self, *, sure: bool) -> TxnRequest:
        """Evaluates the operations and returns their conditions and writes."""
        if sure:
            await self._catalog.catch_up()
            await self._refresh()
        await self._view.settle()
        entries = []
        for node in self._nodes:
            async for entry in in_turns(self._view.on_node(node)):
                entries.append(entry)  # noqa: PERF401 - the loop yields to other tasks
        described = {name: self._view.keys.nodes.get(name) for name in self._nodes}
        now_ms = self._member.wall_ms()
        draft = ObjectDraft(described, entries, self._datacenter, now_ms, self._permit)
        self.errors, self.shown = [], []
        for place, operation in self._operations:
            try:
                shown = draft.run(operation)
            except Unmet as unmet:
                self.errors.append((place, unmet))
            else:
                if shown is not None:
                    self.shown.append((place, shown))
        if self.errors:
            return TxnRequest()
        self._silenced = draft.silenced()
        return draft.request()

    def _permit(self, key: bytes, writing: bool) -> None:
        users = self._member.users
        try:
            if writing:
                users.permit_writing(ASKER.get(), key)
            else:
                users.permit_range(ASKER.get(), key, b"")
        except EtcdError as error:
            raise Denied(refusal_of(error).text) from None

    async def finish(self) -> None:
        """Refreshes the nodes after the commit, so that the next request sees the changes, and
        revokes the leases of removed checks."""
        if not self.only_reads:
            await self._refresh()
            for node, check_id in self._silenced:
                await self._view.keys.end(node, check_id)

    async def _refresh(self) -> None:
        for node in self._nodes:
            await self._view.keys.refresh(node)
