"""Handlers for `/v1/acl/`, and for the permission queries of local agents."""

from __future__ import annotations

from functools import partial
from http import HTTPStatus
from typing import Final
from uuid import NAMESPACE_URL, uuid5

from kvstore.api.context import ExtensionContext
from kvstore.base.audit_notes import note, note_kind
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.acl.access import ANONYMOUS_ID, Authorizer
from kvstore.extensions.consul.acl.rules import NAMED, UNNAMED
from kvstore.extensions.consul.acl.store import (
    ID_FIELDS,
    LINK_FIELDS,
    MANAGEMENT_ID,
    AclStore,
    Fields,
)
from kvstore.extensions.consul.catalog.change_index import ChangeIndex
from kvstore.extensions.consul.catalog.lookups import serialize
from kvstore.extensions.consul.catalog.view import ConsulView
from kvstore.extensions.consul.http.body_fields import ACL_CHECK, ACL_RECORDS, read
from kvstore.extensions.consul.http.consistency import confirm_read
from kvstore.extensions.consul.http.request import ConsulRequest
from kvstore.extensions.consul.http.response import ConsulResult, Handler
from kvstore.extensions.consul.model.keys import EVENTS, QUERIES, prefix_end
from kvstore.extensions.consul.model.services import instance_of
from kvstore.extensions.consul.storage import kv_prefix
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.frontends.http.wait import Wait, WaitEnd
from kvstore.model.fields import DEFAULT_NAMESPACE, ServiceName
from kvstore.model.foreign_names import label_of
from kvstore.model.names import node_key, service_prefix
from kvstore.registry.authorization import PRINCIPAL
from kvstore.store.statemachine.auth.acl import Access
from kvstore.store.statemachine.auth.permissions import UserPermissions
from kvstore.store.statemachine.auth.principal import AuthMethod
from kvstore.store.statemachine.consul.records import SESSIONS

_LISTS: Final = {"token": "tokens", "role": "roles", "policy": "policies"}
_LEVELS: Final = {"read": Access.READ, "list": Access.LIST, "write": Access.WRITE}
_NOT_FOUND: Final = "ACL not found"
_TOPIC: Final = "acl"


