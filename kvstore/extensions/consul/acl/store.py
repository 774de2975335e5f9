"""Validates, writes and renders Consul's tokens, roles and policies.

A record's key is its kind and ID, such as `policy/ID`. Its rules are those that apply in this
datacenter, and its document holds the remaining fields of Consul's JSON. A built-in record is
stored when it is first changed or linked to. As in Consul, an invalid record gets status 500.
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
from base64 import b64encode
from collections.abc import Mapping, Sequence
from hashlib import sha256
from http import HTTPStatus
from itertools import islice
from typing import Any, Final
from uuid import uuid4

import msgpack

from kvstore.api.context import ExtensionContext
from kvstore.base.timestamps import rfc3339
from kvstore.errors import EtcdError, detach
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.acl.access import ANONYMOUS_ID
from kvstore.extensions.consul.acl.rules import (
    node_identity,
    parse_rules,
    rules_for_everything,
    service_identity,
)
from kvstore.extensions.consul.http.body_fields import ACL_RECORDS, read
from kvstore.extensions.consul.http.response import server_error
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.model.names import ValidationError
from kvstore.model.times import milliseconds
from kvstore.registry.authorization import PRINCIPAL
from kvstore.store.statemachine.auth.acl import (
    ACL_CONFLICT,
    ANONYMOUS_ALIAS,
    SUSPENDED,
    Access,
    AclRecord,
    Rule,
    alias_of,
)
from kvstore.store.statemachine.auth.principal import MEMBER

_LOG = logging.getLogger(__name__)
type Fields = dict[str, Any]
type _Change = tuple[str, int, AclRecord | None]

HIDDEN: Final = "<hidden>"
"""Replaces a secret in responses. Clients send it back when they update a token."""
DISABLED: Final = "disabled "
"""An imported policy or role whose `Imported` field has this prefix suspends its tokens."""
ID_FIELDS: Final = {"token": "AccessorID", "role": "ID", "policy": "ID"}
LINK_FIELDS: Final = {"policy": "Policies", "role": "Roles"}
RESERVED: Final = "00000000-0000-0000-0000-0000000000"
MANAGEMENT_ID: Final = f"{RESERVED}01"
_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
_NAMES: Final = {
    "policy": re.compile(r"(?=.{1,128}$)[\w-]+(/[\w-]*)?", re.ASCII),
    "role": re.compile(r"[\w-]{1,256}", re.ASCII),
}
_NAME_FIELD: Final = '"Name": "'
_IDENTITY_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9_-]{0,254}[a-z0-9])?")


def _name_alias(kind: str, name: str) -> str:
    return f"{kind} name/{name.lower()}"


def _name_of(record: AclRecord) -> str:
    """Returns the name of a role or policy without parsing its rules, which can be large. Quotes
    in JSON strings are escaped, so only the field itself matches."""
    start = record.document.index(_NAME_FIELD) + len(_NAME_FIELD)
    return record.document[start : record.document.index('"', start)]


def _builtin_policy(id_: str, name: str, access: Access, description: str) -> AclRecord:
    text, rules = rules_for_everything(access)
    document = json.dumps({"Name": name, "Description": description, "Rules": text})
    return AclRecord(
        f"policy/{id_}", _name_alias("policy", name), msgpack.packb(rules), (), 0, document
    )


_ANONYMOUS: Final = {"Description": "Anonymous Token", "Local": False, "CreateTime": rfc3339(0)}
_BUILTINS: Final = {
    each.key: each
    for each in (
        _builtin_policy(MANAGEMENT_ID, "global-management", Access.WRITE, "Unlimited access"),
        _builtin_policy(f"{RESERVED}02", "builtin/global-read-only", Access.READ, "Read access"),
        AclRecord(
            f"token/{ANONYMOUS_ID}",
            ANONYMOUS_ALIAS,
            msgpack.packb(()),
            (),
            0,
            json.dumps(_ANONYMOUS),
        ),
    )
}


class AclStore:
    """The ACL records on one member. Writes are authorized as `PRINCIPAL`."""

    def __init__(self, context: ExtensionContext) -> None:
        self._member = context.member
        self._store = context.store
        self._access = context.access
        self._datacenter = context.member.datacenter
        self._swept_ms = 0

    # ---- reading ---------------------------------------------------------------------------

    def find(self, kind: str, id_: str) -> AclRecord | None:
        """Returns a record from the local state, unless it has expired."""
        record = self._get(f"{kind}/{id_.lower()}")
        return None if record is None or self._has_expired(record) else record

    def find_by_name(self, kind: str, name: str) -> AclRecord | None:
        return self._with_alias(_name_alias(kind, name))

    def records(self, kind: str) -> list[AclRecord]:
        """Returns the unexpired records of one kind, ordered by ID."""
        found = {**_BUILTINS, **{each.key: each for each in self._access.state.acl.records()}}
        keys = sorted(key for key in found if key.startswith(kind))
        return [found[key] for key in keys if not self._has_expired(found[key])]

    def render(self, record: AclRecord, secret: str = HIDDEN) -> Fields:
        """Returns Consul's JSON for a record, without links to deleted records."""
        kind, _, id_ = record.key.partition("/")
        fields: Fields = {ID_FIELDS[kind]: id_, **json.loads(record.document)}
        if kind == "token":
            fields["SecretID"] = secret
        for linked in filter(None, map(self._get, record.links)):
            linked_kind, _, linked_id = linked.key.partition("/")
            link = {"ID": linked_id, "Name": _name_of(linked)}
            fields.setdefault(LINK_FIELDS[linked_kind], []).append(link)
        if record.expires_ms:
            fields["ExpirationTime"] = rfc3339(record.expires_ms)
        digest = sha256("".join((record.document, *record.links)).encode()).digest()
        indexes = {"CreateIndex": record.created or 1, "ModifyIndex": record.modified or 1}
        return {**fields, "Hash": b64encode(digest).decode(), **indexes}

    def _get(self, key: str) -> AclRecord | None:
        return self._access.state.acl.get(key) or _BUILTINS.get(key)

    def _with_alias(self, alias: str) -> AclRecord | None:
        candidates = self._access.state.acl.get(alias), *map(self._get, _BUILTINS)
        return next((each for each in candidates if each and each.alias == alias), None)

    def _has_expired(self, record: AclRecord) -> bool:
        return 0 < record.expires_ms <= self._member.wall_ms()

    # ---- writing ---------------------------------------------------------------------------

    async def save(
        self, kind: str, id_: str, body: Mapping[str, Any], *, importing: bool = False
    ) -> Fields:
        """Updates the record `id_`, or creates one if that is empty. Returns its JSON, with a
        `Warning` if a setting was ignored. Raises `ApiError`, `ValidationError` or `EtcdError`.

        An import creates or replaces the record, and accepts any secret and expiration time.
        """
        fields = read(ACL_RECORDS[kind], body)
        is_new, id_ = not id_, _id_of(kind, id_, fields)
        if is_new and kind == "token":
            fields["SecretID"] = _new_uuid("SecretID", fields)
        rules, warning = await self._rules_of(kind, fields)
        if importing and str(fields.get("Imported")).startswith(DISABLED):
            rules = [*rules, SUSPENDED]
        for attempt in range(limits.ACL_WRITE_ATTEMPTS):
            # Concurrent writes pick the same expired tokens, and would conflict in every attempt.
            expired = [] if attempt else await self._expired()
            await self._store.linearize()
            before = self.find(kind, id_)
            if is_new and (before is not None or self._with_alias(alias_of(id_))):
                raise server_error("Invalid Token: AccessorID is already in use")
            if before is None and not (is_new or importing):
                raise server_error(f"Cannot find {kind} {json.dumps(id_[:100])}")
            links = self._links(fields)
            record = AclRecord(f"{kind}/{id_}", "", msgpack.packb(rules), links, 0, "")
            document = _document(fields, before, importing=importing)
            if kind == "token":
                record = self._token(record, document, fields, before, importing=importing)
            else:
                record = self._named(record, document, importing=importing)
            record = record._replace(document=json.dumps(document))
            if await self._put(record, expired):
                stored = self._get(record.key) or record
                result = self.render(stored, fields.get("SecretID") or HIDDEN)
                return {**result, "Warning": warning} if warning else result
        raise ACL_CONFLICT

    async def delete(self, kind: str, id_: str) -> None:
        """Deletes a record if it exists."""
        key = f"{kind}/{id_.lower()}"
        if key in _BUILTINS:
            raise server_error(f"Delete operation not permitted on a built-in {kind}")
        for _ in range(limits.ACL_WRITE_ATTEMPTS):
            await self._store.linearize()
            record = self._get(key)
            if record is None or await self._commit([(key, record.modified, None)]):
                return
        raise ACL_CONFLICT

    async def delete_expired(self, now_ms: int) -> None:
        """Deletes the tokens that had expired at `now_ms`. Stops if one has changed meanwhile."""
        PRINCIPAL.set(MEMBER)
        expired: list[_Change] = [
            (each.key, each.modified, None)
            async for each in time_sliced(self._access.state.acl.records())
            if 0 < each.expires_ms <= now_ms
        ]
        for start in range(0, len(expired), limits.ACL_SWEEP_RECORDS):
            if not await self._commit(expired[start : start + limits.ACL_SWEEP_RECORDS]):
                return

    async def serve_import(self, kind: str, id_: str, text: str) -> list[str]:
        """Performs an `ImportAclRequest`. Raises `ValidationError` or `EtcdError`."""
        if kind not in ID_FIELDS or (id_ and not _UUID.fullmatch(id_)):
            raise ValidationError(
                "invalid ACL record; expected a policy, role or token with a UUID"
            )
        if not id_:
            return [json.dumps(self.render(each)) async for each in time_sliced(self.records(kind))]
        try:
            if text:
                await self.save(kind, id_, json.loads(text), importing=True)
            else:
                await self.delete(kind, id_)
        except (ApiError, ValueError, RecursionError) as error:
            raise ValidationError(str(error)) from None
        return []

    async def _put(self, record: AclRecord, expired: Sequence[AclRecord]) -> bool:
        """Writes a record that was validated against the local state, and removes expired tokens.
        Returns False if that state is outdated."""
        table = self._access.state.acl
        before = table.get(record.key)
        if before is not None and before._replace(created=0, modified=0) == record:
            return True
        if before is None:  # taking permissions away must work even if the store is full
            self._store.check_quota(len(record.document) + len(record.rules))
        # A token with another secret is a new one, which requests with the old secret cannot use.
        replaced = [each for each in (before, table.get(record.alias)) if each is not None]
        if not record.key.startswith("token/") or (before and before.alias == record.alias):
            replaced = []
        removed = {each.key: each for each in (*replaced, *expired)}
        count = sum(map(len, table.shards)) // 2 - len(removed)
        if before is None and count >= limits.ACL_RECORDS_MAX:
            raise server_error(
                f"cannot store more than {limits.ACL_RECORDS_MAX} tokens, roles and policies; "
                "delete unused ones"
            )
        changes: list[_Change] = [(key, each.modified, None) for key, each in removed.items()]
        changes += [(key, 0, _BUILTINS[key]) for key in record.links if table.get(key) is None]
        expected = before.modified if before and before.key not in removed else 0
        return await self._commit([*changes, (record.key, expected, record)])

    async def _expired(self) -> list[AclRecord]:
        """Returns a batch of expired tokens if a sweep is due."""
        now_ms = self._member.wall_ms()
        if abs(now_ms - self._swept_ms) < limits.ACL_SWEEP_MS:
            return []
        expired = filter(self._has_expired, self._access.state.acl.records())
        batch = list(islice(expired, limits.ACL_SWEEP_RECORDS))
        if len(batch) < limits.ACL_SWEEP_RECORDS:
            self._swept_ms = now_ms
        now_ms = await self._member.earliest_wall_ms() if batch else 0
        return [each for each in batch if each.expires_ms <= now_ms]

    async def _commit(self, changes: Sequence[_Change]) -> bool:
        try:
            await self._access.change_acl(msgpack.packb(changes), PRINCIPAL.get())
        except EtcdError as error:
            if error != ACL_CONFLICT:
                raise
            detach(error)
            return False
        # A member catches up when it sees an unknown token, but not before it filters a list.
        key = changes[-1][0]
        if key in _BUILTINS or any(expected for each, expected, _ in changes if each == key):
            await self._member.catch_up_peers()
        return True

    # ---- validation ------------------------------------------------------------------------

    async def _rules_of(self, kind: str, fields: Fields) -> tuple[list[Rule], str]:
        """Returns the record's own rules for this datacenter, and a warning or ""."""
        if kind != "policy":
            return self._identity_rules(fields), ""
        text = fields.setdefault("Rules", "")
        if len(text.encode()) > limits.ACL_RULES_BYTES_MAX:
            raise ApiError(
                HTTPStatus.BAD_REQUEST,
                f"the rules exceed {limits.ACL_RULES_BYTES_MAX} bytes; split the policy",
            )
        try:
            rules, ignored = await asyncio.to_thread(parse_rules, text)
        except ValueError as error:
            raise server_error(f"Failed to parse ACL rules: {error}") from None
        warning = f"unknown settings have no effect: {', '.join(ignored)!a:.200}" if ignored else ""
        if warning:
            _LOG.warning("Consul policy %.130r: %s", fields.get("Name"), warning)
        return rules if self._applies(fields) else [], warning

    def _applies(self, fields: Fields) -> bool:
        return self._datacenter in (fields.get("Datacenters") or [self._datacenter])

    def _identity_rules(self, fields: Fields) -> list[Rule]:
        rules = []
        for each in fields.get("ServiceIdentities", ()):
            name = _identity_name("Service", each)
            if fields.get("Local") and each.get("Datacenters"):
                raise server_error(
                    f'Service identity "{name}" of a local token cannot set Datacenters'
                )
            rules += service_identity(name) if self._applies(each) else []
        for each in fields.get("NodeIdentities", ()):
            name = _identity_name("Node", each)
            if not each.get("Datacenter"):
                raise server_error(f'Node identity "{name}" is missing the Datacenter field')
            rules += node_identity(name) if each["Datacenter"] == self._datacenter else []
        return rules

    def _links(self, fields: Fields) -> tuple[str, ...]:
        keys: dict[str, None] = {}
        for kind, field in LINK_FIELDS.items():
            for link in fields.get(field, ()):
                id_, name = link.get("ID", ""), link.get("Name", "")
                found = self.find(kind, id_) if id_ else self.find_by_name(kind, name)
                if found is None:
                    requested = json.dumps((id_ or name)[:256])
                    raise server_error(
                        f"No such ACL {kind} with {'ID' if id_ else 'name'} {requested}"
                    )
                keys[found.key] = None
        return tuple(keys)

    def _named(self, record: AclRecord, document: Fields, *, importing: bool) -> AclRecord:
        """Completes a role or policy, and its `document`."""
        kind, name = record.key.partition("/")[0], document.get("Name", "")
        title, builtin = kind.title(), _BUILTINS.get(record.key)
        if not _NAMES[kind].fullmatch(name) or (name.startswith("builtin/") and not builtin):
            raise server_error(
                f"Invalid {title}: invalid Name {json.dumps(name[:300])}; use letters, digits, '-' "
                "and '_'"
            )
        if (other := self.find_by_name(kind, name)) is not None and other.key != record.key:
            raise server_error(f'Invalid {title}: A {title} with Name "{name}" already exists')
        if builtin is not None:
            text = json.loads(builtin.document)["Rules"]
            if not importing and (document["Rules"] != text or "Datacenters" in document):
                raise server_error(
                    "Changing the Rules or Datacenters of a built-in policy is not permitted"
                )
            record, document["Rules"] = builtin, text
        return record._replace(alias=_name_alias(kind, name))

    def _token(
        self,
        record: AclRecord,
        document: Fields,
        fields: Fields,
        before: AclRecord | None,
        *,
        importing: bool,
    ) -> AclRecord:
        """Completes a token, and its `document`."""
        now_ms, secret = self._member.wall_ms(), fields.get("SecretID") or HIDDEN
        if secret == HIDDEN and before is None:
            raise server_error("Invalid Token: SecretID is missing")
        alias = before.alias if before and secret == HIDDEN else alias_of(secret)
        expires_ms = _expiration_ms(fields, now_ms)
        old = json.loads(before.document) if before else {}
        created = (importing and fields.get("CreateTime")) or old.get("CreateTime")
        document |= {"Local": fields.get("Local", False), "CreateTime": created or rfc3339(now_ms)}
        if before is not None and (not importing or before.key in _BUILTINS):
            unchanged = {
                "SecretID": alias == before.alias,
                "Local": document["Local"] == old["Local"],
                "ExpirationTime": expires_ms in (0, before.expires_ms),
            }
            if changed := [name for name, same in unchanged.items() if not same]:
                raise server_error(f"Changing a token's {changed[0]} is not permitted")
            expires_ms = before.expires_ms
        elif expires_ms and not importing and expires_ms - now_ms not in limits.ACL_TOKEN_TTLS_MS:
            raise server_error(
                "ExpirationTime must be between 1m0s and 24h0m0s in the future "
                f"(was {(expires_ms - now_ms) / 1000:g}s)"
            )
        other = self._with_alias(alias)
        in_use = other is not None and other.key != record.key and not self._has_expired(other)
        # Accessors are not secret.
        if in_use or self.find("token", secret) or record.key == f"token/{secret.lower()}":
            raise server_error("Invalid Token: SecretID is already in use")
        return record._replace(alias=alias, expires_ms=expires_ms)


