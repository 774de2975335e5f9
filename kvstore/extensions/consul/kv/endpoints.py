"""Handlers for `/v1/kv/`."""

from __future__ import annotations

from functools import partial
from http import HTTPStatus
from typing import Final

from kvstore.base.audit_notes import note
from kvstore.base.result_meter import has_task_reservation, reserve_for_task
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.catalog.lookups import joined, serialize
from kvstore.extensions.consul.catalog.service_rows import json_item
from kvstore.extensions.consul.http.request import ConsulRequest
from kvstore.extensions.consul.http.response import ConsulResult, SharedBody, bytes_of, json_body
from kvstore.extensions.consul.kv.operations import DeniedError, InvalidOperationError, KvOperation
from kvstore.extensions.consul.kv.store import MISSING, KeyStore
from kvstore.extensions.consul.kv.watches import KeyWatches, RevisionedResult
from kvstore.extensions.consul.model.keys import key_text
from kvstore.extensions.consul.storage import result_meter
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.half_close import rule_out_disconnect
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.frontends.http.wait import Wait

_NUMBER_MAX: Final = (1 << 64) - 1
_SANDBOX: Final = {"Content-Security-Policy": "sandbox", "X-Content-Type-Options": "nosniff"}
"""Keeps browsers from running a value. A foreign page could otherwise load one as a script, with a
request that does not reveal its origin."""


