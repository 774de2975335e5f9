"""Tests the HTTP fast path of a real member, with TLS and client certificates."""

from __future__ import annotations

import http.client
import json
import re
import ssl
import urllib.request
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.certificates import CertificateAuthority
from tests.support.ports import free_ports
from tests.support.servers import Server, make_cluster
from tests.support.time_limits import until

pytestmark = pytest.mark.slow

LOOKUP = "/v1/health/service/web?stale"


def served(server: Server) -> int:
    with urllib.request.urlopen(f"{server.http}/metrics", timeout=30) as response:
        text = response.read().decode()
    found = re.search(r'fast_path_responses_total\{port="consul"\} (\d+)', text)
    return int(found[1]) if found else -1


def post(server: Server, path: str, **fields: object) -> None:
    url = f"http://{server.endpoint}/v3/auth/{path}"
    urllib.request.urlopen(url, json.dumps(fields).encode(), timeout=30).close()


def test_certificate_users_and_shutdown(tmp_path: Path) -> None:
    authority, (port,) = CertificateAuthority(tmp_path / "certs", strict=True), free_ports(1)
    own = authority.issue("server")
    flags = (
        f"--listen-consul=https://127.0.0.1:{port}",
        *(f"--cert-file={own.cert}", f"--key-file={own.key}"),
        *(f"--trusted-ca-file={authority.file}", "--client-cert-auth"),
    )
    with make_cluster(tmp_path, extra=flags) as cluster, ExitStack() as stack:
        (server,) = cluster.servers

        def connect(user: str) -> http.client.HTTPSConnection:
            context, issued = (
                ssl.create_default_context(cafile=authority.file),
                authority.issue(user),
            )
            context.load_cert_chain(issued.cert, issued.key)
            connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=30, context=context)
            return stack.enter_context(closing(connection))

        def look_up(connection: http.client.HTTPSConnection) -> tuple[int, str]:
            connection.request("GET", LOOKUP)
            response = connection.getresponse()
            return len(json.load(response)), response.headers["X-Consul-Index"]

        until(lambda: served(server) == 0)
        root, al = connect("root"), connect("al")
        root.request("PUT", "/v1/agent/service/register", b'{"Name": "web"}')
        assert root.getresponse().read() == b""
        assert [look_up(al)[0] for _ in range(2)] == [1, 1]
        for user in ("root", "al"):
            post(server, "user/add", name=user, password=user)
        post(server, "user/grant", user="root", role="root")
        post(server, "enable")
        # The requests are identical, and only the certificates differ.
        assert [look_up(each)[0] for each in (root, al) * 3] == [1, 0] * 3
        assert served(server) == 5

        _, index = look_up(root)
        blocked = [connect("root") for _ in range(5)]
        for connection in blocked:
            look_up(connection)  # the server completes a handshake later than the client
            connection.request("GET", f"{LOOKUP}&index={index}")
        look_up(root)
        assert server.stop() == 0
        assert [len(json.load(each.getresponse())) for each in blocked] == [1] * 5
        assert "Traceback" not in server.log()