def _id_of(kind: str, id_: str, fields: Fields) -> str:
    """Returns the ID of the record to write, given the ID in the URL."""
    field = ID_FIELDS[kind]
    if not id_ and (kind == "token" or not fields.get(field)):
        return _new_uuid(field, fields).lower()
    if (fields.get(field) or id_).lower() != id_.lower():
        problem = "does not match the URL" if id_ else f"cannot be specified for a new {kind}"
        raise ApiError(HTTPStatus.BAD_REQUEST, f"Bad request: the {field} {problem}")
    return id_.lower()


def _new_uuid(field: str, fields: Fields) -> str:
    """Validates an ID or secret that the client has chosen, or generates one."""
    value: str = fields.get(field) or str(uuid4())
    if not _UUID.fullmatch(value):
        raise server_error(f"Invalid Token: {field} is not a valid UUID")
    if value.startswith(RESERVED):
        raise server_error(f'Invalid Token: UUIDs with the prefix "{RESERVED}" are reserved')
    return value


def _document(fields: Fields, before: AclRecord | None, *, importing: bool) -> Fields:
    document = {"Description": fields.get("Description", "")}
    for name in ("Name", "Datacenters", "ServiceIdentities", "NodeIdentities"):
        if fields.get(name):
            document[name] = fields[name]
    if fields.get("Rules") is not None:
        document["Rules"] = fields["Rules"]
    if importing:
        document["Imported"] = fields.get("Imported") or True
    elif before is not None and (mark := json.loads(before.document).get("Imported")):
        document["Imported"] = mark
    return document


def _identity_name(kind: str, identity: Fields) -> str:
    name: str = identity.get(f"{kind}Name", "")
    if not _IDENTITY_NAME.fullmatch(name):
        raise server_error(
            f"{kind} identity {json.dumps(name[:300])} has an invalid name; use lowercase letters, "
            "digits, '-' and '_'"
        )
    return name


def _expiration_ms(fields: Fields, now_ms: int) -> int:
    """Returns the requested expiration time, or 0 for none."""
    text, ttl_s = fields.get("ExpirationTime", ""), fields.get("ExpirationTTL", 0)
    if not text or text.startswith("0001-01-01T00:00:00"):  # Go's zero time
        return max(1, now_ms + round(ttl_s * 1000)) if ttl_s else 0
    if ttl_s:
        raise server_error("Invalid Token: set either ExpirationTTL or ExpirationTime")
    return max(1, milliseconds(text))
