"""Schemas of GatewayClass, ReferenceGrant and BackendTLSPolicy."""

from __future__ import annotations

from typing import Final

from kvstore.extensions.mesh.gateway_api.reference_fields import (
    ANY_TEXT,
    HOSTNAME,
    OBJECT_NAME,
    PARAMETERS,
    PRECISE_HOSTNAME,
    parent,
    reference,
)
from kvstore.extensions.mesh.gateway_api.values import (
    GROUP,
    BackendTlsPolicy,
    GatewayClass,
    Grantee,
    Parent,
    ReferenceGrant,
    Referent,
)
from kvstore.extensions.mesh.resources.traffic import ClientTls, ClientTlsMode
from kvstore.extensions.mesh.schema.fields import (
    Field,
    FieldError,
    ListOf,
    Message,
    PresentFields,
)
from kvstore.extensions.mesh.schema.scalars import NAMESPACE, TEXT, choice

GATEWAY_CLASS: Final = Message(
    "GatewayClass",
    "A class of Gateways. Every gateway serves the Gateways of all classes.",
    lambda controller_name, parameters=None, **_: GatewayClass(controller_name, parameters),
    (
        Field("controllerName", TEXT, "any value", required=True),
        Field("description", TEXT, "free text"),
        PARAMETERS,
    ),
)

# ---- ReferenceGrant -----------------------------------------------------------------------------

REFERENCE_GRANT: Final = Message(
    "ReferenceGrant",
    "Allows resources in other namespaces to refer to Services and Secrets in this one. It can "
    "also [extend the reach](mesh-security.md#namespace-isolation) of their resources.",
    lambda grantees, to: ReferenceGrant(grantees, to),
    (
        Field(
            "from",
            ListOf(
                Message(
                    "ReferenceGrantFrom",
                    "",
                    Grantee,
                    (
                        Field("group", TEXT, f"`{GROUP}`, `networking.istio.io`", required=True),
                        Field(
                            "kind", TEXT, "`HTTPRoute`, `Gateway`, `VirtualService`", required=True
                        ),
                        Field("namespace", NAMESPACE, "their namespace", required=True),
                    ),
                ),
                1,
            ),
            "referring resources",
            "grantees",
            required=True,
        ),
        Field(
            "to",
            ListOf(
                Message(
                    "ReferenceGrantTo",
                    "",
                    lambda group, kind, name="": (group, kind, name),
                    (
                        Field("group", ANY_TEXT, '`""` for these kinds', required=True),
                        Field("kind", TEXT, "`Service`, `Secret`, `Namespace`", required=True),
                        Field("name", OBJECT_NAME, "default: all"),
                    ),
                ),
                1,
            ),
            "allowed targets",
            required=True,
        ),
    ),
)

# ---- BackendTLSPolicy ---------------------------------------------------------------------------


def _check_target(target: Parent, _present: PresentFields) -> None:
    if target.host is None:
        raise FieldError("kind", "the target must be a Service")


def _alt_name(kind: str, hostname: str = "", uri: str = "") -> str:
    if bool(hostname) is not (kind == "Hostname") or bool(uri) is not (kind == "URI"):
        raise FieldError("type", f"{kind} requires {kind.lower()} and no other field")
    return hostname or uri


_CA_REFERENCE: Final = reference(
    "CACertificateReference",
    "A ConfigMap or Secret: the directory `NAMESPACE/NAME` under `--credentials`, with `ca.crt`.",
    "ConfigMap",
)


def _validation(
    hostname: str,
    authorities: tuple[Referent, ...] = (),
    system: bool = False,
    subject_alt_names: tuple[str, ...] = (),
) -> tuple[ClientTls, tuple[Referent, ...]]:
    tls = ClientTls(
        ClientTlsMode.SIMPLE,
        ca_credential_name=authorities[0].name if authorities else "",
        subject_alt_names=subject_alt_names or (hostname,),
        sni=hostname,
        namespace=authorities[0].namespace if authorities else "",
    )
    return tls, authorities


_VALIDATION: Final = Message(
    "BackendTLSPolicyValidation",
    "",
    _validation,
    (
        Field("hostname", PRECISE_HOSTNAME, "SNI and expected certificate name"),
        Field(
            "caCertificateRefs",
            ListOf(_CA_REFERENCE, 1, 1),
            "CA bundle",
            "authorities",
        ),
        Field("wellKnownCACertificates", choice({"System": True}), "use the system CAs", "system"),
        Field(
            "subjectAltNames",
            ListOf(
                Message(
                    "SubjectAltName",
                    "",
                    _alt_name,
                    (
                        Field(
                            "type",
                            choice({each: each for each in ("Hostname", "URI")}),
                            "selects the field",
                            "kind",
                            required=True,
                        ),
                        Field("hostname", HOSTNAME, "accepted DNS name"),
                        Field("uri", TEXT, "`spiffe://…`"),
                    ),
                )
            ),
            "accepted names, instead of `hostname`",
        ),
    ),
    one_of=(("caCertificateRefs", "wellKnownCACertificates"),),
    some_of=(("hostname",),),
)

BACKEND_TLS_POLICY: Final = Message(
    "BackendTLSPolicy",
    "Configures TLS from gateways to a backend. A DestinationRule's `tls` takes precedence, and "
    "sidecars use only that.",
    lambda targets, validation: BackendTlsPolicy(targets, *validation),
    (
        Field(
            "targetRefs",
            ListOf(
                Message(
                    "LocalPolicyTargetReferenceWithSectionName",
                    "A Service in this namespace.",
                    parent,
                    (
                        Field("name", OBJECT_NAME, "Service name", required=True),
                        Field("kind", TEXT, "`Service`", required=True),
                        Field("group", ANY_TEXT, '`""`', required=True),
                        Field("sectionName", OBJECT_NAME, "port name", "section"),
                    ),
                    is_scoped=True,
                    check=_check_target,
                ),
                1,
            ),
            "services",
            "targets",
            required=True,
        ),
        Field("validation", _VALIDATION, "certificate validation", required=True),
        Field("options", TEXT, "", unsupported="implementation-specific"),
    ),
)
