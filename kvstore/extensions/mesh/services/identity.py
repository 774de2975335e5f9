"""The Identity service: workload certificates and the certificate authorities (CAs) that sign them.

A user with write permission on a service's instance keys may obtain that service's identity. With
authentication disabled every caller would qualify, so certificates are then issued only to callers
on the member's own host.
"""

from __future__ import annotations

import ipaddress
import json
import logging
import math
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Final

from kvstore.api.context import ExtensionContext
from kvstore.api.member import MemberApi
from kvstore.api.store import StoreApi
from kvstore.base.fair_threads import FairExecutor
from kvstore.base.timestamps import rfc3339
from kvstore.errors import NO_SPACE, Code, EtcdError, detach
from kvstore.extensions.mesh.names import identity_of
from kvstore.extensions.mesh.services.identity_store import AuthorityStore
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.service import RpcService, rpc
from kvstore.frontends.grpc.services.registry_permissions import identity_range
from kvstore.model.fields import DEFAULT_NAMESPACE, ServiceName
from kvstore.model.names import ValidationError, check_label
from kvstore.pb import identity_pb2 as pb
from kvstore.pb import rpc_pb2
from kvstore.store.statemachine.auth.principal import MEMBER

if TYPE_CHECKING:
    from kvstore.extensions.mesh.services.authorities import Authorities
    from kvstore.extensions.mesh.services.issuing import IssuedCertificate


_LOG = logging.getLogger(__name__)
_OVERLAP_MAX_S: Final = 366 * 86_400

_AUTH_DISABLED: Final = EtcdError(
    Code.FAILED_PRECONDITION,
    "kvstore: cannot issue a service identity to a remote caller while authentication is "
    "disabled, because any client could impersonate any service. Create users, then run: kvstore "
    "auth enable",
)


@dataclass(frozen=True, slots=True)
class IdentityConfig:
    """Settings for service identities. They must be the same on every member."""

    domain: str = "cluster.local"
    """The trust domain. Identities start with `spiffe://DOMAIN/`."""
    certificate_ttl_s: float = 86_400.0
    users_authorities: tuple[str, ...] = ()
    """The CA bundles trusted by members' listeners. These CAs must not sign service
    certificates."""


class IdentityService(RpcService):
    """Implements kvstore.identity.v1.Identity."""

    path = "/kvstore.identity.v1.Identity/"

    def __init__(
        self, context: ExtensionContext, authorities: AuthorityStore, config: IdentityConfig
    ) -> None:
        self._access = context.access
        self._member = context.member
        self._authorities = authorities
        self._config = config
        self._ledger = IssuanceLedger(context.store, context.member)
        self._executor = FairExecutor()

    @rpc("Sign")
    async def sign(self, request: pb.SignRequest, call: Call) -> pb.SignResponse:
        """Signs a certificate, and returns it after recording the recipient in the store."""
        namespace = check_label(request.namespace or DEFAULT_NAMESPACE, "namespace")
        service = ServiceName(namespace, check_label(request.service, "service"))
        # The read also brings the local authentication state up to date.
        authorities = await self._authorities.read()
        if self._access.enabled:
            self._access.permit_write(call.principal, *identity_range(service))
        else:
            _check_local(call)
        if authorities is None:
            authorities = await self._authorities.change(self._create_first)
        self._check_domain(authorities)
        identity = identity_of(service, authorities.domain)
        now_s = await self._now_s()
        issued = await self._issue(authorities, identity, request.request, call.peer, now_s)
        await self._ledger.record(service, issued, call)
        return pb.SignResponse(
            identity=identity,
            certificates=issued.certificates,
            authorities=authorities.anchors(now_s),
            renew_after_ms=round((issued.expires_at.timestamp() - now_s) * 500),
            signer=issued.signer.id,
        )

    @rpc("Authorities")
    async def authorities(
        self, _request: pb.AuthoritiesRequest, call: Call
    ) -> pb.AuthoritiesResponse | bytes:
        """Returns the CAs that services trust."""
        authorities = await self._authorities.read()
        # The read has caught up, so this raises for an outdated JWT or an unknown user.
        self._access.permissions(call.principal)
        self._access.require_user(call.principal)
        return (
            b"" if authorities is None else _authorities_response(authorities, await self._now_s())
        )

    @rpc("Rotate")
    async def rotate(self, request: pb.RotateRequest, call: Call) -> pb.AuthoritiesResponse:
        """Adds a CA that takes over signing after an overlap period. The first CA signs
        immediately."""
        if not self._access.enabled:
            _check_local(call)
        overlap_s = request.overlap_ms / 1000 or self._config.certificate_ttl_s
        if not 0 < overlap_s <= _OVERLAP_MAX_S:
            raise ValidationError(
                f"invalid overlap {overlap_s:g} s: the maximum is {_OVERLAP_MAX_S} s"
            )
        now_s = await self._now_s()
        authorities = await self._authorities.change(
            lambda before: self._with_next(before, request, now_s, overlap_s)
        )
        _LOG.warning("mesh CA rotation started by %s", describe_caller(call))
        return _authorities_response(authorities, now_s)

    async def _now_s(self) -> float:
        """One wrong clock must neither misdate a certificate nor skip the overlap of a rotation."""
        return await self._member.median_wall_ms() / 1000

    def _check_domain(self, authorities: Authorities) -> None:
        """Raises if this member's trust domain differs from the cluster's, because services would
        reject its certificates."""
        if authorities.domain != self._config.domain:
            raise EtcdError(
                Code.FAILED_PRECONDITION,
                f"kvstore: this member has --mesh-domain={self._config.domain}, but the cluster's "
                f"trust domain is {authorities.domain}; use the same value on all members. To "
                "change the domain, rotate the CA: kvstore mesh ca rotate",
            )

    async def _issue(
        self, authorities: Authorities, identity: str, request: bytes, peer: str, now_s: float
    ) -> IssuedCertificate:
        from kvstore.extensions.mesh.services.authorities import BadAuthorityError
        from kvstore.extensions.mesh.services.issuing import issue

        lifetime = timedelta(seconds=self._config.certificate_ttl_s)
        now = datetime.fromtimestamp(now_s, UTC)
        try:
            return await self._executor.run(
                lambda: issue(authorities, identity, request, now, lifetime),
                peer.rpartition(":")[0],
            )
        except BadAuthorityError as error:
            raise EtcdError(Code.FAILED_PRECONDITION, f"kvstore: {error}") from None

    # ---- run in worker threads -------------------------------------------------------------

    def _create_first(self, before: Authorities | None) -> Authorities:
        """Creates the first CA unless one exists."""
        from kvstore.extensions.mesh.services.authorities import Authorities, new_authority

        return before or Authorities(self._config.domain, (new_authority(),))

    def _with_next(
        self, before: Authorities | None, request: pb.RotateRequest, now_s: float, overlap_s: float
    ) -> Authorities:
        from kvstore.extensions.mesh.services.authorities import (
            Authorities,
            check_dedicated,
            new_authority,
            read_authority,
        )

        if request.certificates:
            new = read_authority(request.certificates, request.key, now_s)
            check_dedicated(new, self._config.users_authorities)
        else:
            new = new_authority()
        domain = self._config.domain
        if before is None:
            return Authorities(domain, (new,))
        return before.rotate_to(new, domain, now_s, overlap_s)


