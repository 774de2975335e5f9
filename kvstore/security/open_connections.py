"""Tracks open TLS connections, in order to close those whose certificate is revoked later."""

from __future__ import annotations

import asyncio
import logging
import ssl
from weakref import WeakKeyDictionary

from kvstore.security.handshake import ConnectionRejectedError
from kvstore.security.pem_files import RevokedSerials
from kvstore.security.stream import TlsStream

_LOG = logging.getLogger(__name__)

type _Chain = tuple[bytes, ...]
"""A certificate and its issuers, as DER."""


class OpenConnections:
    """The incoming and outgoing connections to which one revocation list applies."""

    def __init__(self) -> None:
        self._revoked = RevokedSerials({})
        self._chains: WeakKeyDictionary[TlsStream, _Chain] = WeakKeyDictionary()
        self._issuers: dict[object, _Chain] = {}
        """The verified chain of each issuer, which a resumed session does not have."""

    def admit(self, stream: TlsStream) -> None:
        """Tracks a connection. Raises ConnectionRejectedError if its certificate is revoked."""
        chain = self._chain_of(stream)
        if serial := self._revoked.find(chain):
            raise ConnectionRejectedError(
                f"remote certificate was revoked (serial number {serial})"
            )
        self._chains[stream] = chain

    def _chain_of(self, stream: TlsStream) -> _Chain:
        tls: ssl.SSLObject = stream.get_extra_info("ssl_object")
        issuer = stream.get_extra_info("peercert").get("issuer")
        if chain := tuple(tls.get_verified_chain()):
            self._issuers[issuer] = chain[1:]
            return chain
        leaf = tls.getpeercert(binary_form=True)
        return () if leaf is None else (leaf, *self._issuers.get(issuer, ()))

    async def enforce(self, revoked: RevokedSerials) -> None:
        """Adopts a revocation list, and closes the connections of the certificates on it."""
        previous, self._revoked = self._revoked, revoked
        if revoked.serials == previous.serials:
            return
        chains = set(self._chains.values())
        serials = await asyncio.to_thread(lambda: {each: revoked.find(each) for each in chains})
        closed = set()
        for stream, chain in list(self._chains.items()):
            if (serial := serials.get(chain)) and not stream.is_closing():
                stream.abort()
                closed.add(serial)
        for serial in sorted(closed):
            _LOG.warning("closed the connections of the revoked certificate with serial %s", serial)
