"""Handlers for `/v1/kv/`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from http import HTTPStatus
from typing import Final

from kvstore.doors.consul import limits
from kvstore.doors.consul.key_changes import Changes, Made
from kvstore.doors.consul.kv_operations import Impossible, Operation
from kvstore.doors.consul.kv_store import Denied, KeyStore
from kvstore.doors.consul.lookups import written
from kvstore.doors.consul.request import Ask
from kvstore.doors.consul.response import Answer, bytes_of
from kvstore.doors.http.door import Refusal
from kvstore.doors.http.turns import in_turns
from kvstore.model.consul_keys import Entry, shown_key

__all__ = ("Keys",)

_NUMBER_MAX: Final = (1 << 64) - 1
_MISSING: Final = Answer(status=HTTPStatus.NOT_FOUND, body=b"", content_type="")
_SANDBOX: Final = {"Content-Security-Policy": "sandbox"}


class Keys:
    """Endpoints that read, write and delete keys."""

    def __init__(self, store: KeyStore, changes: Changes) -> None:
        self._store = store
        self._changes = changes
        self.routes = {
            ("GET", "kv/"): self.get,
            ("PUT", "kv/"): self.put,
            ("DELETE", "kv/"): self.delete,
            **{(method, "kv"): self.redirect for method in ("GET", "PUT", "DELETE")},
        }

    async def redirect(self, ask: Ask) -> Answer:
        """Redirects `/v1/kv` to `/v1/kv/`."""
        location = f"/v1/kv/?{ask.request.rel_url.raw_query_string}".rstrip("?")
        return Answer(
            status=HTTPStatus.TEMPORARY_REDIRECT, body=b"", headers={"Location": location}
        )

    # ---- reading ---------------------------------------------------------------------------

    async def get(self, ask: Ask) -> Answer:
        """Returns one key, or all keys with a prefix."""
        key = _key(ask)
        if ask.has("keys") or ask.has("recurse"):
            make = self._names if ask.has("keys") else self._tree
            scope = self._store.scope(key, tree=True)
            return await self._changes.answer(ask, scope, lambda: make(ask, key))
        ask.named("key name")
        self._store.permit(key)
        scope = self._store.scope(key, tree=False)
        return await self._changes.answer(ask, scope, lambda: self._one(ask, key))

    async def _one(self, ask: Ask, key: bytes) -> Made:
        revision, entries = await self._store.key(key, stale=ask.has("stale"))
        if not entries:
            return revision, _MISSING
        (entry,) = entries
        if ask.has("raw"):
            return revision, Answer(body=entry.value, content_type="text/plain", headers=_SANDBOX)
        return revision, Answer([entry.shown()])

    async def _tree(self, ask: Ask, prefix: bytes) -> Made:
        with self._store.reading() as take:
            revision, entries = await self._store.tree(prefix, take, stale=ask.has("stale"))
            if not entries:
                return revision, _MISSING
            told = [entry.shown() async for entry in in_turns(entries)]
            return revision, Answer(body=await written(told, pretty=ask.has("pretty")))

    async def _names(self, ask: Ask, prefix: bytes) -> Made:
        with self._store.reading() as take:
            revision, entries = await self._store.names(prefix, take, stale=ask.has("stale"))
            if not entries and prefix:
                return revision, _MISSING
            separator = ask.text("separator") or ask.text("seperator")
            names = _folded(entries, prefix, bytes_of(separator))
            return revision, Answer(body=await written(list(names), pretty=ask.has("pretty")))

    # ---- writing -------------------------------------------------------------------------

    async def put(self, ask: Ask) -> Answer:
        """Writes a key, optionally with check-and-set or while acquiring or releasing its lock."""
        key = _key(ask)
        ask.named("key name")
        _exclude(ask, "cas", "acquire", "release")
        flags = _number(ask, "flags")
        at = _number(ask, "cas")
        verb, session = "set", ""
        if ask.has("cas"):
            verb = "cas"
        elif ask.has("acquire"):
            verb, session = "lock", ask.text("acquire")
        elif ask.has("release"):
            verb, session = "unlock", ask.text("release")
        value = await ask.body(limits.VALUE_BYTES_MAX)
        return await self._change(Operation(verb, key, value, flags, at, session))

    async def delete(self, ask: Ask) -> Answer:
        """Deletes one key, or all keys with a prefix."""
        key = _key(ask)
        _exclude(ask, "recurse", "cas")
        if ask.has("recurse"):
            return await self._change(Operation("delete-tree", key))
        ask.named("key name")
        if ask.has("cas"):
            return await self._change(Operation("delete-cas", key, at=_number(ask, "cas")))
        return await self._change(Operation("delete", key))

    async def _change(self, operation: Operation) -> Answer:
        """Runs an operation and responds with `true`, or `false` if its precondition failed."""
        _, outcome = await self._store.change((operation,))
        for _, unmet in outcome.errors:
            if isinstance(unmet, Denied):
                raise Refusal(HTTPStatus.FORBIDDEN, str(unmet))
            if isinstance(unmet, Impossible):
                raise Refusal(HTTPStatus.INTERNAL_SERVER_ERROR, f"raft apply failed: {unmet}")
        return Answer(not outcome.errors)


def _key(ask: Ask) -> bytes:
    return ask.name.encode("utf-8", "surrogateescape")


def _exclude(ask: Ask, *names: str) -> None:
    """Rejects a request that has more than one of the given parameters."""
    if sum(map(ask.has, names)) > 1:
        told = "&".join(f"{name}={value}" for name, value in sorted(ask.request.query.items()))
        raise Refusal(HTTPStatus.BAD_REQUEST, f"Conflicting flags: {told}")


def _number(ask: Ask, name: str) -> int:
    """Parses an unsigned 64-bit parameter, which defaults to 0."""
    text = ask.text(name, "0")
    if not (text.isascii() and text.isdigit() and len(text) <= 40):
        why = "invalid syntax"
    elif int(text) > _NUMBER_MAX:
        why = "value out of range"
    else:
        return int(text)
    raise Refusal(
        HTTPStatus.INTERNAL_SERVER_ERROR, f'strconv.ParseUint: parsing "{text:.100}": {why}'
    )


def _folded(entries: Iterable[Entry], prefix: bytes, separator: bytes) -> Iterator[str]:
    """Yields the distinct keys, each truncated after the first separator that follows the
    prefix."""
    last = b""
    for entry in entries:
        name = entry.key
        end = name.find(separator, len(prefix)) if separator else -1
        if end >= 0:
            name = name[: end + len(separator)]
        if name != last:
            yield shown_key(name)
        last = name
