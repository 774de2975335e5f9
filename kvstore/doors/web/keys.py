"""REST endpoints for keys, including a paginated folder view."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Sequence
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import quote

from aiohttp import web

from kvstore.doors.http.headers import whole_number
from kvstore.doors.http.surroundings import Surroundings
from kvstore.doors.http.turns import in_turns
from kvstore.doors.web import limits
from kvstore.doors.web.request import Ask, Group, refuse
from kvstore.doors.web.response import Problem, json_text, respond, respond_json
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from kvstore.registry.rights import ASKER
from kvstore.store.node.users import Rights

__all__ = ("Keys", "named", "prefix_end", "shown")

_KV: Final = "/etcdserverpb.KV/"


def named(key: bytes) -> dict[str, str]:
    """Returns a key in human-readable and URL-encoded form."""
    return {"key": key.decode(errors="backslashreplace"), "path": quote(key, safe="")}


def shown(kv: Any) -> dict[str, Any]:
    """Returns a key with its value in base64 and, if it is valid UTF-8, as text."""
    try:
        text = kv.value.decode()
    except UnicodeDecodeError:
        text = None
    return {
        **named(kv.key),
        "value": base64.b64encode(kv.value).decode(),
        "text": text,
        **_standing(kv.create_revision, kv.mod_revision, kv.version, kv.lease),
    }


def _standing(create: int, mod: int, version: int, lease: int) -> dict[str, Any]:
    return {
        "create_revision": create,
        "mod_revision": mod,
        "version": version,
        "lease": f"{lease & (1 << 64) - 1:x}" if lease else "",
    }


def _folder(folder: Any) -> dict[str, Any]:
    prefix = folder.prefix.decode(errors="backslashreplace")
    path = quote(folder.prefix, safe="")
    return {"prefix": prefix, "path": path, "count": folder.count, "more": folder.more}


class Keys(Group):
    """Serves the /keys endpoints."""

    def __init__(self, surroundings: Surroundings) -> None:
        super().__init__(surroundings)
        self._max_bytes = surroundings.max_request_bytes

    # ---- reading ---------------------------------------------------------------------------

    async def keys(self, ask: Ask) -> web.StreamResponse:
        """GET /keys"""
        prefix, delimiter = ask.key("prefix"), ask.key("delimiter")
        start, most = max(_cursor(ask.text("after")), prefix), ask.number("limit")
        revision = self._node.revision
        folders: dict[bytes, str] = {}
        keys: list[str] = []
        rest = ""
        for first, stop in _readable(self._callers.rights(), start, prefix_end(prefix)):
            room = most - len(folders) - len(keys)
            if room <= 0:
                rest = _write_cursor(first)
                break
            level = await self._below((first, stop), len(prefix), delimiter, room)
            async for folder in in_turns(level.folders):
                # A folder may span several readable ranges.
                folders.setdefault(folder.prefix, json_text(_folder(folder)))
            async for key, it in in_turns(level.keys):
                told = {**named(key), **_standing(it.create, it.main, it.version, it.lease)}
                keys.append(json_text(told))
            if level.last:
                is_folder = level.last in folders
                rest = _write_cursor(prefix_end(level.last) if is_folder else level.last + b"\0")
                break
        return respond_json(
            f'{{"revision":{revision},"folders":[{",".join(folders.values())}],'
            f'"keys":[{",".join(keys)}],"next":{json_text(rest)}}}'.encode()
        )

    async def key(self, ask: Ask) -> web.StreamResponse:
        """GET /keys/{key}"""
        if ask.flag("history"):
            return await self._history(ask)
        key, revision = ask.keys["key"], ask.number("revision")
        request = RangeRequest(key=key, revision=revision, serializable=ask.flag("serializable"))
        answer = await self._calls.call(f"{_KV}Range", request, ask.caller)
        if not answer.kvs:
            when = f" at revision {revision}" if revision else ""
            raise Problem(
                HTTPStatus.NOT_FOUND,
                "not_found",
                f"key {named(key)['key']!r:.200} not found{when}",
                "Use GET /api/v1/keys?prefix=… to list keys.",
            )
        kv = answer.kvs[0]
        tag = {"ETag": f'"{kv.mod_revision}"'}
        if ask.text("as") == "json":
            return respond({"revision": answer.header.revision, **shown(kv)}, headers=tag)
        return web.Response(body=kv.value, headers={**_HEADERS, **tag, "Content-Type": _kind(kv)})

    async def _history(self, ask: Ask) -> web.StreamResponse:
        """Returns the versions of a key, newest first."""
        key, before = ask.keys["key"], ask.number("revision")
        self._node.users.permit_range(ASKER.get(), key, b"")
        found, rest = await self._node.reading(
            lambda view: view.versions(key, before, limits.VERSIONS_MAX, limits.VERSIONS_BYTES_MAX),
            linearizable=False,
        )
        told = [
            shown(
                KeyValue(key=key, mod_revision=revision) if kv is None else KeyValue.FromString(kv)
            )
            for revision, kv in found
        ]
        self._node.users.permit_range(ASKER.get(), key, b"")
        return respond({"revision": self._node.revision, "versions": told, "next": rest})

    async def _below(
        self, span: tuple[bytes, bytes | None], cut: int, delimiter: bytes, limit: int
    ) -> Any:
        return await self._node.reading(
            lambda view: view.below(span, cut, delimiter, limit), linearizable=False
        )

    # ---- writing ---------------------------------------------------------------------------

    async def put_key(self, ask: Ask) -> web.StreamResponse:
        """PUT /keys/{key}"""
        put = PutRequest(
            key=ask.keys["key"],
            value=await ask.body(self._max_bytes),
            lease=_lease(ask.text("lease")),
        )
        conditions = _conditions(ask)
        if not conditions:
            answer = await self._calls.call(f"{_KV}Put", put, ask.caller)
            return respond({"revision": answer.header.revision})
        return await self._change(ask, conditions, RequestOp(request_put=put))

    async def delete_key(self, ask: Ask) -> web.StreamResponse:
        """DELETE /keys/{key}"""
        delete = DeleteRangeRequest(key=ask.keys["key"])
        conditions = _conditions(ask)
        if not conditions:
            answer = await self._calls.call(f"{_KV}DeleteRange", delete, ask.caller)
            return respond({"revision": answer.header.revision, "deleted": answer.deleted})
        return await self._change(ask, conditions, RequestOp(request_delete_range=delete))

    async def _change(
        self, ask: Ask, conditions: Sequence[Compare], change: RequestOp
    ) -> web.Response:
        """Applies a change if the request's preconditions hold."""
        request = TxnRequest(compare=conditions, success=[change])
        answer = await self._calls.call(f"{_KV}Txn", request, ask.caller)
        if not answer.succeeded:
            raise Problem(
                HTTPStatus.PRECONDITION_FAILED,
                "changed",
                "precondition failed: the key was modified, so nothing was changed",
                "Read the key again before retrying.",
            )
        told = {"revision": answer.header.revision}
        deleted = answer.responses[0].response_delete_range.deleted
        return respond({**told, "deleted": deleted} if ask.route.name == "delete_key" else told)


