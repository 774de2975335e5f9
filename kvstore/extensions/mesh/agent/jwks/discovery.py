"""Fetches an issuer's keys according to OpenID Connect Discovery 1.0 and RFC 8414.

Discovery takes two requests: one for the issuer's metadata and one for its `jwks_uri`. Neither
follows redirects or uses a proxy. Each host name is resolved once, and connections go only to the
addresses that passed the address policy.

An issuer's metadata may not point to a more internal scope than the issuer's own. An issuer on the
internet therefore cannot make the agent contact the private network or the local host. Cloud
metadata addresses, which expose a host's credentials, are always forbidden.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, Final

import aiohttp
from yarl import URL

from kvstore.base.network.aiohttp_resolver import tcp_connector
from kvstore.base.network.tls_contexts import web_context
from kvstore.base.parsing.strict_yaml import parse_json
from kvstore.extensions.mesh.address_scopes import AddressScope, ForbiddenAddressError, scope_of
from kvstore.extensions.mesh.issuers import configuration_url
from kvstore.extensions.mesh.key_sets import encode_key_set, is_usable_key
from kvstore.model.checks.target_policy import TargetError, TargetPolicy

RESPONSE_BYTES_MAX: Final = 256 * 1024
"""Maximum size of an issuer's metadata or key set."""

_PUBLIC: Final = ("RSA", "EC", "OKP")
"""Asymmetric key types. With a symmetric key, any party that can verify a token can also forge
one."""


class KeyFetchError(Exception):
    """The keys could not be fetched. The message gives the reason."""


class NoKeysError(KeyFetchError):
    """The issuer publishes a key set without a usable key, which revokes its earlier keys."""


@contextlib.asynccontextmanager
async def _timeout(timeout_s: float) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError:
        raise KeyFetchError(f"timed out after {timeout_s:g} s") from None


async def fetch_key_set(uri: str, timeout_s: float) -> bytes:
    """Fetches the keys at a `jwksUri`. Raises KeyFetchError.

    The URI comes from a resource, so the response may contain symmetric keys, or be a map of X.509
    certificates by key ID.
    """
    async with _timeout(timeout_s):
        _, body = await _get(uri, AddressScope.THIS_HOST)
    fields = _object(uri, body)
    if not fields:
        raise NoKeysError(f"{uri:.100} has no keys")
    if all(isinstance(it, str) and it.startswith("-----BEGIN CERT") for it in fields.values()):
        return json.dumps(fields).encode()
    keys = [each for each in _key_list(uri, fields) if is_usable_key(each)]
    if not keys:
        raise NoKeysError(f"{uri:.100} has no keys")
    return encode_key_set(keys).encode()


async def find_keys(issuer: str, timeout_s: float) -> bytes:
    """Discovers an issuer's keys and returns them as a JSON Web Key Set. Raises KeyFetchError."""
    metadata_url = configuration_url(issuer)
    if not metadata_url:
        raise KeyFetchError("the issuer is not a URL")
    async with _timeout(timeout_s):
        scope, configuration = await _get(metadata_url, AddressScope.THIS_HOST)
        uri = jwks_uri_of(issuer, configuration)
        _, keys = await _get(uri, scope)
    return public_keys(uri, keys)


def jwks_uri_of(issuer: str, configuration: bytes) -> str:
    """Validates an issuer's metadata and returns its `jwks_uri`. Raises KeyFetchError."""
    metadata_url = configuration_url(issuer)
    metadata = _object(metadata_url, configuration)
    if metadata.get("issuer") != issuer:
        raise KeyFetchError(
            f"{metadata_url} declares a different issuer: {metadata.get('issuer')!r:.100}"
        )
    uri = metadata.get("jwks_uri")
    if not isinstance(uri, str) or not uri.startswith(("https://", "http://")):
        raise KeyFetchError(f"{metadata_url} has no valid jwks_uri")
    if metadata_url.startswith("https:") and not uri.startswith("https:"):
        raise KeyFetchError(f"an HTTPS issuer cannot use the plaintext jwks_uri {uri:.100}")
    return uri


