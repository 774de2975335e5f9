"""Checks Consul requests against the rules of their ACL token.

A kvstore user has permissions on key ranges instead of rules. The store enforces those on every
write, so `Authorizer.require` has nothing to check for a user.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Final

from kvstore.api.context import ExtensionContext
from kvstore.errors import INVALID_AUTH_TOKEN, REQUEST_TOO_LARGE, Code, EtcdError
from kvstore.extensions.consul.model.instance_data import node_of
from kvstore.extensions.consul.model.keys import ROOT, key_text, prefix_end
from kvstore.extensions.consul.model.services import service_name_of, service_of
from kvstore.extensions.consul.storage import kv_prefix
from kvstore.model.fields import DEFAULT_NAMESPACE
from kvstore.model.instances import Instance
from kvstore.model.names import SERVICES_PREFIX
from kvstore.registry.authorization import PRINCIPAL, may_read
from kvstore.store.statemachine.auth.acl import Access, RuleSet
from kvstore.store.statemachine.auth.permissions import UserPermissions
from kvstore.store.statemachine.auth.principal import AuthMethod, Principal

ANONYMOUS_ID: Final = "00000000-0000-0000-0000-000000000002"
_SERVICES: Final = SERVICES_PREFIX + DEFAULT_NAMESPACE.encode() + b"/"


def rules_of(permissions: UserPermissions | None) -> RuleSet | None:
    """Returns the rules of an ACL token, or None for any other client."""
    return None if permissions is None else permissions.rules


def _encoded(name: str | bytes) -> bytes:
    return name if isinstance(name, bytes) else name.encode(errors="replace")


def is_visible(
    permissions: UserPermissions | None, resource: str, name: str | bytes, *, to_user: bool = False
) -> bool:
    """Returns whether a client may read a resource. `to_user` is the result for a restricted
    kvstore user."""
    if permissions is None:
        return True
    rules = permissions.rules
    return to_user if rules is None else rules.allows(resource, _encoded(name), Access.READ)


def is_record_visible(
    permissions: UserPermissions | None, resource: str, name: str | bytes, key: bytes
) -> bool:
    """Like `is_visible`, for a resource that is stored under one key."""
    to_user = permissions is not None and permissions.readable.covers(key, b"")
    return is_visible(permissions, resource, name, to_user=to_user)


def is_service_visible(permissions: UserPermissions | None, instance: Instance) -> bool:
    """Like `is_visible`, for the service of an instance."""
    if permissions is None:
        return True
    if permissions.rules is None:
        return may_read(permissions, instance.name.of)
    return is_visible(permissions, "service", service_name_of(instance))


def is_instance_visible(rules: RuleSet | None, instance: Instance) -> bool:
    """Returns whether an ACL token, if there is one, may read an instance's service and node."""
    return rules is None or (
        rules.allows("service", _encoded(service_name_of(instance)), Access.READ)
        and rules.allows("node", _encoded(node_of(instance)), Access.READ)
    )


class Authorizer:
    """Authorizes the request that the current task is handling."""

    def __init__(self, context: ExtensionContext) -> None:
        self._access = context.access
        self._store = context.store
        prefixes = kv_prefix(context), ROOT, _SERVICES
        self._scope = tuple((each, prefix_end(each)) for each in prefixes)

    @property
    def rules(self) -> RuleSet | None:
        """The current rules of the client's ACL token, or None if it has none. Raises EtcdError if
        the token has been deleted."""
        principal = PRINCIPAL.get()
        if (
            principal is None
            or principal.method is not AuthMethod.ACL
            or not (auth := self._access.state).enabled
        ):
            return None
        if (permissions := auth.token_permissions(principal)) is None:
            raise INVALID_AUTH_TOKEN
        return permissions.rules

    def allows(self, resource: str, name: str | bytes, level: Access = Access.WRITE) -> bool:
        """Returns whether `require` would succeed."""
        rules = self.rules
        return rules is None or rules.allows(resource, _encoded(name), level)

    def check(self, resource: str, name: str | bytes, level: Access = Access.READ) -> None:
        """Raises EtcdError if the client's ACL token lacks a permission."""
        if not self.allows(resource, name, level):
            raise _denial(resource, _encoded(name), level)

    def require(self, resource: str, name: str | bytes, level: Access = Access.WRITE) -> None:
        """Like `check`, and lets the request write on the condition that the token still has the
        permission when each write is applied. Without this call, every write is denied."""
        principal, rules = PRINCIPAL.get(), self.rules
        if principal is None or rules is None:
            return
        need = resource, _encoded(name), level
        if not rules.allows(*need):
            raise _denial(*need)
        if need not in principal.needs:
            needs = (*principal.needs, need)
            principal = Principal(AuthMethod.ACL, principal.user, principal.at, needs, self._scope)
            if len(principal.packed) > self._store.max_request_bytes:
                raise REQUEST_TOO_LARGE
            PRINCIPAL.set(principal)

    def require_privileged(self, resource: str, name: str, level: Access) -> None:
        """Like `require`, for requests that a kvstore user may make only with the root role."""
        permissions = self._access.permissions(PRINCIPAL.get())
        if permissions is not None and permissions.rules is None:
            raise EtcdError(
                Code.PERMISSION_DENIED,
                f"the request needs permission '{resource}:{level.name.lower()}', or the token of "
                "a user with the root role. Send a token in X-Consul-Token",
            ).with_detail(permissions.admin_denial().detail)
        self.require(resource, name, level)

    def require_registration(self, instance: Instance, spellings: Iterable[str]) -> None:
        """Requires the permissions to register a service.

        Names such as `a_b` and `a-b` are one service here but two in Consul, so the token must not
        reach one by way of the other. `spellings` are the names that its instances have now.
        """
        if (rules := self.rules) is None:
            return
        name, label = service_name_of(instance), instance.service
        names = [name, *(each for each in spellings if each.lower() != name.lower())]
        own, other = (rules.match("service", _encoded(each))[0] for each in (name, label))
        if label != name.lower() and other >= own:
            names.append(label)
        service = service_of(instance)
        if service.get("Kind") == "connect-proxy":
            names += filter(None, [service.get("Proxy", {}).get("DestinationServiceName")])
        for each in names:
            self.require("service", each)


def _denial(resource: str, name: bytes, level: Access) -> EtcdError:
    principal = PRINCIPAL.get()
    accessor = principal.user.partition("/")[2] if principal else ANONYMOUS_ID
    token = "anonymous token" if accessor == ANONYMOUS_ID else f"token with AccessorID '{accessor}'"
    word = min(level, Access.WRITE).name.lower()
    target = f" on {json.dumps(key_text(name[:200]))}" if name else ""
    return EtcdError(
        Code.PERMISSION_DENIED, f"{token} lacks permission '{resource}:{word}'{target}"
    )
