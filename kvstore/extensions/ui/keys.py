"""REST endpoints for keys, including a paginated folder view."""

from __future__ import annotations

import base64
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import quote

from kvstore.api.context import ExtensionContext
from kvstore.api.store import StoreApi
from kvstore.base.extension import contributed
from kvstore.client import mesh
from kvstore.extensions.ui import limits
from kvstore.extensions.ui.request import ApiRequest, HandlerGroup, reject
from kvstore.extensions.ui.response import UiApiError, json_list, json_text, respond, respond_json
from kvstore.frontends.grpc.in_process import InProcessCalls
from kvstore.frontends.http.headers import parse_unsigned
from kvstore.frontends.http.response import Response
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from kvstore.registry.authorization import PRINCIPAL
from kvstore.store.statemachine.auth.permissions import OPEN, KeyRanges, UserPermissions
from kvstore.store.statemachine.namespaces import MESH_ROOT, end_of
from kvstore.store.statemachine.tables import prefix_end

_KV: Final = "/etcdserverpb.KV/"

type KeySpan = tuple[bytes, bytes | None]
"""The first key of a range, and the first key after it or None."""


def key_json(key: bytes) -> dict[str, str]:
    """Returns a key in human-readable and URL-encoded form."""
    return {"key": key.decode(errors="backslashreplace"), "path": _path_of(key)}


def _path_of(key: bytes) -> str:
    """`quote` handles each byte in turn unless all are safe, and nearly every key has a slash."""
    return quote(key, safe="/").replace("/", "%2F")


def key_value_json(kv: Any) -> dict[str, Any]:
    """Returns a key with its value in base64 and, if it is valid UTF-8, as text."""
    return {
        **key_json(kv.key),
        "value": base64.b64encode(kv.value).decode(),
        "text": _text_of(kv.value),
        **_revisions_json(kv.create_revision, kv.mod_revision, kv.version, kv.lease),
    }


def _revisions_json(create: int, mod: int, version: int, lease: int) -> dict[str, Any]:
    return {
        "create_revision": create,
        "mod_revision": mod,
        "version": version,
        "lease": f"{lease & (1 << 64) - 1:x}" if lease else "",
    }


def _folder(folder: Any) -> dict[str, Any]:
    return {
        "prefix": folder.prefix.decode(errors="backslashreplace"),
        "path": _path_of(folder.prefix),
        "count": folder.count,
        "more": folder.more,
    }


