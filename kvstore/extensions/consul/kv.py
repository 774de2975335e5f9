"""Handlers for `/v1/kv/`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from http import HTTPStatus
from typing import Final

from kvstore.base.audit_notes import note
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.key_watches import KeyWatches, RevisionedResult
from kvstore.extensions.consul.kv_operations import DeniedError, InvalidOperationError, KvOperation
from kvstore.extensions.consul.kv_store import KeyStore
from kvstore.extensions.consul.lookups import serialize
from kvstore.extensions.consul.model.keys import ConsulEntry, key_text
from kvstore.extensions.consul.request import ConsulRequest
from kvstore.extensions.consul.response import ConsulResult, SharedBody, bytes_of, json_body
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.half_close import rule_out_disconnect
from kvstore.frontends.http.time_slicing import time_sliced

_NUMBER_MAX: Final = (1 << 64) - 1
_MISSING: Final = ConsulResult(status=HTTPStatus.NOT_FOUND, body=b"", content_type="")
_SANDBOX: Final = {"Content-Security-Policy": "sandbox"}


class KvEndpoints:
    """Endpoints that read, write and delete keys."""

    def __init__(self, store: KeyStore, watches: KeyWatches) -> None:
        self._store = store
        self._watches = watches
        self.routes = {
            ("GET", "kv/"): self.get,
            ("PUT", "kv/"): self.put,
            ("DELETE", "kv/"): self.delete,
            **{(method, "kv"): self.redirect for method in ("GET", "PUT", "DELETE")},
        }

    async def redirect(self, req: ConsulRequest) -> ConsulResult:
        """Redirects `/v1/kv` to `/v1/kv/`."""
        location = f"/v1/kv/?{req.request.rel_url.raw_query_string}".rstrip("?")
        return ConsulResult(
            status=HTTPStatus.TEMPORARY_REDIRECT, body=b"", headers={"Location": location}
        )

    # ---- reading ---------------------------------------------------------------------------

    async def get(self, req: ConsulRequest) -> ConsulResult:
        """Returns one key, or all keys with a prefix."""
        key = _key(req)
        if req.has("keys") or req.has("recurse"):
            build = self._names if req.has("keys") else self._tree
            scope = self._store.scope(key, tree=True)
            return await self._watches.blocking_query(
                req, scope, lambda: build(req, key), stale=req.has("stale")
            )
        req.require_name("key name")
        self._store.permit(key)
        scope = self._store.scope(key, tree=False) if req.index else ()
        return await self._watches.blocking_query(
            req, scope, lambda: self._one(req, key), stale=req.has("stale")
        )

    async def _one(self, req: ConsulRequest, key: bytes) -> RevisionedResult:
        revision, entries, is_current = await self._store.key(key, stale=req.has("stale"))
        if not entries:
            return revision, _MISSING
        (entry,) = entries
        if req.has("raw"):
            result = ConsulResult(body=entry.value, content_type="text/plain", headers=_SANDBOX)
        else:
            result = ConsulResult([entry.to_json()])
        result.index, result.is_current = entry.modified, None if req.index else is_current
        return revision, result

    async def _tree(self, req: ConsulRequest, prefix: bytes) -> RevisionedResult:
        with self._store.read_budget() as take:
            revision, entries, _ = await self._store.tree(prefix, take, stale=req.has("stale"))
            if not entries:
                return revision, _MISSING
            if sum(len(each.value) + 100 for each in entries) <= limits.PAGE_BYTES:
                body = json_body([each.to_json() for each in entries], pretty=req.has("pretty"))
                return revision, ConsulResult(body=SharedBody(body))
            rows = [entry.to_json() async for entry in time_sliced(entries)]
            return revision, ConsulResult(body=await serialize(rows, pretty=req.has("pretty")))

    async def _names(self, req: ConsulRequest, prefix: bytes) -> RevisionedResult:
        separator = bytes_of(req.text("separator") or req.text("seperator"))
        with self._store.read_budget() as take:
            revision, entries, _ = await self._store.names(
                prefix, take, stale=req.has("stale"), separator=separator
            )
            if not entries and prefix:
                return revision, _MISSING
            names = _common_prefixes(entries, prefix, separator)
            return revision, ConsulResult(
                body=await serialize(list(names), pretty=req.has("pretty"))
            )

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
        return await self._change(KvOperation(verb, key, value, flags, expected_index, session))

    async def delete(self, req: ConsulRequest) -> ConsulResult:
        """Deletes one key, or all keys with a prefix."""
        key = _key(req)
        _exclude(req, "recurse", "cas")
        if req.has("recurse"):
            return await self._change(KvOperation("delete-tree", key))
        req.require_name("key name")
        if req.has("cas"):
            return await self._change(
                KvOperation("delete-cas", key, expected_index=_number(req, "cas"))
            )
        return await self._change(KvOperation("delete", key))

    async def _change(self, operation: KvOperation) -> ConsulResult:
        """Runs an operation and responds with `true`, or `false` if its precondition failed."""
        _, outcome = await self._store.change((operation,))
        for _, error in outcome.errors:
            if isinstance(error, DeniedError):
                raise ApiError(HTTPStatus.FORBIDDEN, str(error))
            if isinstance(error, InvalidOperationError):
                raise ApiError(HTTPStatus.INTERNAL_SERVER_ERROR, f"raft apply failed: {error}")
        note(succeeded=not outcome.errors)
        return ConsulResult(not outcome.errors)


def _key(req: ConsulRequest) -> bytes:
    return req.name.encode("utf-8", "surrogateescape")


def _exclude(req: ConsulRequest, *names: str) -> None:
    """Rejects a request that has more than one of the given parameters."""
    if req.query and sum(map(req.has, names)) > 1:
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


def _common_prefixes(
    entries: Iterable[ConsulEntry], prefix: bytes, separator: bytes
) -> Iterator[str]:
    """Yields the distinct keys, each truncated after the first separator that follows the
    prefix."""
    last = b""
    for entry in entries:
        name = entry.key
        end = name.find(separator, len(prefix)) if separator else -1
        if end >= 0:
            name = name[: end + len(separator)]
        if name != last:
            yield key_text(name)
        last = name