class AclEndpoints:
    """Endpoints that manage tokens, roles and policies."""

    def __init__(self, context: ExtensionContext, view: ConsulView) -> None:
        self._context, self._view = context, view
        self._access = context.access
        self._authorizer = Authorizer(context)
        self._acl_store = AclStore(context)
        self._change_index = ChangeIndex()
        context.access.subscribe(self._on_change)
        routes: dict[tuple[str, str], Handler] = {
            ("GET", "acl/token/self"): self._self,
            ("PUT", "acl/bootstrap"): self._bootstrap,
            ("GET", "acl/replication"): self._replication,
            ("GET", "acl/auth-methods"): self._empty_list,
            ("GET", "acl/binding-rules"): self._empty_list,
            **{(method, "acl/"): self._unsupported for method in ("GET", "PUT", "POST", "DELETE")},
            **{("GET", f"acl/{kind}/name/"): partial(self._by_name, kind) for kind in LINK_FIELDS},
        }
        for kind, plural in _LISTS.items():
            routes["GET", f"acl/{plural}"] = partial(self._list, kind)
            routes["GET", f"acl/{kind}/"] = partial(self._by_id, kind)
            routes["PUT", f"acl/{kind}"] = routes["PUT", f"acl/{kind}/"] = partial(self._save, kind)
            routes["DELETE", f"acl/{kind}/"] = partial(self._delete, kind)
        self.routes: dict[tuple[str, str], Handler] = {
            **{route: partial(self._if_enabled, handler) for route, handler in routes.items()},
            ("POST", "internal/acl/authorize"): self._authorize,
        }

    def _on_change(self) -> None:
        self._change_index.advance((_TOPIC,), self._revision)

    @property
    def _revision(self) -> int:
        return self._access.state.acl.revision

    async def _if_enabled(self, handler: Handler, req: ConsulRequest) -> ConsulResult | Wait:
        """Calls a handler on a current state, after the wait of a blocking query."""
        if not self._access.enabled:
            await self._access.try_catch_up()
        if self._access.enabled:
            wait_end = req.request.wait_end
            if wait_end is None or wait_end is WaitEnd.TIMEOUT:
                await confirm_read(self._context, req)
            blocks = wait_end is None and req.index > 0 and req.request.method == "GET"
            if blocks and req.index >= self._revision:
                return req.wait(partial(self._change_index.subscribe, _TOPIC, req.index))
        await req.authenticate(self._access)
        if not self._access.enabled:
            raise ApiError(
                HTTPStatus.UNAUTHORIZED,
                "ACL support disabled: run `kvstore auth enable` to enforce tokens and policies",
            )
        return await handler(req)

    # ---- reading ---------------------------------------------------------------------------

    async def _list(self, kind: str, req: ConsulRequest) -> ConsulResult:
        self._authorizer.require_privileged("acl", "", Access.READ)
        if req.text("filter"):
            raise ApiError(HTTPStatus.BAD_REQUEST, f"?filter is not supported for {_LISTS[kind]}")
        revision = self._revision
        links = {f"{each}/{req.text(each).lower()}" for each in LINK_FIELDS if req.text(each)}
        records = [] if req.text("authmethod") else self._acl_store.records(kind)
        service = req.text("servicename")

        def is_selected(row: Fields) -> bool:
            row.pop("Rules", None)
            identities = row.get("ServiceIdentities", ())
            return not service or any(each["ServiceName"] == service for each in identities)

        linking = (each for each in records if links.issubset(each.links))
        rows = [
            row
            async for row in time_sliced(map(self._acl_store.render, linking))
            if is_selected(row)
        ]
        return ConsulResult(body=await serialize(rows, pretty=req.has("pretty")), index=revision)

    async def _by_id(self, kind: str, req: ConsulRequest) -> ConsulResult:
        self._authorizer.require_privileged("acl", "", Access.READ)
        record = self._acl_store.find(kind, req.require_name(f"{kind} ID"))
        if record is None:
            status = HTTPStatus.NOT_FOUND if kind == "role" else HTTPStatus.FORBIDDEN
            raise ApiError(status, _NOT_FOUND)
        fields = self._acl_store.render(record)
        if kind == "token" and req.flag("expanded"):
            roles = self._linked("role", fields)
            fields |= {
                "ExpandedRoles": roles,
                "ExpandedPolicies": self._linked("policy", fields, *roles),
                "AgentACLDefaultPolicy": "deny",
            }
        return ConsulResult(fields, self._revision)

    def _linked(self, kind: str, *owners: Fields) -> list[Fields]:
        ids = sorted({link["ID"] for each in owners for link in each.get(LINK_FIELDS[kind], ())})
        return [
            self._acl_store.render(found)
            for id_ in ids
            if (found := self._acl_store.find(kind, id_))
        ]

    async def _by_name(self, kind: str, req: ConsulRequest) -> ConsulResult:
        self._authorizer.require_privileged("acl", "", Access.READ)
        record = self._acl_store.find_by_name(kind, req.require_name(f"{kind} name"))
        if record is None:
            raise ApiError(HTTPStatus.NOT_FOUND, _NOT_FOUND)
        return ConsulResult(self._acl_store.render(record), self._revision)

    async def _self(self, req: ConsulRequest) -> ConsulResult:
        principal = PRINCIPAL.get()
        if principal is None or principal.method is AuthMethod.ACL:
            id_ = principal.user.partition("/")[2] if principal else ANONYMOUS_ID
            if not req.token or (record := self._acl_store.find("token", id_)) is None:
                raise ApiError(HTTPStatus.FORBIDDEN, _NOT_FOUND)
            return ConsulResult(self._acl_store.render(record, req.token), self._revision)
        management = {"ID": MANAGEMENT_ID, "Name": "global-management"}
        fields = {
            "AccessorID": str(uuid5(NAMESPACE_URL, f"kvstore:user:{principal.user}")),
            "SecretID": req.token,
            "Description": f"kvstore user {principal.user}",
            "Policies": [management] if req.permissions is None else [],
            "Local": False,
        }
        return ConsulResult(fields, self._revision)

    # ---- writing ---------------------------------------------------------------------------

    async def _save(self, kind: str, req: ConsulRequest) -> ConsulResult:
        self._authorizer.require_privileged("acl", "", Access.WRITE)
        if kind == "token" and req.name.endswith("/clone"):
            saved = await self._acl_store.save(kind, "", await self._clone(req))
        else:
            saved = await self._acl_store.save(kind, req.name, await req.object())
        note(object=kind, object_id=saved[ID_FIELDS[kind]])
        warning = saved.pop("Warning", "").replace('"', "'")
        return ConsulResult(saved, headers={"Warning": f'299 - "{warning}"'} if warning else {})

    async def _clone(self, req: ConsulRequest) -> Fields:
        """Returns the definition of a token with the same permissions and expiration time."""
        body = read(ACL_RECORDS["token"], await req.object()) if await req.body() else {}
        original = self._acl_store.find("token", req.name.removesuffix("/clone"))
        if original is None:
            raise ApiError(HTTPStatus.FORBIDDEN, _NOT_FOUND)
        fields = self._acl_store.render(original)
        description = body.get("Description") or fields["Description"]
        return {**fields, "AccessorID": "", "SecretID": "", "Description": description}

    async def _delete(self, kind: str, req: ConsulRequest) -> ConsulResult:
        self._authorizer.require_privileged("acl", "", Access.WRITE)
        id_, principal = req.require_name(f"{kind} ID").lower(), PRINCIPAL.get()
        if self._authorizer.rules and principal and principal.user == f"{kind}/{id_}":
            raise ApiError(
                HTTPStatus.INTERNAL_SERVER_ERROR,
                "Deletion of the request's authorization token is not permitted",
            )
        if self._acl_store.find(kind, id_):  # any other value could be a secret, sent by mistake
            note(object=kind, object_id=id_)
        await self._acl_store.delete(kind, id_)
        return ConsulResult(True)

    # ---- features that kvstore lacks ---------------------------------------------------------

    async def _bootstrap(self, _req: ConsulRequest) -> ConsulResult:
        raise ApiError(
            HTTPStatus.FORBIDDEN,
            "Permission denied: ACL bootstrap no longer allowed; `kvstore user token` creates a "
            "management token for a user with the root role",
        )

    async def _replication(self, _req: ConsulRequest) -> ConsulResult:
        return ConsulResult({"Enabled": False, "Running": False, "SourceDatacenter": ""})

    async def _empty_list(self, _req: ConsulRequest) -> ConsulResult:
        self._authorizer.require_privileged("acl", "", Access.READ)
        return ConsulResult([], self._revision)

    async def _unsupported(self, _req: ConsulRequest) -> ConsulResult:
        raise ApiError(
            HTTPStatus.NOT_IMPLEMENTED,
            "kvstore does not support auth methods, binding rules, templated policies or the "
            "legacy ACL API; use /v1/acl/token, /v1/acl/role and /v1/acl/policy",
        )

    # ---- permission queries ------------------------------------------------------------------

    async def _authorize(self, req: ConsulRequest) -> ConsulResult:
        """Reports which of the listed permissions the client has. Fails if it may write a service
        in `?registration`, but not the other spellings of its name."""
        note_kind(None)
        body = await req.json()
        if not isinstance(body, list) or len(body) > limits.ACL_CHECKS_MAX:
            text = f"Bad request: expected a list of at most {limits.ACL_CHECKS_MAX} permissions"
            raise ApiError(HTTPStatus.BAD_REQUEST, text)
        checks = [read(ACL_CHECK, each) for each in body]
        if not all(self._allows(req.permissions, each) for each in checks):
            await self._access.try_catch_up()
            await req.authenticate(self._access)
        for name in req.values("registration"):
            if self._authorizer.allows("service", name):
                instance = instance_of({"Service": name}, "localhost")
                self._authorizer.require_registration(
                    instance, self._view.spellings(instance.service)
                )
        answers = [{**each, "Allow": self._allows(req.permissions, each)} for each in checks]
        return ConsulResult(answers)

    def _allows(self, permissions: UserPermissions | None, check: Fields) -> bool:
        resource, access = check.get("Resource", ""), _LEVELS.get(check.get("Access", ""))
        if access is None or resource not in (*NAMED, *UNNAMED):
            text = f"Bad request: invalid resource or access level in {check!r:.200}"
            raise ApiError(HTTPStatus.BAD_REQUEST, text)
        name = check.get("Segment", "") if resource in NAMED else ""
        if permissions is None:
            return True
        if permissions.rules is not None:
            return permissions.rules.allows(resource, name.encode(), access)
        # A user needs permission on the keys that store the resource.
        ranges = permissions.writable if access is Access.WRITE else permissions.readable
        if resource in ("key", "node"):
            key = node_key(name) if resource == "node" else kv_prefix(self._context) + name.encode()
            return ranges.covers(key, b"")
        service = service_prefix(ServiceName(DEFAULT_NAMESPACE, label_of(name)))
        prefixes = {"service": service, "session": SESSIONS, "event": EVENTS, "query": QUERIES}
        prefix = prefixes.get(resource)
        return prefix is not None and ranges.covers(prefix, prefix_end(prefix))
