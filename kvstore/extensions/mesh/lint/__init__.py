"""Warns about configuration that is valid but probably unintended.

`check` analyzes all resources together with the registry's contents. It also repeats the warnings
that were found while parsing each resource (`MeshResource.remarks`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from kvstore.extensions.mesh.lint.access import check_access
from kvstore.extensions.mesh.lint.authorizers import check_authorizers
from kvstore.extensions.mesh.lint.credentials import check_credentials
from kvstore.extensions.mesh.lint.endpoint_slices import check_endpoint_slices
from kvstore.extensions.mesh.lint.entries import check_entries
from kvstore.extensions.mesh.lint.gateway import check_gateways
from kvstore.extensions.mesh.lint.gateway_api import check_gateway_api
from kvstore.extensions.mesh.lint.host_index import HostDirectory
from kvstore.extensions.mesh.lint.ownership import check_ownership
from kvstore.extensions.mesh.lint.routes import check_routes
from kvstore.extensions.mesh.lint.rules import check_rules
from kvstore.extensions.mesh.lint.targets import ClientType, unsupported
from kvstore.extensions.mesh.lint.warning import LintWarning
from kvstore.extensions.mesh.names import DOMAIN, Scope
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.workloads import ServiceView
from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.model.fields import ServiceName

__all__ = ("LintWarning", "ClientType", "check", "unsupported")

_CHECKS: Final = (
    check_ownership,
    check_routes,
    check_rules,
    check_entries,
    check_endpoint_slices,
    check_access,
    check_authorizers,
    check_gateways,
    check_gateway_api,
    check_credentials,
)


def check(
    resources: Iterable[AnyResource],
    services: Iterable[ServiceView],
    domain: str = DOMAIN,
    may_read: Callable[[ServiceName], bool] | None = None,
) -> list[LintWarning]:
    """Returns the warnings for all active resources, in resource order. `services` must contain
    every registered service. References to those that fail `may_read` are not checked."""
    policies = Policies(resources, Scope(domain=domain))
    directory = HostDirectory(policies, services, may_read)
    found = {(each.resource.key, each.field, each.text): each for each in _all(policies, directory)}
    order = {each.key: at for at, each in enumerate(policies.resources)}
    # Checks may see a resource with its defaults filled in.
    stored = (
        it._replace(resource=policies.resources[order[it.resource.key]]) for it in found.values()
    )
    return sorted(stored, key=lambda warning: order[warning.resource.key])


def _all(policies: Policies, directory: HostDirectory) -> Iterator[LintWarning]:
    for resource in policies.resources:
        for remark in resource.remarks:
            yield LintWarning(resource, *remark)
    for resource, remark in policies.notes:
        yield LintWarning(resource, *remark)
    for check_kind in _CHECKS:
        yield from check_kind(policies, directory)