class KvEndpoints:
    """Endpoints that read, write and delete keys."""

    def __init__(self, key_store: KeyStore, watches: KeyWatches) -> None:
        self._key_store = key_store
        self._watches = watches
        self.routes = {
            ("GET", "kv/"): self.get,
            ("PUT", "kv/"): self.put,
            ("DELETE", "kv/"): self.delete,
            **{(method, "kv"): self.redirect for method in ("GET", "PUT", "DELETE")},
        }

    async def redirect(self, req: ConsulRequest) -> ConsulResult:
        """Redirects `/v1/kv` to `/v1/kv/`."""
        location = f"/v1/kv/?{req.request.line.query_string}".rstrip("?")
        return ConsulResult(
            status=HTTPStatus.TEMPORARY_REDIRECT, body=b"", headers={"Location": location}
        )

    # ---- reading ---------------------------------------------------------------------------

    async def get(self, req: ConsulRequest) -> ConsulResult | Wait:
        """Returns one key, or all keys with a prefix."""
        key, tree = _key(req), req.has("keys") or req.has("recurse")
        if not tree:
            req.require_name("key name")
        if not req.index:
            await self._watches.min_revision(req)  # confirms the leader
            revision, result = await self._read(req, key)
            return self._watches.repeatable(req, revision, result)
        if not tree:
            self._key_store.permit(key)
        scope = self._key_store.scope(key, tree=tree)
        return await self._watches.blocking_query(req, scope, partial(self._read, req, key))

    async def _read(self, req: ConsulRequest, key: bytes) -> RevisionedResult:
        key_store = self._key_store
        if req.has("keys"):
            return await self._names(req, key)
        if req.has("recurse"):
            found = None if req.has("pretty") else await key_store.indexed_tree(key)
            return await self._tree(req, key) if found is None else found
        key_store.permit(key)
        found = None if req.has("pretty") or req.has("raw") else key_store.indexed_key(key)
        return await self._one(req, key) if found is None else found

    async def _one(self, req: ConsulRequest, key: bytes) -> RevisionedResult:
        revision, entries, is_current = await self._key_store.key(key)
        if not entries:
            return revision, MISSING
        (entry,) = entries
        await reserve_for_task(limits.RESULT_COPIES * len(entry.value))
        if req.has("raw"):
            result = ConsulResult(body=entry.value, content_type="text/plain", headers=_SANDBOX)
        else:
            result = ConsulResult(body=json_body([entry.to_json()], pretty=req.has("pretty")))
        result.index, result.is_current = entry.modified, is_current
        return revision, result

    async def _tree(self, req: ConsulRequest, prefix: bytes) -> RevisionedResult:
        meter, pretty = result_meter(), req.has("pretty")
        revision, entries, _ = await self._key_store.tree(prefix, meter)
        if not entries:
            return revision, MISSING
        rows = [json_item(each.to_json(), pretty=pretty) async for each in time_sliced(entries)]
        entries = ()  # so that only the rows and their join are in memory together
        body = await joined(rows, pretty=pretty)
        meter.keep(len(body.raw))
        return revision, ConsulResult(body=body)

    async def _names(self, req: ConsulRequest, prefix: bytes) -> RevisionedResult:
        separator = bytes_of(req.text("separator") or req.text("seperator"))
        revision, keys = await self._key_store.names(prefix, separator)
        if not keys and prefix:
            return revision, MISSING
        size = sum(len(each) for each in keys)
        is_short = len(keys) <= limits.INDEX_LISTED_KEYS_MAX
        if is_short and size <= limits.JOINED_INLINE_BYTES_MAX and not req.has("pretty"):
            body = json_body([key_text(each) for each in keys if each], pretty=False)
            return revision, ConsulResult(body=SharedBody(body))
        if not has_task_reservation():  # the keys are from the index
            await reserve_for_task(
                limits.RESULT_COPIES * (size + limits.LISTED_KEY_BYTES * len(keys))
            )
        names = [key_text(each) async for each in time_sliced(keys) if each]
        return revision, ConsulResult(body=await serialize(names, pretty=req.has("pretty")))

    # ---- writing -------------------------------------------------------------------------

    async def put(self, req: ConsulRequest) -> ConsulResult:
        """Writes a key, optionally with check-and-set or while acquiring or releasing its lock."""
        key = _key(req)
        req.require_name("key name")
        _exclude(req, "cas", "acquire", "release")
        flags = _number(req, "flags")
        expected_index = _number(req, "cas")
        verb, session = "set", ""
        if req.has("cas"):
            verb = "cas"
        elif req.has("acquire"):
            verb, session = "lock", req.text("acquire")
        elif req.has("release"):
            verb, session = "unlock", req.text("release")
        value = await req.body(limits.VALUE_BYTES_MAX)
        if verb == "lock":
            await rule_out_disconnect(req.request)
        return await self._change(
            req, KvOperation(verb, key, value, flags, expected_index, session)
        )

    async def delete(self, req: ConsulRequest) -> ConsulResult:
        """Deletes one key, or all keys with a prefix."""
        key = _key(req)
        _exclude(req, "recurse", "cas")
        if req.has("recurse"):
            return await self._change(req, KvOperation("delete-tree", key))
        req.require_name("key name")
        if req.has("cas"):
            return await self._change(
                req, KvOperation("delete-cas", key, expected_index=_number(req, "cas"))
            )
        return await self._change(req, KvOperation("delete", key))

    async def _change(self, req: ConsulRequest, operation: KvOperation) -> ConsulResult:
        """Runs an operation and responds with `true`, or `false` if its precondition failed."""
        _, outcome = await self._key_store.change((operation,))
        for _, error in outcome.errors:
            if isinstance(error, DeniedError):
                raise ApiError(HTTPStatus.FORBIDDEN, str(error))
            if isinstance(error, InvalidOperationError):
                raise ApiError(HTTPStatus.INTERNAL_SERVER_ERROR, f"raft apply failed: {error}")
        note(succeeded=not outcome.errors)
        if req.has("pretty"):
            return ConsulResult(not outcome.errors)
        return ConsulResult(body=b"false" if outcome.errors else b"true")


def _key(req: ConsulRequest) -> bytes:
    return req.name.encode("utf-8", "surrogateescape")


def _exclude(req: ConsulRequest, *names: str) -> None:
    """Rejects a request that has more than one of the given parameters."""
    if req.has_parameters and len([name for name in names if req.has(name)]) > 1:
        query = "&".join(f"{name}={value}" for name, value in sorted(req.request.query.items()))
        raise ApiError(HTTPStatus.BAD_REQUEST, f"Conflicting flags: {query}")


def _number(req: ConsulRequest, name: str) -> int:
    """Parses an unsigned 64-bit parameter, which defaults to 0."""
    if not req.has(name):
        return 0
    text = req.text(name)
    if not (text.isascii() and text.isdigit() and len(text) <= 40):
        reason = "invalid syntax"
    elif int(text) > _NUMBER_MAX:
        reason = "value out of range"
    else:
        return int(text)
    raise ApiError(
        HTTPStatus.INTERNAL_SERVER_ERROR, f'strconv.ParseUint: parsing "{text:.100}": {reason}'
    )
