"""Warnings about credentials that proxies cannot use, and ports that gateways cannot open."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import PurePosixPath

from kvstore.extensions.mesh.credential_references import (
    CredentialReference,
    backend_references,
    listener_references,
    server_field,
)
from kvstore.extensions.mesh.credentials import CredentialUse
from kvstore.extensions.mesh.gateway_reports import not_permitted, running_gateways
from kvstore.extensions.mesh.lint.host_index import HostDirectory
from kvstore.extensions.mesh.lint.warning import LintWarning
from kvstore.extensions.mesh.policy.gateway_selection import serves_listeners
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.resources.common_types import CREDENTIALS_LABEL, Protocol
from kvstore.extensions.mesh.resources.traffic import DestinationRule


def check_credentials(policies: Policies, directory: HostDirectory) -> Iterator[LintWarning]:
    """Yields the warnings derived from the gateways' reports."""
    running = running_gateways(directory.services.values())
    references = [*backend_references(policies, running)]
    for gateway in policies.gateways:
        for server in gateway.spec.servers:
            references += map(_reportable, listener_references(policies, gateway, server, running))
            for each in running:
                error = each.port_error(server.port, server.protocol is Protocol.UDP)
                if error and serves_listeners(each, gateway):
                    text = f"gateway {each.id} cannot open port {server.port}: {error}"
                    yield LintWarning(*server_field(gateway, server), text)
    for reference in references:
        # A reference that is not permitted has a condition, which is reported with the others.
        if reference.is_permitted and (error := reference.error):
            yield LintWarning(reference.resource, reference.field, error)
        elif _is_unusable_at_sidecars(reference):
            credential = reference.credential
            text = f"sidecars cannot use {credential!s:.200}: {not_permitted(credential)}"
            yield LintWarning(reference.resource, reference.field, text)


def _reportable(reference: CredentialReference) -> CredentialReference:
    """Omits gateways without `--credentials`, for which listeners already get a warning."""
    credential = reference.credential
    if credential.files or credential.use is CredentialUse.CLIENT_CERTIFICATE:
        return reference
    gateways = (each for each in reference.gateways if CREDENTIALS_LABEL in each.labels.items())
    return reference._replace(gateways=tuple(gateways))


def _is_unusable_at_sidecars(reference: CredentialReference) -> bool:
    """Returns whether a rule for sidecars names keys that no `--credentials` could permit."""
    rule, credential = reference.resource.spec, reference.credential
    if not isinstance(rule, DestinationRule) or (rule.workload_selector and reference.gateways):
        return False
    root = PurePosixPath(str(credential)).parent.parent.parent
    return not credential.may_use_files(str(root))