def _check_local(call: Call) -> None:
    """Raises unless the caller is on this host."""
    kind, _, rest = call.peer.partition(":")
    if kind == "unix":
        return
    try:
        address = ipaddress.ip_address(rest.rpartition(":")[0].strip("[]"))
    except ValueError:
        raise _AUTH_DISABLED from None
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    if not (mapped or address).is_loopback:
        raise _AUTH_DISABLED


def _authorities_response(authorities: Authorities, now_s: float) -> pb.AuthoritiesResponse:
    from kvstore.security.certificates import pem

    response = pb.AuthoritiesResponse(
        certificates=authorities.anchors(now_s),
        signer=authorities.signer(now_s).id,
        domain=authorities.domain,
    )
    for each in authorities.trusted(now_s):
        response.authorities.add(
            id=each.id,
            name=each.key_pair.certificate.subject.rfc4514_string(),
            certificates=pem(each.chain),
            signs_from_ms=round(each.signs_from_s * 1000),
            trusted_until_ms=0
            if math.isinf(each.trusted_until_s)
            else round(each.trusted_until_s * 1000),
            ends_ms=round(each.expires_at.timestamp() * 1000),
        )
    return response


# ---- identity ledger ----------------------------------------------------------------------------
# Audit trail of issued service certificates, in the store and in the server log.
#
# The store holds each service's latest certificate, and the key's version is the number issued. At
# most one issuance per second is logged. When the store is full, issuance is only logged, so that
# services can keep renewing their certificates.


ISSUED_PREFIX: Final = b"/kvstore/identity/issued/"
"""Key prefix, followed by <namespace>/<service>."""
_LOG_INTERVAL_S: Final = 1.0
_REMINDER_INTERVAL_S: Final = 86_400.0
_REMINDER_S: Final = 30 * 86_400.0
"""How long before the CA expires to start logging warnings."""


def describe_caller(call: Call) -> str:
    """Returns a human-readable description of the caller."""
    user = call.principal.user if call.principal is not None else ""
    address = call.peer.partition(":")[2].rpartition(":")[0] or "localhost"
    return f"user {user!r} at {address}" if user else address


class IssuanceLedger:
    """Records the certificates issued by one member."""

    def __init__(self, store: StoreApi, member: MemberApi) -> None:
        self._store = store
        self._member = member
        self._logged_s = self._reminded_s = -math.inf
        self._suppressed = 0

    async def record(self, service: ServiceName, issued: IssuedCertificate, call: Call) -> None:
        """Records a certificate. It must not be sent to the caller before this returns."""
        expires_ms = round(issued.expires_at.timestamp() * 1000)
        fields = {
            "to": describe_caller(call),
            "until": rfc3339(expires_ms),
            "serial": issued.serial,
        }
        key = ISSUED_PREFIX + f"{service.namespace}/{service.service}".encode()
        put = rpc_pb2.PutRequest(key=key, value=json.dumps(fields).encode())
        try:
            await self._store.write(put, MEMBER)
        except EtcdError as error:
            if error != NO_SPACE:
                raise
            detach(error)
        now_s = self._member.clock()
        if now_s - self._logged_s < _LOG_INTERVAL_S:
            self._suppressed += 1
            return
        _LOG.info(
            "issued a certificate to %s for %s, valid until %s",
            fields["to"],
            service,
            fields["until"],
            extra={"serial": issued.serial, "suppressed": self._suppressed},
        )
        self._logged_s, self._suppressed = now_s, 0
        self._remind(issued, now_s)

    def _remind(self, issued: IssuedCertificate, now_s: float) -> None:
        """Warns that the CA expires soon, after which no service could connect to another."""
        expires = issued.signer.expires_at
        remaining_s = expires.timestamp() - self._member.wall_ms() / 1000
        if remaining_s < _REMINDER_S and now_s - self._reminded_s > _REMINDER_INTERVAL_S:
            self._reminded_s = now_s
            _LOG.warning(
                "the mesh CA expires on %s; run `kvstore mesh ca rotate` before then",
                f"{expires:%Y-%m-%d}",
            )
