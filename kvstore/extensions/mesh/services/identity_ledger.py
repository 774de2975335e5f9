"""Audit trail of issued service certificates, in the store and in the server log.

The store holds each service's latest certificate, and the key's version is the number issued. At
most one issuance per second is logged. When the store is full, issuance is only logged, so that
services can keep renewing their certificates.
"""

from __future__ import annotations

import json
import logging
import math
from typing import TYPE_CHECKING, Final

from kvstore.errors import NO_SPACE, EtcdError, detach
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.encoding import serialize
from kvstore.model.names import ServiceName
from kvstore.model.times import rfc3339
from kvstore.pb import rpc_pb2
from kvstore.store.node.node import CommandKind, Node
from kvstore.store.node.users import MEMBER

if TYPE_CHECKING:
    from kvstore.extensions.mesh.services.issuing import IssuedCertificate

__all__ = ("ISSUED_PREFIX", "IssuanceLedger", "describe_caller")

_LOG = logging.getLogger(__name__)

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

    def __init__(self, node: Node) -> None:
        self._node = node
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
            await self._node.submit(CommandKind.PUT, serialize(put), MEMBER)
        except EtcdError as error:
            if error != NO_SPACE:
                raise
            detach(error)
        now_s = self._node.clock()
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
        remaining_s = expires.timestamp() - self._node.wall_ms() / 1000
        if remaining_s < _REMINDER_S and now_s - self._reminded_s > _REMINDER_INTERVAL_S:
            self._reminded_s = now_s
            _LOG.warning(
                "the mesh CA expires on %s; run `kvstore mesh ca rotate` before then",
                f"{expires:%Y-%m-%d}",
            )
