"""Warnings about credentials that running gateways cannot use or that namespaces share, and about
ports that gateways cannot open."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from kvstore.extensions.mesh.credential_references import (
    CredentialReference,
    backend_references,
    listener_references,
    server_field,
)
from kvstore.extensions.mesh.credentials import CredentialUse
from kvstore.extensions.mesh.gateway_reports import REPORT_KEY, RunningGateway, running_gateways
from kvstore.extensions.mesh.lint.host_index import HostDirectory
from kvstore.extensions.mesh.lint.warning import LintWarning, format_list
from kvstore.extensions.mesh.policy.gateway_selection import serves_listeners
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.resources.common_types import CREDENTIALS_LABEL, Protocol
from kvstore.extensions.mesh.resources.model import group_by_key


def check_credentials(policies: Policies, directory: HostDirectory) -> Iterator[LintWarning]:
    """Yields the warnings derived from the gateways' reports."""
    running = running_gateways(directory.services.values())
    references = [*backend_references(policies, running)]
    for gateway in policies.gateways:
        for server in gateway.spec.servers:
            references += map(_reportable, listener_references(policies, gateway, server, running))
            for each in running:
                error = each.port_error(server.port, server.protocol is Protocol.UDP)
                if error and serves_listeners(each.labels, gateway):
                    text = f"gateway {each.id} cannot open port {server.port}: {error}"
                    yield LintWarning(*server_field(gateway, server), text)
    for reference in references:
        # A reference that is not permitted has a condition, which is reported with the others.
        if reference.is_permitted and (error := reference.error):
            yield LintWarning(reference.resource, reference.field, error)
    yield from _check_sharing(references)


def _reportable(reference: CredentialReference) -> CredentialReference:
    """Omits gateways without `--credentials`, for which listeners already get a warning."""
    credential = reference.credential
    if credential.files or credential.use is CredentialUse.CLIENT_CERTIFICATE:
        return reference
    gateways = (each for each in reference.gateways if CREDENTIALS_LABEL in each.labels.items())
    return reference._replace(gateways=tuple(gateways))


def _check_sharing(references: Sequence[CredentialReference]) -> Iterator[LintWarning]:
    users = group_by_key(
        ((gateway.namespace, gateway.id, directory), reference)
        for reference in references
        for gateway in reference.gateways
        if (directory := _directory_of(reference, gateway))
    )
    for (*_, directory), sharing in users.items():
        namespaces = {it.credential.namespace or it.resource.name.namespace for it in sharing}
        if len(namespaces) > 1 and "/" not in directory:
            text = (
                f"the namespaces {format_list(sorted(namespaces))} share the credential "
                f"{directory} without a ReferenceGrant; move it to NAMESPACE/{directory}/ under "
                "--credentials"
            )
            yield from (LintWarning(each.resource, each.field, text) for each in sharing)


def _directory_of(reference: CredentialReference, gateway: RunningGateway) -> str:
    if REPORT_KEY not in gateway.labels and CREDENTIALS_LABEL in gateway.labels.items():
        return reference.credential.name  # an older gateway, which has only the flat layout
    return gateway.report.directory_of(reference.credential)
