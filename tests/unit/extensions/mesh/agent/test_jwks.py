"""Tests for JWKS discovery, caching and the address policy."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.extensions.mesh.address_scopes import AddressScope, ForbiddenAddressError, scope_of
from kvstore.extensions.mesh.agent.jwks import discovery
from kvstore.extensions.mesh.agent.jwks.cache import JwksCache
from kvstore.extensions.mesh.agent.jwks.discovery import (
    KeyFetchError,
    NoKeysError,
    fetch_key_set,
    find_keys,
)
from kvstore.extensions.mesh.agent.jwks.server import REQUEST_LINE_BYTES_MAX
from kvstore.extensions.mesh.issuers import KeyRequest, configuration_url, parse_key_status
from kvstore.extensions.mesh.key_sets import NO_KEYS
from tests.support.certificates import CertificateAuthority
from tests.support.event_loops import in_real_time, on_loop
from tests.support.mesh.issuers import Issuer
from tests.support.ports import free_ports
from tests.support.time_limits import until_async, within_s

PAGE = "/.well-known/openid-configuration"


@pytest.fixture
def issuer() -> Iterator[Issuer]:
    found = Issuer()
    yield found
    found.stop()


@pytest.mark.parametrize(
    ("address", "scope"),
    [
        ("8.8.8.8", AddressScope.INTERNET),
        ("2001:4860:4860::8888", AddressScope.INTERNET),
        ("10.1.2.3", AddressScope.PRIVATE_NETWORK),
        ("100.64.0.1", AddressScope.PRIVATE_NETWORK),
        ("fd12::1", AddressScope.PRIVATE_NETWORK),
        ("127.0.0.1", AddressScope.THIS_HOST),
        ("::1", AddressScope.THIS_HOST),
        ("::ffff:127.0.0.1", AddressScope.THIS_HOST),
        ("64:ff9b::10.1.2.3", AddressScope.PRIVATE_NETWORK),
        ("0.0.0.0", None),
        ("169.254.7.7", None),
        ("::ffff:169.254.7.7", None),
        ("fe80::1%eth0", None),
        ("fd00:ec2::7", None),
        ("224.0.0.1", None),
    ],
)
def test_address_scopes(address: str, scope: AddressScope | None) -> None:
    if scope is None:
        with pytest.raises(ForbiddenAddressError):
            scope_of(address)
    else:
        assert scope_of(address) is scope


@pytest.mark.parametrize(
    ("issuer", "page"),
    [
        ("https://a.b", f"https://a.b{PAGE}"),
        ("https://a.b/", f"https://a.b{PAGE}"),
        ("http://a.b:8080/realms/shop", f"http://a.b:8080/realms/shop{PAGE}"),
        ("1234-compute@developer.gserviceaccount.com", ""),
        ("https://me@a.b", ""),
        ("https://a.b/?tenant=1", ""),
        ("https://a.b/#here", ""),
        ("https://a.b:0", ""),
        ("https://a.b:port", ""),
        ("https://", ""),
        ("ftp://a.b", ""),
    ],
)
def test_discovery_url(issuer: str, page: str) -> None:
    assert configuration_url(issuer) == page


def found(name: str) -> Any:
    return json.loads(asyncio.run(find_keys(name, within_s(10.0))))


def error_of(name: str) -> str:
    with pytest.raises(KeyFetchError) as error:
        found(name)
    return str(error.value)


def test_only_public_keys_are_used(issuer: Issuer) -> None:
    secret = {"kty": "oct", "k": "c2VjcmV0", "alg": "HS256"}
    issuer.keys += [secret, "no key"]  # type: ignore[list-item]
    assert found(issuer.name) == {"keys": [issuer.keys[0], *json.loads(NO_KEYS)["keys"]]}
    issuer.keys = [secret]
    assert error_of(issuer.name) == f"{issuer.name}/keys has no public keys"


@pytest.mark.parametrize(
    ("overrides", "responses", "reason"),
    [
        ({"issuer": "https://a.b"}, {}, f"{PAGE} declares a different issuer: 'https://a.b'"),
        ({"jwks_uri": None}, {}, f"{PAGE} has no valid jwks_uri"),
        ({"jwks_uri": "file:///etc/passwd"}, {}, f"{PAGE} has no valid jwks_uri"),
        ({"jwks_uri": "http://[::1"}, {}, "cannot fetch http://[::1: "),
        ({}, {"/keys": (200, b'{"error": "busy"}')}, "/keys is not a key set"),
        ({}, {PAGE: (302, b"/keys")}, "returned HTTP 302; redirects are not followed"),
        ({}, {PAGE: (200, b"<html>")}, f"{PAGE} is not a JSON object"),
        ({}, {"/keys": (200, b"[" * 100_000)}, "/keys is not a JSON object"),
        ({}, {"/keys": (200, b" " * 300_000)}, "/keys is larger than 262144 bytes"),
        ({}, {"/keys": (500, b"")}, "/keys returned HTTP 500"),
    ],
)
def test_invalid_responses_are_reported(
    issuer: Issuer, overrides: dict[str, Any], responses: dict[str, tuple[int, bytes]], reason: str
) -> None:
    issuer.configuration |= overrides
    issuer.overrides = responses
    assert reason in error_of(issuer.name)


def test_a_jwks_uri_that_cannot_be_encoded_has_a_reason(issuer: Issuer) -> None:
    issuer.configuration["jwks_uri"] = f"http://a:\u0416@127.0.0.1:{issuer.server_port}/keys"
    assert "is not a valid URL: " in error_of(issuer.name)


def test_issuer_cannot_point_to_a_more_internal_address(
    issuer: Issuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    scopes = iter((AddressScope.INTERNET, AddressScope.THIS_HOST))
    monkeypatch.setattr(discovery, "scope_of", lambda _: next(scopes))
    expected = "/keys is on this host, which is not allowed for an issuer on the internet"
    assert expected in error_of(issuer.name)
    assert issuer.requests == [PAGE]


def test_tls_is_verified_and_not_downgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = CertificateAuthority(tmp_path)
    issuer = Issuer(issued=authority.issue(hosts=["127.0.0.1"]))
    try:
        assert "certificate verification failed: " in error_of(issuer.name)
        monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
        assert found(issuer.name)["keys"]
        issuer.configuration["jwks_uri"] = f"http://127.0.0.1:{issuer.server_port}/keys"
        assert error_of(issuer.name).startswith(
            "an HTTPS issuer cannot use the plaintext jwks_uri http:"
        )
    finally:
        issuer.stop()


class Harness:
    """A JWKS cache and a client that acts as Envoy."""

    def __init__(self, directory: Path) -> None:
        self.socket = directory / "keys.sock"
        self.problems: dict[str, str] = {}
        self.issuers = JwksCache("payment", self.socket)
        self.issuers.report(self._on_change)

    def _on_change(self, text: str) -> None:
        self.problems = parse_key_status(text)

    async def ask(self, issuer: str, timeout_ms: int = 100_000) -> tuple[int, str]:
        reader, writer = await asyncio.open_unix_connection(self.socket)
        path = KeyRequest(issuer, timeout_ms).url.removeprefix("http://issuers")
        writer.write(f"GET {path} HTTP/1.1\r\nhost: issuers\r\n\r\n".encode())
        head, _, body = (await reader.read()).decode().partition("\r\n\r\n")
        writer.close()
        return int(head.split()[1]), body

    async def wait_for_key(self, issuer: str, kid: str) -> None:
        """Waits until the issuer's key has this ID. An empty ID means an error response."""

        async def has_key() -> bool:
            status, body = await self.ask(issuer)
            return (json.loads(body)["keys"][0]["kid"] if status == 200 else "") == kid

        await until_async(has_key, f"{issuer} has the key {kid!r}")


