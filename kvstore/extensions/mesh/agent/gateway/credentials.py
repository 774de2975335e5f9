"""Serves a gateway's certificates and CA bundles to its Envoy through SDS.

Envoy subscribes over a Unix socket when a resource needs a credential, and is sent an update when
the files change. On its own, Envoy would only notice files that are renamed into place. Private
keys never reach a member or the store, and certificate updates close no connections.

When files become invalid, the last valid ones stay in use, and the gateway's report shows the
error. The same holds for deleted files, but only for `WITHDRAWAL_S`.
"""

from __future__ import annotations

import asyncio
import logging
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import grpc
from envoy.extensions.transport_sockets.tls.v3.secret_pb2 import Secret
from envoy.service.discovery.v3.discovery_pb2 import DeltaDiscoveryRequest, DeltaDiscoveryResponse

from kvstore.client.transport.tls import Tls
from kvstore.extensions.mesh.agent.gateway.credential_files import CredentialFiles
from kvstore.extensions.mesh.agent.gateway.credential_store import CredentialStore
from kvstore.extensions.mesh.agent.gateway.placeholder import placeholder
from kvstore.extensions.mesh.credentials import Credential, CredentialUse
from kvstore.extensions.mesh.gateway_reports import GatewayReport

CREDENTIALS_SCAN_S: Final = 1.0
"""Interval between scans of the credentials, and between updates of the gateway's report."""
WITHDRAWAL_S: Final = 10.0
"""Time for which a deleted credential stays in use, so that a rotation may delete it first."""

_LOG = logging.getLogger(__name__)
_SERVICE: Final = "envoy.service.secret.v3.SecretDiscoveryService"
_TYPE: Final = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret"


@dataclass(slots=True)
class _Subscription:
    """A credential that Envoy has requested."""

    credential: Credential
    files: CredentialFiles | None = None
    content: tuple[bytes, ...] = ()
    """The last valid content."""
    deleted_at: float | None = None
    """When the files of `content` were first missed."""
    placeholder: tuple[bytes, ...] = ()
    """What Envoy gets if the credential has been withdrawn."""
    error: str = ""
    logged_error: str = ""


