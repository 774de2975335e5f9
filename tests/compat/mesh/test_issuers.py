"""Tests that sidecars and gateways validate JWTs with the keys that the issuers publish."""

from __future__ import annotations

import asyncio
import json
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvstore.client import Client, mesh
from kvstore.extensions.mesh.agent.jwks.cache import JwksCache
from kvstore.extensions.mesh.envoy import tokens
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from tests.support.agents import CALLING_SERVICE, Agent, GatewayAgent
from tests.support.mesh.envoys import Envoy, XdsServer, envoy
from tests.support.mesh.issuers import Issuer
from tests.support.mesh.samples import SHOP
from tests.support.mesh.web_backends import EchoBackend, http_request
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.compat,
    pytest.mark.process,
    pytest.mark.timeout(180),
]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")

TOKENS = """
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {{name: tokens}}
spec:
  selector: {{matchLabels: {{app: {service}}}}}
  jwtRules:
  - issuer: {first}
  - {{issuer: {second}, timeout: 2s}}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {{name: needs-token}}
spec:
  selector: {{matchLabels: {{app: {service}}}}}
  action: DENY
  rules:
  - from: [{{source: {{notRequestPrincipals: ["*"]}}}}]
"""


def status(port: int, headers: dict[str, str]) -> int:
    """Sends a request and returns its status, or 0 if the connection fails."""
    try:
        return http_request(
            ("127.0.0.1", port), "/", {"host": "payment.lb.kv.local", **headers}
        ).status
    except OSError:
        return 0


@pytest.mark.parametrize("service", ["payment", "gateway"])
def test_keys_are_discovered_from_issuer(tmp_path: Path, service: str) -> None:
    envoy()
    port, edge, late = free_ports(3)
    issuer = Issuer()
    missing = f"http://127.0.0.1:{late}/realms/late"
    others: list[Issuer] = []
    agents: list[Agent] = []
    with make_cluster(tmp_path) as cluster, Client(cluster.endpoints) as client:
        try:
            args = ("--service=payment", f"--port={port}", "--mesh", f"--sidecar-port={edge}")
            args += ("--allow-plaintext",)
            python = ("env", f"PORT={port}", sys.executable, "-S")
            command = (*python, "-c", CALLING_SERVICE, "payment", "127.0.0.1")
            if service == "gateway":
                args = args[:2]
                flags = (f"--listen=127.0.0.1:{edge}", "--dns-zone=kv.local", "--open")
                agents.append(GatewayAgent(tmp_path / "gateway", cluster.endpoints, *flags))
            agents.append(Agent(tmp_path / "payment", cluster.endpoints, *args, "--", *command))
            text = TOKENS.format(service=service, first=issuer.name, second=missing)
            assert client.call(mesh.apply({"tokens.yaml": text})).accepted
            until(
                lambda: status(edge, issuer.bearer()) == 200,
                "the token is accepted",
                timeout_s=30.0,
            )
            assert status(edge, {}) == 403
            impostor = Issuer()
            others.append(impostor)
            impostor.name = issuer.name
            assert status(edge, impostor.bearer()) == 401

            def explained() -> str:
                found = client.call(mesh.explain(service)).findings
                return "\n".join(f"{each.passes} {each.text}" for each in found)

            until(lambda: client.registry.get_instances(service), "the instance is registered")
            # The second issuer is not running yet. `explain` and the log both report the cause.
            reason = (
                f"tokens from {missing} get a 401 because its keys are not loaded: cannot fetch "
            )
            until(lambda: reason in explained(), "explain reports the cause")
            assert f"True the keys of {issuer.name} are loaded" in explained()
            assert f"rejects tokens from {missing} (401)" in agents[0].log()
            assert "Connection refused" in agents[0].log()
            assert "Jwks" not in agents[0].log(), (
                "Envoy's own message omits the cause and must be filtered"
            )
            others.append(Issuer(late, path="/realms/late"))
            until(
                lambda: status(edge, others[-1].bearer()) == 200,
                "the second issuer's token is accepted",
            )
            until(
                lambda: f"True the keys of {missing} are loaded" in explained(),
                "explain reports the loaded keys",
            )
            assert status(edge, issuer.bearer()) == 200
        finally:
            for agent in agents:
                agent.send(signal.SIGTERM)
            for agent in agents:
                agent.wait()
            for each in (issuer, *others):
                each.stop()


@contextmanager
def jwks_server(socket: Path) -> Iterator[None]:
    """Runs the agent's JWKS server in a thread."""
    loop = asyncio.new_event_loop()
    tasks: list[asyncio.Task[None]] = []

    async def serve() -> None:
        tasks.append(asyncio.create_task(JwksCache("payment", socket).serve()))
        await asyncio.wait(tasks)

    thread = threading.Thread(target=loop.run_until_complete, args=(serve(),))
    thread.start()
    try:
        until(socket.exists, "the JWKS server is listening")
        yield
    finally:
        loop.call_soon_threadsafe(tasks[0].cancel)
        thread.join()
        loop.close()


MALFORMED = (
    {"jwks": '{"keys": []}'},
    {"jwks": '{"keys": [{"kty": "RSA", "n": "AA", "e": "AA"}, 7]}'},
    {"jwks": '{"keys": [{"kty": "EC", "x": "AQ", "y": "AQ", "kid": "\\ud800", "z": NaN}]}'},
    {"jwksUri": "http://127.0.0.1:PORT/a b/\u00e4"},
)
"""Rules for which Envoy would reject the whole listener."""


@pytest.mark.patches
def test_key_rotation_and_revocation_with_malformed_rules_present(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tokens, "AGENT_KEYS_MS", 1_000)
    monkeypatch.setattr("kvstore.extensions.mesh.agent.jwks.cache.REFRESH_S", 0.1)
    issuer, program = Issuer(), EchoBackend("payment")
    rules = [{"issuer": "by-uri", "jwksUri": f"{issuer.name}/keys"}]
    rules += [{"issuer": f"malformed-{at}", **each} for at, each in enumerate(MALFORMED)]
    lines = "".join(f"  - {json.dumps(each)}\n" for each in rules)
    text = TOKENS.format(service="payment", first=issuer.name, second=issuer.name).replace(
        "  jwtRules:\n", "  jwtRules:\n" + lines.replace("PORT", str(issuer.server_port))
    )
    documents = read(text, "tokens.yaml", Scope("shop")).resources
    (port,) = free_ports(1)
    discovery = XdsServer(Translation(Policies(documents), SHOP))
    ports = {"listen": f"127.0.0.1:{port}", "to": f"127.0.0.1:{program.server_port}"}
    node = {"inbound": {"8080": ports}, "fetches_keys": True}
    sidecar = Envoy(tmp_path, discovery, node, "shop/payment/1")
    try:
        with jwks_server(tmp_path / "keys.sock"):
            until(lambda: status(port, issuer.bearer()) == 200, "the key is loaded")
            old = issuer.bearer()
            issuer.rotate_key("two")
            until(lambda: status(port, issuer.bearer()) == 200, "the new key is loaded")
            until(lambda: status(port, old) == 401, "the old key is evicted")
            for at in range(len(MALFORMED)):
                assert status(port, issuer.bearer(iss=f"malformed-{at}")) == 401
            used = (issuer.bearer(), issuer.bearer(iss="by-uri"))
            until(lambda: {status(port, it) for it in used} == {200}, "both tokens are accepted")
            issuer.keys = []
            until(lambda: {status(port, it) for it in used} == {401}, "the keys are revoked")
    finally:
        sidecar.stop()
        discovery.stop()
        program.stop()
        issuer.stop()
