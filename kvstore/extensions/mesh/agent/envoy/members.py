"""Configures Envoy's connection to the control plane: member addresses, TLS and the agent's token.

Certificates and the token can change at runtime, so they are passed in files that Envoy watches.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import logging
import os
from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

from kvstore.agent.exits import AgentExit, StartError
from kvstore.base.atomic_files import write_atomic
from kvstore.client import KvError, operations
from kvstore.client.aio.connection import AsyncConnection
from kvstore.client.transport.endpoints import Endpoint
from kvstore.client.transport.tls import Pem
from kvstore.errors import AUTH_OLD_REVISION, INVALID_AUTH_TOKEN
from kvstore.extensions.mesh.agent.envoy import limits
from kvstore.extensions.mesh.agent.envoy.addresses import listening_ip
from kvstore.model.checks.addresses import is_ip

_LOG = logging.getLogger(__name__)

DISCOVERY: Final = "discovery"
TYPE_PREFIX: Final = "type.googleapis.com/"
HTTP_OPTIONS: Final = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
_SECRET: Final = f"{TYPE_PREFIX}envoy.extensions.transport_sockets.tls.v3.Secret"
_CA_BUNDLES: Final = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
)


def system_ca_bundle() -> str:
    """Returns the path of the system's CA bundle."""
    override = os.environ.get("SSL_CERT_FILE")
    return override or next((each for each in _CA_BUNDLES if Path(each).exists()), _CA_BUNDLES[0])


class Members:
    """The client's endpoints, as a control plane for Envoy."""

    def __init__(self, connection: AsyncConnection, directory: Path) -> None:
        """`directory` receives the files that Envoy reads."""
        self._connection = connection
        self._directory = directory
        self._token = ""

    @property
    def hosts(self) -> list[str]:
        """The members' host names and IP addresses."""
        return list(dict.fromkeys(host for host, _ in map(_split, self._endpoints) if host))

    @property
    def _endpoints(self) -> tuple[Endpoint, ...]:
        return self._connection.rotation.all

    # ---- authentication ------------------------------------------------------------------------

    @property
    def has_login(self) -> bool:
        """Whether the agent authenticates with a token."""
        login = self._connection.login
        return bool(login.user or login.metadata)

    def may_renew_after(self, error_text: str) -> bool:
        """Returns whether a new login would resolve the error that closed Envoy's stream."""
        is_stale = any(
            each.message in error_text for each in (INVALID_AUTH_TOKEN, AUTH_OLD_REVISION)
        )
        return is_stale and self.has_login and bool(self._connection.login.user)

    async def renew_token(self) -> None:
        """Passes the agent's token to Envoy, logging in again if Envoy already has that one. Raises
        KvError."""
        login = self._connection.login
        for _ in range(2):
            token = dict(await self._connection.ensure_logged_in()).get("token", "")
            if token != self._token or not login.user:
                break
            login.metadata = None
        self._write_token(token)

    async def use_token(self) -> bool:
        """Uses the token on every member to keep it valid, and returns whether there is one.

        Members discard idle tokens, and lose all tokens on restart. In that case Envoy gets a new
        one.
        """
        await asyncio.gather(*map(self._touch_token, self._endpoints))
        token = dict(self._connection.login.metadata or ()).get("token", self._token)
        if token != self._token:
            try:
                self._write_token(token)
            except OSError as error:
                _LOG.error("cannot write envoy's new token: %s", error)
        return self._connection.login.metadata is not None

    async def _touch_token(self, endpoint: Endpoint) -> None:
        operation = operations.status(endpoint=endpoint.text, timeout=limits.CONNECT_S)
        with contextlib.suppress(KvError):  # the member is unreachable, or login is unavailable
            await self._connection.call(operation)

    def _write_token(self, token: str) -> None:
        self._write("token", generic_secret={"secret": {"inline_string": token}})
        self._token = token

    # ---- files ---------------------------------------------------------------------------------

    def write_files(self) -> None:
        """Writes the files that Envoy needs at startup."""
        _, certificate, key = self._connection.tls.sources
        if certificate:
            pair = {"certificate_chain": _source(certificate), "private_key": _source(key)}
            self._write("certificate", tls_certificate=pair)

    def _write(self, name: str, **secret: Any) -> None:
        response = {"resources": [{"@type": _SECRET, "name": name, **secret}]}
        write_atomic(self._path(name), json.dumps(response).encode(), 0o666, sync=False)

    def _path(self, name: str) -> Path:
        return self._directory / f"{name}.json"

    def _secret(self, name: str) -> dict[str, Any]:
        path = {"path": str(self._path(name))}
        return {
            "name": name,
            "sds_config": {"path_config_source": path, "resource_api_version": "V3"},
        }

    # ---- Envoy configuration -------------------------------------------------------------------

    def cluster(self, instance_id: str = "") -> dict[str, Any]:
        """Returns an Envoy cluster of all members. Raises StartError for incompatible endpoints.

        If `instance_id` is an instance ID, Envoy sticks to one member and uses the others only for
        failover, because a busy member responds faster than an idle one.
        """
        endpoints = self._endpoints
        is_named = any(not is_ip(host) for host in self.hosts)
        is_secure = endpoints[0].secure
        if any(each.secure is not is_secure for each in endpoints):
            raise StartError(AgentExit.USAGE, "--endpoints: cannot mix TLS and plaintext endpoints")
        if is_named and any(not _split(each)[0] for each in endpoints):
            raise StartError(AgentExit.USAGE, "--endpoints: cannot mix Unix sockets and host names")
        return {
            "name": DISCOVERY,
            "type": "STRICT_DNS" if is_named else "STATIC",
            "dns_lookup_family": "ALL",
            # Otherwise Envoy contacts no member until the lookups of all names have ended.
            "wait_for_warm_on_init": not is_named,
            "connect_timeout": f"{limits.CONNECT_S}s",
            "typed_extension_protocol_options": {HTTP_OPTIONS: self._http_options()},
            **({"transport_socket": self._tls()} if is_secure else {}),
            "load_assignment": {
                "cluster_name": DISCOVERY,
                "endpoints": _by_preference(endpoints, instance_id)
                if instance_id
                else [{"lb_endpoints": list(map(_endpoint, endpoints))}],
            },
        }

    def _http_options(self) -> dict[str, Any]:
        channel = dict(self._connection.options)
        alive = {
            field: f"{max(channel[f'grpc.keepalive_{option}_ms'], 1) / 1000}s"
            for field, option in (("interval", "time"), ("timeout", "timeout"))
        }
        http2 = {"http2_protocol_options": {"connection_keepalive": alive}}
        options = typed_config(HTTP_OPTIONS, explicit_http_config=http2)
        if self.has_login:
            token = typed_config(
                "envoy.extensions.http.injected_credentials.generic.v3.Generic",
                credential=self._secret("token"),
                header="token",
            )
            injector = typed_config(
                "envoy.extensions.filters.http.credential_injector.v3.CredentialInjector",
                credential={"name": "token", "typed_config": token},
                overwrite=True,
            )
            codec = typed_config("envoy.extensions.filters.http.upstream_codec.v3.UpstreamCodec")
            options["http_filters"] = [
                {"name": "token", "typed_config": injector},
                {"name": "codec", "typed_config": codec},
            ]
        return options

    def _tls(self) -> dict[str, Any]:
        tls = self._connection.tls
        authorities, certificate, _ = tls.sources
        context: dict[str, Any] = {"alpn_protocols": ["h2"]}
        if certificate:
            context["tls_certificate_sds_secret_configs"] = [self._secret("certificate")]
        if tls.verify:
            names = [tls.server_name] if tls.server_name else self.hosts
            context["validation_context"] = {
                "trusted_ca": _source(authorities or system_ca_bundle()),
                "match_typed_subject_alt_names": list(map(san_matcher, names)),
            }
        name = "envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext"
        config = typed_config(name, common_tls_context=context, auto_host_sni=True)
        return {"name": "envoy.transport_sockets.tls", "typed_config": config}