def public_keys(uri: str, body: bytes) -> bytes:
    """Returns the usable asymmetric keys of a key set. Raises KeyFetchError."""
    keys = _key_list(uri, _object(uri, body))
    usable = [each for each in keys if is_usable_key(each) and each["kty"] in _PUBLIC]
    if not usable:
        raise NoKeysError(f"{uri:.100} has no public keys")
    return encode_key_set(usable).encode()


def _key_list(uri: str, fields: Mapping[str, Any]) -> list[Any]:
    keys = fields.get("keys")
    if not isinstance(keys, list):
        raise KeyFetchError(f"{uri:.100} is not a key set: it has no list of keys")
    return keys


def _object(url: str, body: bytes) -> Mapping[str, Any]:
    try:
        value = parse_json(body.decode())
    except ValueError:
        value = None
    if not isinstance(value, dict):
        raise KeyFetchError(f"{url:.100} is not a JSON object")
    return value


# ---- requests -----------------------------------------------------------------------------------


async def _get(address: str, max_scope: AddressScope) -> tuple[AddressScope, bytes]:
    """Fetches a URL and returns the server's address scope and the body. Raises KeyFetchError.

    The server's scope must not be more internal than `max_scope`.
    """
    display_url = f"{address:.100}"
    try:
        url = URL(address)
        addresses = await TargetPolicy().addresses(url.raw_host or "", url.port or 0)
        scopes = [scope_of(each) for each in addresses]
    except (ValueError, ForbiddenAddressError, TargetError) as error:
        raise KeyFetchError(f"cannot fetch {display_url}: {error}") from None
    if max(scopes) > max_scope:
        raise KeyFetchError(
            f"{display_url} is {max(scopes).description}, which is not allowed for an issuer "
            f"{max_scope.description}"
        )
    try:
        # Any of the addresses may have served the response, so assume the least trusted scope.
        return min(scopes), await _fetch(url, addresses)
    except (OSError, aiohttp.ClientError) as error:
        raise KeyFetchError(f"cannot fetch {display_url}: {_describe(error)}") from None
    except ValueError as error:  # the HTTP client cannot encode the URL
        raise KeyFetchError(f"{display_url} is not a valid URL: {error}") from None


def _describe(error: Exception) -> str:
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        cause = error.certificate_error
        return f"certificate verification failed: {getattr(cause, 'verify_message', cause)}"
    number = getattr(error, "errno", None)
    return os.strerror(number) if number and number > 0 else str(error) or type(error).__name__


async def _fetch(url: URL, addresses: Sequence[str]) -> bytes:
    """Returns the response body. Raises KeyFetchError, OSError or ClientError."""
    # Loading the system's CAs is slow, so do it in a thread.
    secure = await asyncio.to_thread(web_context) if url.scheme == "https" else True
    session = aiohttp.ClientSession(
        connector=tcp_connector(addresses, force_close=True, ssl=secure),
        cookie_jar=aiohttp.DummyCookieJar(),
        headers={"Accept": "application/json", "Accept-Encoding": "identity"},
        auto_decompress=False,
        timeout=aiohttp.ClientTimeout(),
        trust_env=False,
    )
    async with session, session.get(url, allow_redirects=False) as response:
        if response.status != 200:
            moved = "; redirects are not followed" if 300 <= response.status < 400 else ""
            raise KeyFetchError(f"{url!s:.100} returned HTTP {response.status}{moved}")
        body = bytearray()
        async for part in response.content.iter_any():
            body += part
            if len(body) > RESPONSE_BYTES_MAX:
                raise KeyFetchError(f"{url!s:.100} is larger than {RESPONSE_BYTES_MAX} bytes")
    return bytes(body)