class KeyHandlers(HandlerGroup):
    """Serves the /keys endpoints."""

    def __init__(self, context: ExtensionContext, calls: InProcessCalls) -> None:
        super().__init__(context, calls)
        self._context = context

    # ---- reading ---------------------------------------------------------------------------

    async def keys(self, req: ApiRequest) -> Response:
        """GET /keys"""
        prefix, delimiter = req.key("prefix"), req.key("delimiter")
        start, limit = max(_cursor(req.text("after")), prefix), req.number("limit")
        revision = self._store.revision
        folders: dict[bytes, Any] = {}
        keys: list[str] = []
        next_cursor = ""
        permissions = self._access.current_permissions()
        spans = await readable_spans(self._store, permissions, prefix)
        if prefix and not spans:
            self._access.permit_read(PRINCIPAL.get(), prefix, prefix_end(prefix) or OPEN)
        for first, stop in spans:
            if stop is not None and stop <= start:
                continue
            first = max(first, start)
            remaining = limit - len(folders) - len(keys)
            if remaining <= 0:
                next_cursor = _write_cursor(first)
                break
            level = await self._list_level((first, stop), len(prefix), delimiter, remaining)
            async for folder in time_sliced(level.folders):
                # A folder may span several readable ranges.
                if (earlier := folders.get(folder.prefix)) is not None:
                    count, more = earlier.count + folder.count, earlier.more or folder.more
                    folder = folder._replace(count=count, more=more)
                folders[folder.prefix] = folder
            async for key, it in time_sliced(level.keys):
                fields = {
                    **key_json(key),
                    **_revisions_json(it.create, it.main, it.version, it.lease),
                }
                keys.append(json_text(fields))
            if level.last:
                is_folder = level.last in folders
                next_cursor = _write_cursor(
                    prefix_end(level.last) if is_folder else level.last + b"\0"
                )
                break
        return respond_json(
            f'{{"revision":{revision},"folders":{await json_list(folders.values(), _folder)},'
            f'"keys":[{",".join(keys)}],"next":{json_text(next_cursor)}}}'.encode()
        )

    async def key(self, req: ApiRequest) -> Response:
        """GET /keys/{key}"""
        if req.flag("history"):
            return await self._history(req)
        key, revision = _key_of(req), req.number("revision")
        request = RangeRequest(key=key, revision=revision, serializable=req.flag("serializable"))
        response = await self._calls.call(f"{_KV}Range", request, req.caller)
        if not response.kvs:
            when = f" at revision {revision}" if revision else ""
            raise UiApiError(
                HTTPStatus.NOT_FOUND,
                "not_found",
                f"key {key_json(key)['key']!r:.200} not found{when}",
                "Use GET /api/v1/keys?prefix=… to list keys.",
            )
        kv = response.kvs[0]
        tag = {"ETag": f'"{kv.mod_revision}"'}
        if req.text("as") == "json":
            return respond(
                {"revision": response.header.revision, **key_value_json(kv)}, headers=tag
            )
        # Browsers display text, and download anything else.
        is_text = _text_of(kv.value) is not None
        kind = "text/plain; charset=utf-8" if is_text else "application/octet-stream"
        return Response(body=kv.value, headers={**_HEADERS, **tag, "Content-Type": kind})

    async def _history(self, req: ApiRequest) -> Response:
        """Returns the versions of a key, newest first."""
        key, before = _key_of(req), req.number("revision")
        self._access.permit_read(PRINCIPAL.get(), key)
        versions, next_cursor = await self._store.read_async(
            lambda view: view.versions(key, before, limits.VERSIONS_MAX, limits.VERSIONS_BYTES_MAX),
            linearizable=False,
        )
        versions_json = [
            key_value_json(
                KeyValue(key=key, mod_revision=revision) if kv is None else KeyValue.FromString(kv)
            )
            for revision, kv in versions
        ]
        self._access.permit_read(PRINCIPAL.get(), key)
        return respond(
            {"revision": self._store.revision, "versions": versions_json, "next": next_cursor}
        )

    async def _list_level(self, span: KeySpan, cut: int, delimiter: bytes, limit: int) -> Any:
        return await self._store.read_async(
            lambda view: view.list_level(span, cut, delimiter, limit),
            copies=limits.LISTED_KEY_COPIES,
            linearizable=False,
        )

    # ---- writing ---------------------------------------------------------------------------

    async def put_key(self, req: ApiRequest) -> Response:
        """PUT /keys/{key}"""
        if "Content-Range" in req.request.headers:
            reject("Content-Range is not supported", "Send the whole value.")
        put = PutRequest(
            key=_key_of(req),
            value=await req.body(self._store.max_request_bytes),
            lease=_lease(req.text("lease")),
        )
        if req.flag("preserve") and req.text("lease"):
            reject("preserve keeps the key's lease, so it cannot be combined with lease")
        revision, _ = await self._change(req, "Put", RequestOp(request_put=put))
        return respond({"revision": revision})

    async def delete_key(self, req: ApiRequest) -> Response:
        """DELETE /keys/{key}"""
        delete = RequestOp(request_delete_range=DeleteRangeRequest(key=_key_of(req)))
        revision, result = await self._change(req, "DeleteRange", delete)
        return respond({"revision": revision, "deleted": result.deleted})

    async def _change(self, req: ApiRequest, method: str, change: RequestOp) -> tuple[int, Any]:
        """Applies a change if the request's preconditions hold. Returns the revision, and for a
        deletion its response. `method` is the RPC for an unconditional change."""
        txn = TxnRequest(compare=_conditions(req), success=[change])
        if req.flag("preserve"):
            await self._preserve(req, txn)
        if not txn.compare:
            response = await self._calls.call(_KV + method, change.ListFields()[0][1], req.caller)
            return response.header.revision, response
        response = await self._calls.call(f"{_KV}Txn", txn, req.caller)
        if not response.succeeded and "If-None-Match" in req.request.headers:
            raise UiApiError(
                HTTPStatus.PRECONDITION_FAILED,
                "changed",
                "the key exists, so nothing was changed",
                "Choose another name, or edit the existing key.",
            )
        if not response.succeeded:
            raise UiApiError(
                HTTPStatus.PRECONDITION_FAILED,
                "changed",
                "precondition failed: the key was modified, so nothing was changed",
                "Read the key again before retrying.",
            )
        return response.header.revision, response.responses[0].response_delete_range

    async def _preserve(self, req: ApiRequest, txn: TxnRequest) -> None:
        """Extends a change so that it keeps the key's lease, and what other APIs store with it."""
        key = _key_of(req)
        found = await self._calls.call(f"{_KV}Range", RangeRequest(key=key), req.caller)
        current = found.kvs[0] if found.kvs else KeyValue(key=key)
        txn.compare.add(key=key, target=Compare.MOD, mod_revision=current.mod_revision)
        if current.lease and txn.success[0].HasField("request_put"):
            txn.success[0].request_put.ignore_lease = True
        for adjust in contributed("ui.key_edits"):
            await adjust(self._context, current, txn)


