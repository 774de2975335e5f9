"""The principal of the current registry request, and permission checks for it.

`PRINCIPAL` is a context variable, and each write carries its value into the log. Front ends set it
for each request, and the registry's background tasks set it to the member itself. If it is unset,
the request is anonymous, which permits little when authentication is enabled.
"""

from __future__ import annotations

from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

from kvstore.base.audit_notes import CURRENT, note_change
from kvstore.model.names import (
    SERVICES_PREFIX,
    InstanceName,
    ServiceName,
    ValidationError,
    service_prefix,
    split_key,
)

if TYPE_CHECKING:
    from kvstore.store.member.member import Member
    from kvstore.store.member.users import Principal, UserPermissions


PRINCIPAL: Final[ContextVar[Principal | None]] = ContextVar("PRINCIPAL", default=None)


def note_instance(name: InstanceName) -> None:
    """Adds an instance to the current HTTP request's audit event."""
    if CURRENT.get() is not None:
        note_change(namespace=name.namespace, service=name.service, instance=name.id)


def note_key(key: bytes) -> None:
    """Adds a key, or the instance that it stores, to the current HTTP request's audit event."""
    if CURRENT.get() is None:
        return
    if key.startswith(SERVICES_PREFIX):
        with suppress(ValidationError):
            note_instance(split_key(key))
            return
    # Not `key`, which prefix filters would apply to: destroying a session can delete any key.
    note_change(internal_key=key)


def permit_key(member: Member, key: bytes) -> None:
    """Raises unless the current user may write the key, according to this member's auth state."""
    note_key(key)
    if member.users.state.enabled:
        member.users.permit_writing(PRINCIPAL.get(), key)


def may_read(permissions: UserPermissions | None, service: ServiceName) -> bool:
    """Returns whether the permissions allow reading all instances of a service. None means
    unrestricted."""
    if permissions is None:
        return True
    prefix = service_prefix(service)
    return permissions.readable.covers(prefix, prefix[:-1] + b"0")  # "0" is the byte after "/"


def permit_service(permissions: UserPermissions | None, service: ServiceName) -> None:
    """Raises unless `may_read` is true."""
    if permissions is not None:
        prefix = service_prefix(service)
        permissions.read(prefix, prefix[:-1] + b"0")
