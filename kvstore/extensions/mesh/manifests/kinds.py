"""Parses resource kinds as users type them: `vs`, `virtualservices`, `VirtualService`."""

from __future__ import annotations

import difflib
from typing import Final

from kvstore.extensions.mesh.resources.model import Kind
from kvstore.model.names import ValidationError

SHORT_NAMES: Final = {
    "vs": Kind.VIRTUAL_SERVICE,
    "dr": Kind.DESTINATION_RULE,
    "se": Kind.SERVICE_ENTRY,
    "we": Kind.WORKLOAD_ENTRY,
    "pa": Kind.PEER_AUTHENTICATION,
    "ap": Kind.AUTHORIZATION_POLICY,
    "ra": Kind.REQUEST_AUTHENTICATION,
    "gw": Kind.GATEWAY,
    "svc": Kind.SERVICE,
    "ns": Kind.NAMESPACE,
    "endpointslice": Kind.ENDPOINT_SLICE,
    "sidecar": Kind.SIDECAR,
    "iop": Kind.ISTIO_OPERATOR,
    "meshconfig": Kind.ISTIO_OPERATOR,
    "gtw": Kind.KUBERNETES_GATEWAY,
    "lset": Kind.LISTENER_SET,
    "gc": Kind.GATEWAY_CLASS,
    "refgrant": Kind.REFERENCE_GRANT,
    "btlspolicy": Kind.BACKEND_TLS_POLICY,
    "httproute": Kind.HTTP_ROUTE,
    "grpcroute": Kind.GRPC_ROUTE,
    "tlsroute": Kind.TLS_ROUTE,
    "tcproute": Kind.TCP_ROUTE,
    "udproute": Kind.UDP_ROUTE,
}
"""Short names from `kubectl`, plus `meshconfig`. Routes have no short names."""


def _plural(word: str) -> str:
    return f"{word[:-1]}ies" if word.endswith("y") else f"{word}s"


_KINDS_BY_NAME: Final = {
    **SHORT_NAMES,
    **{kind.lower(): kind for kind in Kind},
    **{_plural(kind.lower()): kind for kind in Kind},
}


def kind_of(text: str) -> Kind:
    """Parses a kind name. Raises `ValidationError` with a suggestion."""
    word = text.lower()
    if word in _KINDS_BY_NAME:
        return _KINDS_BY_NAME[word]
    near = difflib.get_close_matches(word[:40], _KINDS_BY_NAME, 1, 0.6)
    hint = (
        f"did you mean {_KINDS_BY_NAME[near[0]]}?"
        if near
        else f"supported kinds: {', '.join(Kind)}"
    )
    raise ValidationError(f"unknown kind {text[:40]!r}; {hint}")