_HEADERS: Final = {
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    # A value may contain HTML. The sandbox keeps it from running scripts in this origin.
    "Content-Security-Policy": "default-src 'none'; sandbox",
}


def _key_of(req: ApiRequest) -> bytes:
    """Returns the key of a request, which is in its path or in its query."""
    key = req.keys["key"]
    if not req.has("key"):
        return key
    if key != b"-" or not req.key("key"):
        reject("the parameter key needs a value and the path /keys/-", "Send /keys/-?key=KEY.")
    return req.key("key")


def _text_of(value: bytes) -> str | None:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return None


async def readable_spans(
    store: StoreApi, permissions: UserPermissions | None, prefix: bytes
) -> list[KeySpan]:
    """Returns the ranges of the keys with a prefix that a client may read."""
    stop = prefix_end(prefix)
    if permissions is None or permissions.readable.covers(prefix, stop or OPEN):
        return [(prefix, stop)]
    readable = permissions.readable
    if readable.mesh_namespaces and (MESH_ROOT.startswith(prefix) or prefix.startswith(MESH_ROOT)):
        # A namespace's grant covers every kind of mesh resource, so the stored keys tell the kinds.
        # The known ones are added, because a stream must report the first resource of a kind.
        span = MESH_ROOT, end_of(MESH_ROOT)
        stored = await store.read_async(
            lambda view: view.list_level(span, len(MESH_ROOT), b"/", limits.KEYS_DEFAULT),
            linearizable=False,
        )
        kinds = {each.prefix for each in stored.folders}
        kinds.update(MESH_ROOT + f"{each}/".encode() for each in mesh.KINDS.values())
        starts = [
            kind + namespace + b"/" for kind in kinds for namespace in readable.mesh_namespaces
        ]
        readable = KeyRanges([*readable.without(()), *((each, end_of(each)) for each in starts)])
    return readable.within(prefix, stop)


def _write_cursor(key: bytes | None) -> str:
    """Encodes a key as a pagination cursor. The cursor is empty at the end."""
    return "" if key is None else base64.urlsafe_b64encode(key).decode()


def _cursor(text: str) -> bytes:
    try:
        return base64.b64decode(text, b"-_", validate=True)
    except ValueError:
        reject(f"invalid after {text!r:.60}: expected the `next` value of an earlier response")


def _lease(text: str) -> int:
    try:
        lease = int(text or "0", 16)
    except ValueError:
        lease = -1
    if not 0 <= lease < 1 << 63:
        reject(f"invalid lease {text!r:.60}: expected a hexadecimal ID such as 32695410dcc0ca06")
    return lease


def _conditions(req: ApiRequest) -> list[Compare]:
    """Converts the If-Match and If-None-Match headers to transaction comparisons."""
    key, headers = _key_of(req), req.request.headers
    compares = []
    text = headers.get("If-None-Match")
    if text is not None:
        if text.strip() != "*":
            reject(f"invalid If-None-Match {text!r:.60}: only * is supported")
        compares.append(Compare(key=key, target=Compare.VERSION, result=Compare.EQUAL, version=0))
    text = headers.get("If-Match")
    if text is not None and text.strip() == "*":
        compares.append(Compare(key=key, target=Compare.VERSION, result=Compare.GREATER, version=0))
    elif text is not None:
        revision = parse_unsigned(text.strip().removeprefix("W/").strip('"'), digits=18)
        if revision is None:
            reject(f'invalid If-Match {text!r:.60}: expected a revision such as "42"')
        compares.append(
            Compare(key=key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=revision)
        )
    return compares
