"""Reports from running gateways about their credentials and the ports that they cannot open.

A gateway's agent keeps the report in the metadata of its instance, so the report expires with the
gateway, and members of any version store it. It lists the whole `--credentials` directory, by name
only. A reference can therefore be checked as soon as it is applied, before any Envoy requests it.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from kvstore.extensions.mesh.credentials import Credential, CredentialUse, is_directory_name
from kvstore.extensions.mesh.policy.workloads import ServiceView
from kvstore.extensions.mesh.resources.common_types import (
    CREDENTIALS_LABEL,
    GATEWAY_LABELS,
    GATEWAY_SERVICE,
    Labels,
)

REPORT_KEY: Final = "kvstore/gateway-report"
"""The metadata key of the report."""
PORT_RETRY_MAX_S: Final = 8.0
"""Maximum interval at which members make a gateway try again to open a port."""
_TABLES: Final = ("certificates", "cas", "files", "ports")


@dataclass(frozen=True, slots=True)
class GatewayReport:
    """One gateway's report. The values of each mapping are error messages, or empty on success."""

    certificates: Mapping[str, str] = field(default_factory=dict)
    """By directory (`shop/web`, or `web` in the flat layout), like `cas`."""
    cas: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, str] = field(default_factory=dict)
    """References by path that Envoy has requested, by SDS name."""
    ports: Mapping[str, str] = field(default_factory=dict)
    """Listeners that Envoy has rejected, by `port_key`."""
    is_complete: bool = False
    """Whether a directory that is not listed does not exist. False if the list was too long."""

    def encode(self) -> str:
        """Returns the metadata value."""
        tables = {name: table for name in _TABLES if (table := getattr(self, name))}
        fields = {**tables, "complete": self.is_complete}
        return json.dumps(fields, separators=(",", ":"), sort_keys=True)

    @classmethod
    def decode(cls, text: str) -> GatewayReport:
        """Parses a metadata value. A missing or malformed one reports nothing."""
        try:
            fields = json.loads(text)
            certificates, cas, files, ports = (_table(fields.get(name, {})) for name in _TABLES)
        except ValueError, AttributeError, RecursionError:
            return cls()
        return cls(certificates, cas, files, ports, fields.get("complete") is True)

    def error_of(self, credential: Credential, gateway_namespace: str) -> str:
        """Returns why a credential cannot be used, or an empty string."""
        if credential.files:
            return self.files.get(credential.sds_name, "")
        table = self.cas if credential.use.is_ca else self.certificates
        for directory in credential.directories(gateway_namespace):
            if directory in table:
                return table[directory]
        return not_found(credential) if self.is_complete else ""


def _table(entries: Any) -> dict[str, str]:
    """Replaces control characters, because the messages end up in terminals."""
    return {
        name: "".join(each if each.isprintable() else " " for each in str(error))
        for name, error in entries.items()
    }


def not_found(credential: Credential) -> str:
    """Returns the error message for a credential that has no directory."""
    if not is_directory_name(credential.name):
        return "the name is invalid; use letters, digits, dots, hyphens and underscores"
    files = "ca.crt" if credential.use.is_ca else "tls.crt and tls.key"
    return f"not found; put {files} into {credential}/ under --credentials"


def not_permitted(credential: Credential) -> str:
    """Returns the error message for paths that a namespace may not name."""
    return (
        f"the namespace {credential.namespace} may use only its own keys; put the files into "
        f"{credential.namespace}/NAME/ under --credentials"
    )


def is_socket_error(error: str) -> bool:
    """Returns whether Envoy rejected a listener because it could not open the address."""
    return "cannot bind" in error or "cannot listen" in error


def port_key(port: int, *, udp: bool = False) -> str:
    """Returns the key of a port in `GatewayReport.ports`."""
    return f"{port}/{'udp' if udp else 'tcp'}"


@dataclass(frozen=True, slots=True)
class RunningGateway:
    """A registered instance of `kvstore gateway run`."""

    id: str
    namespace: str
    address: str
    labels: Labels
    report: GatewayReport

    def port_error(self, port: int, udp: bool = False) -> str:
        """Returns why Envoy rejected the listener on a port, or an empty string."""
        return self.report.ports.get(port_key(port, udp=udp), "")

    def credential_error(self, credential: Credential) -> str:
        """Returns why this gateway cannot use a credential, or an empty string."""
        if not credential.files and CREDENTIALS_LABEL not in self.labels.items():
            return "it runs without --credentials"
        needs_upgrade = credential.use is CredentialUse.CLIENT_CERTIFICATE and not credential.files
        if needs_upgrade and REPORT_KEY not in self.labels:
            return "its version does not support named client certificates; upgrade it"
        return self.report.error_of(credential, self.namespace)


def running_gateways(services: Iterable[ServiceView]) -> tuple[RunningGateway, ...]:
    """Returns the gateways among these services, ordered by namespace and ID."""
    found = (
        RunningGateway(
            each.id,
            service.name.namespace,
            each.address,
            {**GATEWAY_LABELS, **each.labels},
            GatewayReport.decode(each.labels.get(REPORT_KEY, "")),
        )
        for service in services
        if service.name.service == GATEWAY_SERVICE
        for each in service.workloads
        if GATEWAY_LABELS.keys() <= each.labels.keys()  # an application can have this name, too
    )
    return tuple(sorted(found, key=lambda each: (each.namespace, each.id)))


def credential_error(gateways: Iterable[RunningGateway], credential: Credential) -> str:
    """Returns a message if any of these gateways cannot use a credential, or an empty string."""
    errors = [(each.id, error) for each in gateways if (error := each.credential_error(credential))]
    if not errors:
        return ""
    (first, error), others = errors[0], len(errors) - 1
    subject = f"gateway {first} and {others} more" if others else f"gateway {first}"
    kind = "CA bundle" if credential.use.is_ca else "certificate"
    return f"{subject} cannot use the {kind} {credential!s:.200}: {error}"
