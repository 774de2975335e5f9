"""Operations on workload certificates: `client.call(identities.sign("order", request))`.

Most applications do not need this module, because the agent maintains their certificate files (see
`kvstore.extensions.mesh.agent.identity`).
"""

from __future__ import annotations

from typing import NamedTuple

from kvstore.client.call import Effect, Unary
from kvstore.pb import identity_pb2 as pb

__all__ = ("IssuedCertificate", "TrustBundle", "authorities", "rotate", "sign")


class IssuedCertificate(NamedTuple):
    """A newly issued workload certificate."""

    identity: str
    """The SPIFFE ID (`spiffe://…`), which is the only name in the certificate."""
    certificates: str
    """The PEM certificate chain, from the leaf up to a trusted CA."""
    authorities: str
    """The PEM bundle of trusted CAs."""
    renew_after_s: float
    """Seconds after which the certificate should be renewed."""
    signer: str
    """The CA that signed the certificate."""


class TrustBundle(NamedTuple):
    """The current trust bundle."""

    authorities: str
    """The PEM bundle of trusted CAs; empty if there is no CA yet."""
    signer: str
    """The active signing CA. Certificates signed by another CA should be renewed."""


def _trust_bundle(response: pb.AuthoritiesResponse) -> TrustBundle:
    return TrustBundle(response.certificates, response.signer)


def sign(
    service: str, request: bytes, *, namespace: str = "", timeout: float | None = None
) -> Unary[IssuedCertificate]:
    """Issues a certificate for a service.

    Args:
        service: Name of the service.
        request: PKCS#10 certificate signing request, in PEM or DER format.
        namespace: Namespace of the service, or empty for the default namespace.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        An operation whose result is the certificate and the trust bundle.
    """
    return Unary.of(
        pb.SignRequest(namespace=namespace, service=service, request=request),
        Effect.REPEATABLE,
        lambda response: IssuedCertificate(
            response.identity,
            response.certificates,
            response.authorities,
            response.renew_after_ms / 1000,
            response.signer,
        ),
        timeout,
    )


def authorities(*, timeout: float | None = None) -> Unary[TrustBundle]:
    """Reads the bundle of CAs that services should trust."""
    return Unary.of(pb.AuthoritiesRequest(), Effect.READ, _trust_bundle, timeout)


def rotate(
    certificates: str = "",
    key: bytes = b"",
    *,
    overlap_s: float = 0.0,
    timeout: float | None = None,
) -> Unary[TrustBundle]:
    """Rotates the signing CA, to either a supplied or a newly generated one.

    Args:
        certificates: PEM certificates of the CA to use, or empty to generate a CA.
        key: PEM private key of the supplied CA.
        overlap_s: Seconds for which the new CA is trusted before it starts signing, and the old CA
            remains trusted afterwards. If 0, the certificate lifetime is used.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        An operation whose result is the new trust bundle.
    """
    request = pb.RotateRequest(
        certificates=certificates, key=key, overlap_ms=round(overlap_s * 1000)
    )
    return Unary.of(request, Effect.WRITE, _trust_bundle, timeout)
