"""Tests that all TLS contexts accept the same CAs as etcd, on every Python version."""

from __future__ import annotations

import ast
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvstore
from kvstore.base.network.tls_contexts import new_context, web_context
from tests.support.certificates import CertificateAuthority

SOURCES = Path(kvstore.__file__).parent
OWN_CONTEXTS = ("SSLContext", "create_default_context", "_create_unverified_context")
AIOHTTP_CONTEXTS = {"TCPConnector": "ssl", "ClientSession": "connector"}
"""Callables that create their own context unless they get this argument."""


def shake_hands(client: ssl.SSLContext, server: ssl.SSLContext) -> None:
    """Performs a handshake in memory. Raises ssl.SSLError if either side rejects the other."""
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = [
        client.wrap_bio(to_client, to_server, server_hostname="127.0.0.1"),
        server.wrap_bio(to_server, to_client, server_side=True),
    ]
    for _ in range(4):
        for side in sides:
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
    assert all(side.version() for side in sides)


def test_ca_without_critical_constraints_is_trusted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = CertificateAuthority(tmp_path)
    issued = authority.issue("both")
    server = new_context(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(issued.cert, issued.key)
    server.load_verify_locations(authority.file)
    server.verify_mode = ssl.CERT_REQUIRED
    make = ssl.create_default_context

    def as_newer_pythons(cafile: str | None = None) -> ssl.SSLContext:
        made = make(cafile=cafile)
        made.verify_flags |= ssl.VERIFY_X509_STRICT
        return made

    monkeypatch.setattr(ssl, "create_default_context", as_newer_pythons)
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(ssl.create_default_context(cafile=str(authority.file)), server)
    client = web_context(str(authority.file))
    client.load_cert_chain(issued.cert, issued.key)
    shake_hands(client, server)

    assert client.check_hostname
    with pytest.raises(ssl.SSLCertVerificationError, match=r"self-signed|local issuer"):
        shake_hands(web_context(), server)


def makes_its_own(call: ast.Call) -> bool:
    name = call.func.attr if isinstance(call.func, ast.Attribute) else getattr(call.func, "id", "")
    given = {keyword.arg for keyword in call.keywords}
    return name in OWN_CONTEXTS or AIOHTTP_CONTEXTS.get(name) not in {None, *given}


def calls_in(path: Path) -> Iterator[ast.Call]:
    text = path.read_text()
    if any(name in text for name in (*OWN_CONTEXTS, *AIOHTTP_CONTEXTS)):
        yield from (node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Call))


@pytest.mark.integration
def test_no_other_module_creates_contexts() -> None:
    makers = {
        str(path.relative_to(SOURCES))
        for path in SOURCES.rglob("*.py")
        for call in calls_in(path)
        if makes_its_own(call)
    }
    assert makers == {"base/network/tls_contexts.py"}
