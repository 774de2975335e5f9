"""Permissions for Namespaces and EndpointSlices.

Earlier versions skipped these kinds in files, so existing roles have no permission for them. A file
that such a user could apply must keep working: the resources that the user may not change are
skipped with a warning. They are never written.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress

from kvstore.errors import EtcdError
from kvstore.extensions.mesh.manifests.apply_plan import LoadResult, ParsedResource
from kvstore.extensions.mesh.manifests.parser import Problem, decode
from kvstore.extensions.mesh.names import resource_of_key
from kvstore.extensions.mesh.resources.endpoint_slices import EndpointSlice
from kvstore.extensions.mesh.resources.model import LATER_KINDS, Kind
from kvstore.extensions.mesh.services.permissions import keys_of_service
from kvstore.model.fields import ServiceName
from kvstore.model.names import ValidationError
from kvstore.store.member.indexes.key_change import StoredKey
from kvstore.store.statemachine.auth.permissions import UserPermissions


def has_later_kinds(loaded: LoadResult) -> bool:
    """Returns whether the manifests contain a Namespace or an EndpointSlice."""
    return any(each.resource.kind in LATER_KINDS for each in loaded.resources)


def without_denied(
    loaded: LoadResult,
    permissions: UserPermissions | None,
    stored: Mapping[bytes, StoredKey],
    *,
    writes: bool,
) -> LoadResult:
    """Replaces each resource of these kinds with a warning, unless the user may read it and, if
    `writes` is true, change it.

    `permissions` is None for an unrestricted user.
    """
    if permissions is None:
        return loaded
    allowed, problems = [], list(loaded.problems)
    for each in loaded.resources:
        if denial := _denial(each, permissions, stored.get(each.resource.key), writes=writes):
            text = f"{each.resource} is skipped: {denial}"
            problems.append(Problem(each.source, 0, "", text, is_warning=True))
        else:
            allowed.append(each)
    return LoadResult(tuple(allowed), tuple(problems))


def _denial(
    parsed: ParsedResource,
    permissions: UserPermissions,
    old: StoredKey | None,
    *,
    writes: bool,
) -> str:
    key = parsed.resource.key
    if parsed.resource.kind not in LATER_KINDS:
        return ""
    try:
        permissions.read(key)
        if writes:
            permissions.write(key)
    except EtcdError as error:
        needed = "read and write" if writes else "read"
        return _with_remedy(f"it requires {needed} permission on {key.decode()}", error)
    return slice_denial(permissions, key, old, parsed.value) if writes else ""


def _with_remedy(text: str, denial: EtcdError) -> str:
    return f"{text}; {denial.detail}" if denial.detail else text


def slice_denial(
    permissions: UserPermissions, key: bytes, old: StoredKey | None, new: bytes | None
) -> str:
    """Returns why a user may not change an EndpointSlice, or an empty string. A slice directs
    traffic as a registration does, so the user must be allowed to register instances of the
    services that it names before and after the change."""
    if resource_of_key(key)[0] != Kind.ENDPOINT_SLICE.lower():
        return ""
    for service in _services(key, old.value if old else None, new):
        ((prefix, end),) = keys_of_service(service)
        try:
            permissions.write(prefix, end)
        except EtcdError as error:
            return _with_remedy(
                f"it directs the traffic of {service}, which requires write permission on the "
                f"prefix {prefix.decode()}",
                error,
            )
    return ""


def _services(key: bytes, *values: bytes | None) -> Iterator[ServiceName]:
    for value in filter(None, values):
        with suppress(ValidationError):  # an unreadable slice directs no traffic
            resource = decode(key, value)
            if isinstance(resource.spec, EndpointSlice) and resource.spec.service:
                yield ServiceName(resource.name.namespace, resource.spec.service)