@in_real_time("the issuer runs in a thread")
async def test_keys_are_refreshed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    for name in ("REFRESH_S", "RETRY_MIN_S", "RETRY_MAX_S"):
        monkeypatch.setattr(f"kvstore.extensions.mesh.agent.jwks.cache.{name}", 0.02)
    issuer, other = Issuer(), f"http://127.0.0.1:{free_ports(1)[0]}"
    harness = Harness(tmp_path)
    server = asyncio.create_task(harness.issuers.serve())
    await until_async(harness.socket.exists)
    try:
        await harness.wait_for_key(issuer.name, "one")
        status, reason = await harness.ask(other)
        assert (status, reason) == (503, f"cannot fetch {PAGE}: Connection refused")
        assert harness.problems == {issuer.name: "", other: reason}
        issuer.rotate_key("two")
        await harness.wait_for_key(issuer.name, "two")
        # While the issuer fails, the cached keys stay valid for a day.
        issuer.overrides[PAGE] = (500, b"")
        await until_async(lambda: "is using the cached ones" in caplog.text)
        await harness.wait_for_key(issuer.name, "two")
        assert harness.problems[issuer.name] == ""
        monkeypatch.setattr("kvstore.extensions.mesh.agent.jwks.cache.STALE_KEYS_S", 0.0)
        await harness.wait_for_key(
            issuer.name, "no-key"
        )  # an error would leave Envoy's cache in use
        assert harness.problems[issuer.name] == f"{PAGE} returned HTTP 500"
        issuer.overrides[PAGE] = (
            200,
            json.dumps(issuer.configuration | {"jwks_uri": "http://\ud800"}).encode(),
        )
        await until_async(lambda: "cannot fetch" in harness.problems[issuer.name])
        del issuer.overrides[PAGE]
        await harness.wait_for_key(issuer.name, "two")
        # Refreshing stops when Envoy no longer requests the keys.
        monkeypatch.setattr("kvstore.extensions.mesh.agent.jwks.cache.IDLE_EVICTION_S", 0.0)
        await until_async(lambda: not harness.problems)
        monkeypatch.setattr("kvstore.extensions.mesh.agent.jwks.cache.ISSUERS_MAX", 0)
        assert await harness.ask(issuer.name) == (503, "too many issuers (maximum 0)")
    finally:
        server.cancel()
        await asyncio.gather(server, return_exceptions=True)
        issuer.stop()
    logged = [each for each in caplog.messages if other in each]
    assert len(logged) == 1, "a repeated error is logged once"
    assert logged[0].startswith(f"payment rejects tokens from {other} (401)")