class Credentials:
    """The SDS server of one gateway. Must be closed, even if it was never opened."""

    def __init__(
        self,
        directory: Path | None,
        fallback: Tls | None,
        namespace: str,
        scan_interval_s: float = CREDENTIALS_SCAN_S,
    ) -> None:
        """`directory` is the `--credentials` directory, if any. `fallback` is the fallback for
        listeners whose certificate is missing. `namespace` is that of the gateway."""
        self._store = CredentialStore(directory, namespace)
        self._fallback = fallback
        self._scan_interval_s = scan_interval_s
        self._subscriptions: dict[str, _Subscription] = {}
        self._streams: dict[object, dict[str, Secret | None]] = {}
        """The secrets that each open stream has sent, by name."""
        self._lock = asyncio.Lock()
        """Held while a thread uses the store and the subscriptions."""
        self._server: Any = None

    async def open(self, socket: Path) -> None:
        """Starts serving on a socket."""
        handler = grpc.stream_stream_rpc_method_handler(
            self._serve, DeltaDiscoveryRequest.FromString, DeltaDiscoveryResponse.SerializeToString
        )
        self._server = grpc.aio.server()
        self._server.add_generic_rpc_handlers(
            (grpc.method_handlers_generic_handler(_SERVICE, {"DeltaSecrets": handler}),)
        )
        self._server.add_insecure_port(f"unix:{socket}")
        await self._server.start()

    async def close(self) -> None:
        """Stops serving."""
        if self._server is not None:
            await self._server.stop(None)

    async def _serve(self, _requests: object, context: Any) -> None:
        """Serves one stream, responding to each subscription immediately and again on every
        change."""
        sent = self._streams[context] = {}
        reading = asyncio.ensure_future(context.read())
        try:
            while True:
                await asyncio.wait((reading,), timeout=self._scan_interval_s)
                new: tuple[str, ...] = ()
                if reading.done():
                    request = reading.result()
                    if request is grpc.aio.EOF:
                        return
                    if request.error_detail.message:
                        name = request.response_nonce
                        await self._rejected(name, sent.get(name), request.error_detail.message)
                    new = tuple(request.resource_names_subscribe)
                    for name in request.resource_names_unsubscribe:
                        sent.pop(name, None)
                    reading = asyncio.ensure_future(context.read())
                for name in dict.fromkeys((*sent, *new)):
                    async with self._lock:
                        secret = await asyncio.to_thread(self.secret, name)
                    if name in new or secret != sent[name]:
                        sent[name] = secret
                        await context.write(_response(name, secret))
        finally:
            reading.cancel()
            del self._streams[context]

    async def _rejected(self, name: str, secret: Secret | None, message: str) -> None:
        _LOG.error("envoy cannot use a certificate: %s", message)
        async with self._lock:
            subscription = self._subscriptions.get(name)
            if subscription is None or subscription.files is None:
                return
            files, use = subscription.files, subscription.credential.use
            if files.content and secret == _secret(name, use, *files.content):
                files.reject(message)
                subscription.content = files.content

    def secret(self, name: str) -> Secret | None:
        """Returns the secret for an SDS name (`kvstore.extensions.mesh.credentials`). None means
        that connections which need the secret are closed."""
        if name not in self._subscriptions:
            try:
                self._subscriptions[name] = _Subscription(Credential.from_sds_name(name))
            except ValueError as error:
                _LOG.debug("%s", error)
                return None
        subscription = self._subscriptions[name]
        self._refresh(subscription)
        use = subscription.credential.use
        if subscription.content:
            return _secret(name, use, *subscription.content)
        if self._fallback and use is CredentialUse.CERTIFICATE:
            return _secret(name, use, self._fallback.cert or b"", self._fallback.key or b"")
        return _secret(name, use, *subscription.placeholder) if subscription.placeholder else None

    def _refresh(self, subscription: _Subscription) -> None:
        credential, before = subscription.credential, subscription.content
        try:
            files = subscription.files = self._store.load(credential)
        except LookupError as error:
            subscription.files, subscription.error = None, str(error)
        else:
            subscription.content, subscription.error = files.content or before, files.error
            if subscription.content != before and (before or subscription.logged_error):
                _LOG.info("reloaded %s", files.paths[0])
        self._withdraw_if_deleted(subscription)
        self._log_error(subscription)

    def _withdraw_if_deleted(self, subscription: _Subscription) -> None:
        files, now = subscription.files, time.monotonic()
        is_deleted = subscription.error and (files is None or files.is_deleted)
        if not (is_deleted and subscription.content):
            subscription.deleted_at = None
        elif subscription.deleted_at is None:
            subscription.deleted_at = now
        elif now - subscription.deleted_at >= WITHDRAWAL_S:
            _LOG.warning("withdrew the deleted credential %r", str(subscription.credential))
            subscription.content = ()
            subscription.placeholder = placeholder(subscription.credential.use)
            if files:
                files.forget()

    def _log_error(self, subscription: _Subscription) -> None:
        credential, files = subscription.credential, subscription.files
        is_being_replaced = subscription.content and files and not files.is_settled
        if subscription.error in ("", subscription.logged_error):
            subscription.logged_error = subscription.error
            return
        if is_being_replaced:
            return
        subscription.logged_error = subscription.error
        if subscription.deleted_at is not None:
            effect = f"the previous files stay in use for {WITHDRAWAL_S:g} s"
        elif subscription.content:
            effect = "the previous files stay in use"
        elif self._fallback and credential.use is CredentialUse.CERTIFICATE:
            effect = "falling back to --tls-cert"
        else:
            effect = "connections that need it fail"
        _LOG.warning(
            "cannot use credential %r: %r; %s", str(credential), subscription.error, effect
        )

    async def reports(self) -> tuple[GatewayReport, GatewayReport]:
        """Returns a report of all credentials, and a smaller one of those that Envoy uses."""
        async with self._lock:
            names = {name for sent in self._streams.values() for name in sent}
            return await asyncio.to_thread(self._reports, names)

    def _reports(self, names: set[str]) -> tuple[GatewayReport, GatewayReport]:
        certificates: dict[str, str] = {}
        cas: dict[str, str] = {}
        files: dict[str, str] = {}
        self._subscriptions = {
            name: it for name, it in self._subscriptions.items() if name in names
        }
        for name, each in self._subscriptions.items():
            self._refresh(each)
            if not each.credential.files:
                table = cas if each.credential.use.is_ca else certificates
                directory = self._store.directory_of(each.credential)
                table[directory or str(each.credential)] = each.error
            elif each.error:
                files[name] = each.error
        everything = GatewayReport(
            self._store.inventory(CredentialUse.CERTIFICATE),
            self._store.inventory(CredentialUse.CA),
            files,
            is_complete=True,
        )
        self._store.evict_unused()
        return everything, GatewayReport(certificates, cas, files)


def _secret(name: str, use: CredentialUse, first: bytes, second: bytes = b"") -> Secret:
    if use.is_ca:
        bundle = {
            "trusted_ca": {"inline_bytes": first},
            "crl": {"inline_bytes": second} if second else None,
        }
        return Secret(name=name, validation_context=bundle)
    pair = {"certificate_chain": {"inline_bytes": first}, "private_key": {"inline_bytes": second}}
    return Secret(name=name, tls_certificate=pair)


def _response(name: str, secret: Secret | None) -> DeltaDiscoveryResponse:
    """Reports a missing secret as removed, so that Envoy stops waiting for it. The nonce is the
    name, which identifies the secret in a NACK."""
    response = DeltaDiscoveryResponse(type_url=_TYPE, nonce=name)
    if secret is None:
        response.removed_resources.append(name)
    else:
        response.resources.add(name=name, version="0").resource.Pack(secret)
    return response
