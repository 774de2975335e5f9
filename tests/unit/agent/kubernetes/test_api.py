"""Tests for the API client's credentials, throttling and response validation."""

from __future__ import annotations

import asyncio
import json
import os
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from kvstore.agent.importer.source import SourceError
from kvstore.agent.kubernetes.access import ApiAccess, from_file
from kvstore.agent.kubernetes.api import Api
from tests.support.certificates import CertificateAuthority
from tests.support.event_loops import in_real_time, on_loop

VERSION = "client.authentication.k8s.io/v1"
PLUGIN = {"exec": {"apiVersion": VERSION, "command": "./plugin", "installHint": "Get it."}}


@pytest.fixture(autouse=True)
def _no_system_cas(monkeypatch: pytest.MonkeyPatch) -> None:
    """Loading them takes longer than any of these tests."""
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)


@asynccontextmanager
async def serving(
    directory: Path,
    user: Any,
    respond: Callable[[web.BaseRequest], web.Response],
    tls: ssl.SSLContext | None = None,
) -> AsyncIterator[Api]:
    async def handle(request: web.BaseRequest) -> web.Response:
        return respond(request)

    server = RawTestServer(handle)
    await server.start_server(ssl=tls)
    cluster = {"server": str(server.make_url("")), "certificate-authority": tls and "ca.crt"}
    config = {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "clusters": [{"name": "c", "cluster": cluster}],
        "users": [{"name": "u", "user": user}],
    }
    (directory / "config").write_text(json.dumps(config))
    api = Api(from_file(directory / "config"))
    try:
        yield api
    finally:
        await api.close()
        await server.close()


def write_plugin(directory: Path, script: str = "", **status: str) -> None:
    (directory / "output").write_text(json.dumps({"apiVersion": VERSION, "status": status}))
    script = script or f"echo >> {directory}/runs; cat {directory}/output"
    (directory / "plugin").write_text(f"#!/bin/sh\n{script}\n")
    (directory / "plugin").chmod(0o755)


@in_real_time("the plugin is a process")
async def test_plugin_runs_again_when_its_token_expires_or_is_rejected(tmp_path: Path) -> None:
    def respond(request: web.BaseRequest) -> web.Response:
        status = 401 if request.path == "/rejected" else 200
        return web.json_response({"token": request.headers["Authorization"]}, status=status)

    async with serving(tmp_path, PLUGIN, respond) as api:
        write_plugin(tmp_path, token="a", expirationTimestamp="2001-01-01T00:00:00Z")
        assert await api.request("GET", "/") == {"token": "Bearer a"}
        write_plugin(tmp_path, token="b", expirationTimestamp="2999-01-01T00:00:00Z")
        results = await asyncio.gather(*(api.request("GET", "/") for _ in range(3)))
        assert results == [{"token": "Bearer b"}] * 3
        write_plugin(tmp_path, token="c")
        with pytest.raises(SourceError, match="401"):
            await api.request("GET", "/rejected")
        assert await api.request("GET", "/") == {"token": "Bearer c"}
    assert (tmp_path / "runs").read_text() == "\n" * 3


@in_real_time("the plugin is a process")
async def test_plugin_provides_a_client_certificate(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path, "ca")
    server, client = authority.issue("server"), authority.issue("ann")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_verify_locations(authority.file)
    tls.load_cert_chain(server.cert, server.key)
    tls.verify_mode = ssl.CERT_REQUIRED
    authority.file.rename(tmp_path / "ca.crt")
    cert, key = client.cert.read_text(), client.key.read_text()
    write_plugin(tmp_path, clientCertificateData=cert, clientKeyData=key)

    def respond(request: web.BaseRequest) -> web.Response:
        return web.json_response(request.get_extra_info("peercert"))

    async with serving(tmp_path, PLUGIN, respond, tls) as api:
        assert [["commonName", "ann"]] in (await api.request("GET", "/"))["subject"]


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("", "No such file or directory; Get it."),
        ("echo log in >&2; exit 3", "exit code 3: 'log in'"),
        ("echo secret", "its output is not JSON$"),
        ("""echo '{"status": {"token": "secret"}}'""", "apiVersion"),
        ("sleep 100", "timed out"),
    ],
)
@in_real_time("the plugin is a process")
async def test_plugin_failure_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, message: str
) -> None:
    if script:
        write_plugin(tmp_path, script)
    if "sleep" in script:
        monkeypatch.setattr("kvstore.agent.kubernetes.exec_plugin.PLUGIN_TIMEOUT_S", 0.05)
    async with serving(tmp_path, PLUGIN, lambda _: web.json_response({})) as api:
        with pytest.raises(SourceError, match=message):
            await api.request("GET", "/")


@on_loop
async def test_retry_after_delays_the_next_request(tmp_path: Path) -> None:
    responses = [web.json_response({}), web.Response(status=429, headers={"Retry-After": "1"})]
    async with serving(tmp_path, {}, lambda _: responses.pop()) as api:
        started_at = asyncio.get_running_loop().time()
        with pytest.raises(SourceError, match="429"):
            await api.request("GET", "/")
        await api.request("GET", "/")
        assert asyncio.get_running_loop().time() - started_at == pytest.approx(1, abs=0.1)


@pytest.mark.parametrize("body", [{}, {"metadata": {"resourceVersion": "1"}, "items": [7]}])
@on_loop
async def test_other_json_is_not_mistaken_for_an_empty_list(tmp_path: Path, body: Any) -> None:
    async with serving(tmp_path, {}, lambda _: web.json_response(body)) as api:
        with pytest.raises(SourceError, match="invalid list"):
            await api.list("/api/v1/pods")


@in_real_time("the plugin is a process")
async def test_plugin_output_is_limited(tmp_path: Path) -> None:
    write_plugin(tmp_path, "yes")
    async with serving(tmp_path, PLUGIN, lambda _: web.Response()) as api:
        with pytest.raises(SourceError, match="output is larger than"):
            await api.request("GET", "/")


@on_loop
async def test_errors_omit_the_proxy_password(tmp_path: Path) -> None:
    async with serving(tmp_path, {}, lambda _: web.Response(status=407)) as proxy:
        server = proxy.server.replace("http:", "https:")
        for url in (proxy.server, "http://127.0.0.1:invalid"):
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            api = Api(ApiAccess(server, context, str, proxy=url.replace("//", "//ann:secret@")))
            with pytest.raises(SourceError, match="cannot be reached") as raised:
                await api.request("GET", "/")
            await api.close()
            assert "secret" not in str(raised.value)