@in_real_time("the issuer runs in a thread")
async def test_an_unexpected_error_affects_only_its_issuer(
    tmp_path: Path, issuer: Issuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail_for_one(name: str, timeout_s: float) -> bytes:
        if name.endswith("broken"):
            raise RuntimeError("a bug")
        return await find_keys(name, timeout_s)

    monkeypatch.setattr(discovery, "find_keys", fail_for_one)
    harness = Harness(tmp_path)
    server = asyncio.create_task(harness.issuers.serve())
    await until_async(harness.socket.exists)
    try:
        response = await harness.ask(f"{issuer.name}/broken")
        assert response == (503, "unexpected error: RuntimeError('a bug')")
        await harness.wait_for_key(issuer.name, "one")
    finally:
        server.cancel()
        await asyncio.gather(server, return_exceptions=True)


def test_a_jwks_uri_may_have_every_format_that_envoy_reads(issuer: Issuer) -> None:
    def fetch(body: object) -> Any:
        issuer.overrides["/keys"] = (200, json.dumps(body).encode())
        return json.loads(asyncio.run(fetch_key_set(f"{issuer.name}/keys", within_s(10))))

    symmetric = {"kty": "oct", "k": "c2VjcmV0"}
    assert fetch({"keys": [symmetric]})["keys"][0] == symmetric
    certificates = {"one": "-----BEGIN CERTIFICATE-----\nAA==\n-----END CERTIFICATE-----\n"}
    assert fetch(certificates) == certificates
    for empty in ({}, {"keys": list[str]()}):
        with pytest.raises(NoKeysError):
            fetch(empty)


@on_loop
async def test_slow_issuer_does_not_block_others(tmp_path: Path) -> None:
    silent = socket.create_server(("127.0.0.1", 0))
    name = f"http://127.0.0.1:{silent.getsockname()[1]}"
    harness = Harness(tmp_path)
    server = asyncio.create_task(harness.issuers.serve())
    await until_async(harness.socket.exists)
    assert await harness.ask(name, 50) == (503, "timed out after 0.05 s")
    request = asyncio.create_task(harness.ask(f"http://127.0.0.1:{free_ports(1)[0]}"))
    await asyncio.wait((request,), timeout=10)
    assert request.done()
    waiting = asyncio.create_task(harness.ask(f"{name}/other", 1_000_000))
    await asyncio.sleep(0.05)
    clock = asyncio.get_running_loop().time
    began = clock()
    server.cancel()
    await asyncio.gather(server, waiting, return_exceptions=True)
    assert clock() - began < 2, "shutdown is not delayed"
    silent.close()


@in_real_time("the issuer runs in a thread")
async def test_malformed_requests_are_rejected(tmp_path: Path, issuer: Issuer) -> None:
    harness = Harness(tmp_path)
    server = asyncio.create_task(harness.issuers.serve())
    await until_async(harness.socket.exists)
    path = KeyRequest(issuer.name, 1000).url.removeprefix("http://issuers")
    padding = "x" * 2 * REQUEST_LINE_BYTES_MAX
    try:
        for request in (
            "",
            "not HTTP\r\n\r\n",
            "GET / HTTP/1.1\r\nhost: issuers\r\n\r\n",
            f"GET {path} HTTP/1.1\r\nhost: issuers\r\npadding: {padding}\r\n\r\n",
        ):
            reader, writer = await asyncio.open_unix_connection(harness.socket)
            writer.write(request.encode())
            with contextlib.suppress(ConnectionError):
                assert (await reader.read()).split()[1:2] in ([], [b"400"])
            writer.close()
        assert issuer.requests == []
        await harness.wait_for_key(issuer.name, "one")
    finally:
        server.cancel()
        await asyncio.gather(server, return_exceptions=True)