def _split(endpoint: Endpoint) -> tuple[str, str]:
    """Returns the host and port. For a Unix socket, returns an empty host and the path."""
    if endpoint.target.startswith("unix:"):
        return "", endpoint.target.removeprefix("unix:")
    host, _, port = endpoint.target.rpartition(":")
    return host.strip("[]"), port


def _by_preference(endpoints: Iterable[Endpoint], instance_id: str) -> list[dict[str, Any]]:
    """Assigns priorities, with local members first. The order varies by ID to spread the load, also
    after a failover."""

    def preference(endpoint: Endpoint) -> tuple[bool, bytes]:
        host, _ = _split(endpoint)
        is_local = not host or (is_ip(host) and listening_ip(host) == host)
        return not is_local, sha256(f"{instance_id} {endpoint.target}".encode()).digest()

    return [
        {"priority": number, "lb_endpoints": [_endpoint(each)]}
        for number, each in enumerate(sorted(endpoints, key=preference))
    ]


def _endpoint(endpoint: Endpoint) -> dict[str, Any]:
    host, port = _split(endpoint)
    if not host:
        return {"endpoint": {"address": {"pipe": {"path": port}}}}
    address = {"socket_address": {"address": host, "port_value": int(port)}}
    return {"endpoint": {"address": address, **({} if is_ip(host) else {"hostname": host})}}


def typed_config(name: str, **fields: Any) -> dict[str, Any]:
    """Returns the JSON form of an `Any` with the message of this name."""
    return {"@type": TYPE_PREFIX + name, **fields}


def san_matcher(host: str) -> dict[str, Any]:
    """Returns a SAN matcher for a server's certificate."""
    return {"san_type": "IP_ADDRESS" if is_ip(host) else "DNS", "matcher": {"exact": host}}


def _source(pem: Pem) -> dict[str, str]:
    if isinstance(pem, bytes):
        return {"inline_bytes": base64.b64encode(pem).decode("ascii")}
    return {"filename": os.path.abspath(pem or "")}
