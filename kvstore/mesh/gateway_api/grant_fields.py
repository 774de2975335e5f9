"""The fields of GatewayClass, ReferenceGrant and BackendTLSPolicy."""

from __future__ import annotations

from typing import Final

from kvstore.mesh.gateway_api.reference_fields import (
    HOSTNAME,
    OBJECT_NAME,
    PARAMETERS,
    PRECISE_HOSTNAME,
    parent,
    referent_fields,
)
from kvstore.mesh.gateway_api.values import (
    GROUP,
    BackendTlsPolicy,
    GatewayClass,
    Grantee,
    Parent,
    ReferenceGrant,
    Referent,
)
from kvstore.mesh.names import Scope
from kvstore.mesh.schema.fields import Field, FieldError, Leaf, ListOf, Message, WrittenFields
from kvstore.mesh.schema.leaves import NAMESPACE, TEXT, choice, one_line
from kvstore.mesh.traffic import ClientTls, ClientTlsMode

__all__ = ("BACKEND_TLS_POLICY", "GATEWAY_CLASS", "REFERENCE_GRANT")

_ANY_GROUP: Final = Leaf("text", lambda place, _: place.text())

GATEWAY_CLASS: Final = Message(
    "GatewayClass",
    "A kind of gateway. There is one here, which serves the Gateways of every class.",
    lambda controller_name, parameters=None, **_: GatewayClass(controller_name, parameters),
    (
        Field("controllerName", TEXT, "any", needed=True),
        Field("description", TEXT, "for people"),
        PARAMETERS,
    ),
)

# ---- ReferenceGrant -----------------------------------------------------------------------------

REFERENCE_GRANT: Final = Message(
    "ReferenceGrant",
    "Lets documents of other namespaces refer to services and secrets of this one. Only routes and "
    "listeners of gateways need it.",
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
                        Field("group", TEXT, f"`{GROUP}`", needed=True),
                        Field("kind", TEXT, "`HTTPRoute`, `Gateway`", needed=True),
                        Field("namespace", NAMESPACE, "theirs", needed=True),
                    ),
                ),
                1,
            ),
            "who may do so",
            "grantees",
            needed=True,
        ),
        Field(
            "to",
            ListOf(
                Message(
                    "ReferenceGrantTo",
                    "",
                    lambda group, kind, name="": (group, kind, name),
                    (
                        Field("group", _ANY_GROUP, '`""` for services and secrets', needed=True),
                        Field("kind", TEXT, "`Service`, `Secret`", needed=True),
                        Field("name", OBJECT_NAME, "all of them if not written"),
                    ),
                ),
                1,
            ),
            "what they may refer to",
            needed=True,
        ),
    ),
)

# ---- BackendTLSPolicy ---------------------------------------------------------------------------


def _check_target(target: Parent, _given: WrittenFields) -> None:
    if target.host is None:
        raise FieldError("kind", "it is for a Service")


def _alt_name(kind: str, hostname: str = "", uri: str = "") -> str:
    if bool(hostname) is not (kind == "Hostname") or bool(uri) is not (kind == "URI"):
        raise FieldError("type", f"{kind} needs {kind.lower()}, and nothing else")
    return hostname or uri


def _ca_reference(
    scope: Scope, name: str, namespace: str = "", kind: str = "ConfigMap", group: str = ""
) -> Referent:
    return Referent(group, kind, namespace or scope.namespace, name)


_CA_REFERENCE: Final = Message(
    "CACertificateReference",
    "A ConfigMap or Secret: the directory `NAMESPACE/NAME` under `--credentials`, with `ca.crt`.",
    _ca_reference,
    referent_fields("ConfigMap"),
    is_scoped=True,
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
        Field("hostname", PRECISE_HOSTNAME, "the name in the handshake, and in the certificate"),
        Field(
            "caCertificateRefs",
            ListOf(_CA_REFERENCE, 1, 1),
            "who may sign it",
            "authorities",
        ),
        Field("wellKnownCACertificates", choice({"System": True}), "those of the system", "system"),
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
                            "which one follows",
                            "kind",
                            needed=True,
                        ),
                        Field("hostname", HOSTNAME, "a host"),
                        Field(
                            "uri", Leaf("text", lambda it, _: one_line(it.text())), "`spiffe://…`"
                        ),
                    ),
                )
            ),
            "one that it must have, in place of `hostname`",
        ),
    ),
    one_of=(("caCertificateRefs", "wellKnownCACertificates"),),
    some_of=(("hostname",),),
)

BACKEND_TLS_POLICY: Final = Message(
    "BackendTLSPolicy",
    "How gateways encrypt to a service that does TLS itself. `tls` of a DestinationRule comes "
    "first, and sidecars follow that one only.",
    lambda targets, validation: BackendTlsPolicy(targets, *validation),
    (
        Field(
            "targetRefs",
            ListOf(
                Message(
                    "LocalPolicyTargetReferenceWithSectionName",
                    "A service of this namespace.",
                    parent,
                    (
                        Field("name", OBJECT_NAME, "its name", needed=True),
                        Field("kind", TEXT, "`Service`", needed=True),
                        Field("group", _ANY_GROUP, '`""`', needed=True),
                        Field("sectionName", OBJECT_NAME, "the name of a single port", "section"),
                    ),
                    is_scoped=True,
                    check=_check_target,
                ),
                1,
            ),
            "services",
            "targets",
            needed=True,
        ),
        Field("validation", _VALIDATION, "which certificate they need", needed=True),
        Field("options", TEXT, "", refused="they differ from product to product"),
    ),
)
