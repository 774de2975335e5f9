"""Secrets sent through every API of a server with debug logging must not leak anywhere.

The server uses TLS, authenticates users by certificate too, and stores encrypted secrets.
"""

from __future__ import annotations

import base64
import http.client
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client, secrets
from kvstore.client.call import Effect, Method, Unary
from kvstore.client.errors import KvError
from kvstore.pb import rpc_pb2, tokens_pb2
from tests.support.certificates import CertificateAuthority, IssuedCertificate
from tests.support.servers import Server, make_cluster
from tests.support.sparse_files import read_condensed
from tests.unit.security.tls_harness import client_context

pytestmark = [pytest.mark.integration, pytest.mark.process]

_NAMED = b"CommonName of client sending a request against gateway will be ignored"


class SecuredServer:
    """A server and helpers to access it through each API."""

    def __init__(self, server: Server, ca: CertificateAuthority, keys: Path) -> None:
        self.server = server
        self.ca = ca
        self.keys = keys
        self.root = ca.issue("root")
        self.nameless = ca.issue()
        self.outputs: list[bytes] = []
        """All output of the server and the commands."""

    def client(self, **identity: Any) -> Client:
        own = identity.pop("own", self.nameless)
        files: dict[str, Any] = {
            "ca": str(self.ca.file),
            "cert": str(own.cert),
            "key": str(own.key),
        }
        return Client(f"https://{self.server.endpoint}", **files, **identity)

    def json(
        self, path: str, body: str, own: IssuedCertificate | None = None, **headers: str
    ) -> Any:
        """Calls the JSON API and returns (status, body)."""
        context = client_context(self.ca.file, own or self.nameless)
        connection = http.client.HTTPSConnection(
            "127.0.0.1", self.server.client_port, timeout=30, context=context
        )
        try:
            connection.request("POST", path, body, headers)
            response = connection.getresponse()
            text = response.read()
        finally:
            connection.close()
        self.outputs.append(text)
        return response.status, text

    def command(self, *argv: str, given: bytes = b"", own: IssuedCertificate | None = None) -> Any:
        """Runs a CLI command and returns (exit code, stdout)."""
        own = own or self.nameless
        done = subprocess.run(
            [
                *(sys.executable, "-m", "kvstore.cli.main", *argv),
                f"--endpoints=https://{self.server.endpoint}",
                *(f"--cacert={self.ca.file}", f"--cert={own.cert}", f"--key={own.key}"),
            ],
            input=given,
            capture_output=True,
            timeout=30,
            check=False,
        )
        self.outputs.append(done.stderr)
        return done.returncode, done.stdout


def auth(name: str, /, **fields: Any) -> Unary[Any]:
    """Builds a call of etcd's Auth service."""
    short = name if name.startswith("Auth") else f"Auth{name}"
    method = Method(f"/etcdserverpb.Auth/{name}", getattr(rpc_pb2, f"{short}Response"))
    request = getattr(rpc_pb2, f"{short}Request")(**fields)
    return Unary(method, request, Effect.WRITE, lambda response: response)


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredServer]:
    directory = tmp_path_factory.mktemp("secured")
    ca = CertificateAuthority(directory / "ca")
    own = ca.issue("server")
    keys = directory / "ca" / "secrets.keys"
    keys.touch(0o600)
    keys.write_text(base64.b64encode(b"the first of the members' keys..").decode())
    cluster = make_cluster(directory / "member")
    (server,) = cluster.servers
    url = f"https://127.0.0.1:{server.client_port}"
    server.extra = (
        *(f"--listen-client-urls={url}", f"--advertise-client-urls={url}"),
        *(f"--cert-file={own.cert}", f"--key-file={own.key}", f"--trusted-ca-file={ca.file}"),
        *("--client-cert-auth", f"--secrets-key-file={keys}"),
        *("--log-level=debug", "--bcrypt-cost=4"),
    )
    with cluster:
        found = SecuredServer(server, ca, keys)
        with found.client() as client:
            client.call(auth("UserAdd", name="root", password="word-of-root"))
            client.call(auth("UserGrantRole", user="root", role="root"))
            client.call(auth("AuthEnable"))
        yield found


def test_certificate_name_authenticates_grpc_and_is_rejected_by_the_json_api(
    secured: SecuredServer,
) -> None:
    """As in etcd, a CommonName that would have no effect is rejected instead of ignored."""
    with secured.client(own=secured.root) as client:
        client.put("a", "1")
    login = '{"name":"root","password":"word-of-root"}'
    status, text = secured.json("/v3/auth/authenticate", login)
    assert status == 200
    token = json.loads(text)["token"]
    key = '{"key":"YQ=="}'
    assert secured.json("/v3/kv/range", key, Authorization=token)[0] == 200
    assert secured.json("/v3/kv/range", key)[0] == 400
    for path in ("/v3/kv/range", "/v3/auth/authenticate", "/v3/nothing"):
        status, text = secured.json(path, key, secured.root, Authorization=token)
        assert (status, text[: len(_NAMED)]) == (400, _NAMED), path