_HEADERS: Final = {
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    # A value may contain HTML. The sandbox keeps it from running scripts in this origin.
    "Content-Security-Policy": "default-src 'none'; sandbox",
}


def _kind(kv: Any) -> str:
    """Returns a value's content type, so that browsers display text and download anything else."""
    try:
        kv.value.decode()
    except UnicodeDecodeError:
        return "application/octet-stream"
    return "text/plain; charset=utf-8"


def prefix_end(prefix: bytes) -> bytes | None:
    """Returns the first key after all keys with this prefix, or None if there is none."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes((stripped[-1] + 1,)) if stripped else None


def _readable(
    rights: Rights | None, start: bytes, stop: bytes | None
) -> list[tuple[bytes, bytes | None]]:
    """Returns the parts of a range that the client may read."""
    return [(start, stop)] if rights is None else rights.reading.within(start, stop)


def _write_cursor(key: bytes | None) -> str:
    """Encodes a key as a pagination cursor. The cursor is empty at the end."""
    return "" if key is None else base64.urlsafe_b64encode(key).decode()


def _cursor(text: str) -> bytes:
    try:
        return base64.b64decode(text, b"-_", validate=True)
    except (ValueError, binascii.Error):
        refuse(f"invalid after {text!r:.60}: expected the `next` value of an earlier response")


def _lease(text: str) -> int:
    try:
        lease = int(text or "0", 16)
    except ValueError:
        lease = -1
    if not 0 <= lease < 1 << 63:
        refuse(f"invalid lease {text!r:.60}: expected a hexadecimal ID such as 32695410dcc0ca06")
    return lease


def _conditions(ask: Ask) -> list[Compare]:
    """Converts the If-Match and If-None-Match headers to transaction comparisons."""
    key, headers = ask.keys["key"], ask.request.headers
    found = []
    text = headers.get("If-None-Match")
    if text is not None:
        if text.strip() != "*":
            refuse(f"invalid If-None-Match {text!r:.60}: only * is supported")
        found.append(Compare(key=key, target=Compare.VERSION, result=Compare.EQUAL, version=0))
    text = headers.get("If-Match")
    if text is None:
        return found
    if text.strip() == "*":
        found.append(Compare(key=key, target=Compare.VERSION, result=Compare.GREATER, version=0))
        return found
    revision = whole_number(text.strip().removeprefix("W/").strip('"'), digits=18)
    if revision is None:
        refuse(f'invalid If-Match {text!r:.60}: expected a revision such as "42"')
    found.append(Compare(key=key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=revision))
    return found