def test_secrets_are_stored_and_support_key_rotation(secured: SecuredServer) -> None:
    root: dict[str, Any] = {"own": secured.root}
    assert secured.command("secret", "put", "db", given=b"word-of-db\n", **root) == (0, b"OK\n")
    assert secured.command("secret", "get", "db", **root) == (0, b"word-of-db\n")
    with secured.client(own=secured.root) as client:
        client.call(secrets.put("other", "x"))
        stored = client.get("/kvstore/secrets/db")
        assert stored is not None
        before = client.call(secrets.secrets())
        first = secured.keys.read_text()
        secured.keys.write_text(base64.b64encode(b"the second of the members' keys.").decode())
        with pytest.raises(KvError, match=f"encryption key {before['db']}"):
            client.call(secrets.get("db"))
        with secured.keys.open("a") as file:
            file.write(f"\n{first}\n")
        assert client.call(secrets.get("db")) == b"word-of-db\n"
        code, output = secured.command("secret", "reencrypt", **root)
        assert (code, output[:16]) == (0, b"2 re-encrypted; ")
        assert client.call(secrets.reencrypt()) == 0
        after = client.call(secrets.secrets())
        assert set(after) == {"db", "other"}
        assert not set(after.values()) & set(before.values())
        # A ciphertext copied to another name cannot be decrypted.
        client.put("/kvstore/secrets/mine", stored.value)
        with pytest.raises(KvError, match="encrypted under another name"):
            client.call(secrets.get("mine"))
        assert secured.command("secret", "delete", "mine", **root) == (0, b"1\n")


def test_no_secret_is_leaked(secured: SecuredServer) -> None:
    """Checks logs, store files, HTTP endpoints, error messages and command output."""
    words = ["word-of-root", "word-of-al", "new-of-al", "word-of-db", "wrong-word", "junk-token"]
    server = secured.server
    with secured.client(user="root", password="word-of-root") as client:
        client.call(auth("UserAdd", name="al", password="word-of-al"))
        client.call(auth("UserChangePassword", name="al", password="new-of-al"))
        with pytest.raises(KvError):
            client.call(auth("UserAdd", name="al", password="word-of-al"))
        client.call(secrets.put("db", "word-of-db"))
        create = Method("/kvstore.auth.v1.Tokens/Create", tokens_pb2.CreateTokenResponse)
        request = tokens_pb2.CreateTokenRequest(name="long-lived", user="root")
        api_token = client.call(Unary(create, request, Effect.WRITE, lambda made: made.secret))
    body = '{"name":"root","password":"word-of-root"}'
    login = json.loads(secured.json("/v3/auth/authenticate", body)[1])["token"]
    words += [api_token, login.split(".")[0]]
    added = '{"name":"json","password":"json-word"}'  # no options, which used to crash etcd
    assert secured.json("/v3/auth/user/add", added, Authorization=api_token)[0] == 200
    words.append("json-word")
    secured.outputs.clear()
    for wrong in ('{"name":"root","password":"wrong-word"}', '{"name":"wrong-word"}', body[:-1]):
        assert secured.json("/v3/auth/authenticate", wrong)[0] == 400
    for token in ("junk-token", "Bearer junk-token", api_token, login):
        secured.json("/v3/kv/range", '{"key":"YQ=="}', Authorization=token)
    assert secured.command("defrag", "--user=root:word-of-root")[0] == 0
    assert secured.command("defrag", "--user=root", "--password=wrong-word")[0] != 0
    for page in ("/metrics", "/health", "/readyz?verbose"):
        connection = http.client.HTTPConnection("127.0.0.1", server.http_port, timeout=30)
        connection.request("GET", page, headers={"Authorization": login})
        secured.outputs.append(connection.getresponse().read())
        connection.close()
    server.stop()
    files = [path for path in server.directory.rglob("*") if path.is_file()]
    assert server.log_path in files
    assert "failed login from " in server.log()
    assert " as user 'root'" in server.log()
    contents = [read_condensed(path) for path in files]
    everything = b"".join([*secured.outputs, *contents])
    key = secured.keys.read_text().splitlines()[0]
    for word in (*words, key):
        raw = word.encode()
        for form in (raw, base64.b64encode(raw).rstrip(b"="), raw.hex().encode()):
            assert form not in everything, word
