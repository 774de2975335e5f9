"""Tests that a running gateway isolates credentials by namespace and reports unusable ones."""

from __future__ import annotations

import json
import shutil
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from kvstore.client import Client, mesh
from kvstore.extensions.mesh.resources.common_types import TLS_MODE
from tests.support.agents import GatewayAgent
from tests.support.certificates import CertificateAuthority, IssuedCertificate
from tests.support.mesh.envoys import envoy
from tests.support.mesh.gateway_api import admission, document
from tests.support.mesh.web_backends import EchoBackend, http_request
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.compat,
    pytest.mark.process,
    pytest.mark.timeout(120),
]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")

Resource = dict[str, Any]


class Site:
    """A member, and a gateway with a credentials directory."""

    def __init__(self, directory: Path, client: Client) -> None:
        self.client = client
        self.credentials = directory / "credentials"
        self.credentials.mkdir()
        self.authority = CertificateAuthority(directory / "authority")

    def put(self, directory: str, name: str = "") -> IssuedCertificate:
        issued = self.authority.issue(name or "server")
        path = self.credentials / directory
        path.mkdir(parents=True, exist_ok=True)
        for source, target in ((issued.key, "tls.key"), (issued.cert, "tls.crt")):
            shutil.copy(source, path / target)
        shutil.copy(self.authority.file, path / "ca.crt")
        return issued

    def apply(self, *resources: Resource) -> str:
        """Returns the warnings."""
        text = "\n---\n".join(map(json.dumps, resources))
        response = self.client.call(mesh.apply({"a.yaml": text}))
        assert response.accepted, response
        return str(response)

    def lint(self) -> str:
        return str(self.client.call(mesh.lint()))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    envoy()
    directory = tmp_path_factory.mktemp("credentials")
    with make_cluster(directory) as cluster, Client(cluster.endpoints) as client:
        found = Site(directory, client)
        found.apply(admission("default", "owner", "other", "guest", "blog", "shop", "gone"))
        flags = [f"--listen=127.0.0.1:{free_ports(1)[0]}", "--open", "--tcp-ports=", "--drain=0s"]
        flags.append(f"--credentials={found.credentials}")
        agent = GatewayAgent(directory / "gateway", cluster.endpoints, *flags)
        try:
            until(lambda: client.registry.get_instances("gateway"), "a gateway", timeout_s=60.0)
            yield found
        finally:
            agent.close()
            print(agent.log())


def presented(port: int, host: str) -> bytes | None:
    """Returns the certificate that a client gets, or None if the handshake fails."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        with (
            socket.create_connection(("127.0.0.1", port), timeout=10) as connection,
            context.wrap_socket(connection, server_hostname=host) as secure,
        ):
            return secure.getpeercert(binary_form=True)
    except OSError:
        return None


def der(issued: IssuedCertificate) -> bytes:
    return issued.certificate.public_bytes(Encoding.DER)


def istio(kind: str, name: str, namespace: str, **spec: Any) -> Resource:
    return document(kind, name, namespace, **spec) | {"apiVersion": "networking.istio.io/v1"}


def https_gateway(namespace: str, port: int, /, **reference: str) -> Resource:
    listener = {"name": "https", "port": port, "protocol": "HTTPS", "hostname": f"{namespace}.test"}
    listeners = [listener | {"tls": {"certificateRefs": [reference]}}]
    return document("Gateway", "web", namespace, gatewayClassName="any", listeners=listeners)


def grant(namespace: str, to_gateways_of: str) -> Resource:
    grantee = {"group": "gateway.networking.k8s.io", "kind": "Gateway", "namespace": to_gateways_of}
    spec = {"from": [grantee], "to": [{"group": "", "kind": "Secret"}]}
    return document("ReferenceGrant", "secrets", namespace, **spec)


def test_a_certificate_serves_only_its_namespace(site: Site) -> None:
    (port,) = free_ports(1)
    owned = site.put("owner/site")
    files = {"serverCertificate": "tls.crt", "privateKey": "tls.key"}
    files = {field: f"{site.credentials}/owner/site/{name}" for field, name in files.items()}
    names = ("site", "owner/site", "../owner/site", "|".join(files.values()))
    settings = [files, *({"credentialName": each} for each in names)]
    servers = [
        {
            "port": {"number": port, "name": f"https-{at}", "protocol": "HTTPS"},
            "hosts": [f"{at}.test"],
            "tls": {"mode": "SIMPLE", **each},
        }
        for at, each in enumerate(settings)
    ]
    warnings = site.apply(
        https_gateway("owner", port, name="site"),
        https_gateway("other", port, name="site"),
        https_gateway("guest", port, name="site", namespace="owner"),
        grant("owner", "guest"),
        istio("Gateway", "crafted", "other", servers=servers),
    )
    assert "cannot use the certificate other/site: not found" in warnings
    for host in ("owner.test", "guest.test"):
        until(lambda: presented(port, host) == der(owned), f"{host} is served")  # noqa: B023
    until(lambda: "other may use only its own keys" in site.lint(), "the path is reported")
    for host in ("other.test", *(f"{at}.test" for at in range(len(servers)))):
        assert presented(port, host) is None, host

    own = site.put("other/site")
    until(lambda: presented(port, "other.test") == der(own), "the new certificate is served")
    until(lambda: "other/site:" not in site.lint(), "the warning is gone")
    (site.credentials / "other/site/tls.crt").write_text("garbage")
    until(lambda: "tls.crt: no PEM certificate found" in site.lint(), "lint reports it")
    assert presented(port, "other.test") == der(own)


def test_each_gateway_presents_its_own_client_certificate(site: Site) -> None:
    backend = EchoBackend("vault", site.authority.issue(hosts=["vault.test"]))
    clients: list[str] = []

    def note_client(connection: Any, _address: Any) -> bool:
        clients.append(connection.getpeercert()["subject"][0][0][1])
        return True

    assert isinstance(backend.socket, ssl.SSLSocket)
    backend.socket.context.load_verify_locations(site.authority.file)
    backend.socket.context.verify_mode = ssl.CERT_REQUIRED
    backend.verify_request = note_client  # type: ignore[method-assign,assignment]
    (port,) = free_ports(1)

    def gateway_with_route(name: str, /, **reference: str) -> Iterator[Resource]:
        listeners = [{"name": "http", "port": port, "protocol": "HTTP", "hostname": f"{name}.test"}]
        tls = {"backend": {"clientCertificateRef": reference} if reference else {}}
        yield document(
            "Gateway", name, "default", gatewayClassName="any", listeners=listeners, tls=tls
        )
        rules = [{"backendRefs": [{"name": "vault", "port": backend.server_port}]}]
        yield document("HTTPRoute", name, "default", parentRefs=[{"name": name}], rules=rules)

    def status(name: str, port: int = port) -> int:
        try:
            return http_request(("127.0.0.1", port), headers={"host": f"{name}.test"}).status
        except OSError:
            return 0

    with ExitStack() as stack:
        stack.callback(backend.stop)
        site.client.registry.register("vault", port=backend.server_port, address="127.0.0.1")
        for directory in ("default/first", "default/rule", "bank/second"):
            site.put(directory, directory.partition("/")[2])
        validation = {"hostname": "vault.test", "caCertificateRefs": [{"name": "first"}]}
        targets = [{"group": "", "kind": "Service", "name": "vault"}]
        site.apply(
            *gateway_with_route("first", name="first"),
            *gateway_with_route("second", name="second", namespace="bank"),
            *gateway_with_route("missing", name="missing"),
            *gateway_with_route("none"),
            document("BackendTLSPolicy", "a", "default", targetRefs=targets, validation=validation),
        )
        until(lambda: status("first") == 200, "the backend accepts the first certificate")
        assert [status(each) for each in ("second", "missing", "none")] == [503] * 3
        assert set(clients) == {"first"}
        explanation = str(site.client.call(mesh.explain("vault")))
        assert "no ReferenceGrant permits it" in explanation
        assert "cannot use the certificate default/missing: not found" in explanation

        (tcp_port,) = free_ports(1)
        gateway, route = gateway_with_route("tcp", name="second", namespace="bank")
        gateway["spec"]["listeners"] = [{"name": "tcp", "port": tcp_port, "protocol": "TCP"}]
        site.apply(grant("bank", "default"), gateway, route | {"kind": "TCPRoute"})
        until(lambda: status("second") == 200, "the grant is in effect")
        assert clients[-1] == "second"
        until(lambda: status("tcp", tcp_port) == 200, "a TCP route presents it too")

        tls = {"mode": "MUTUAL", "credentialName": "rule", "sni": "vault.test"}
        policy = {"tls": tls | {"subjectAltNames": ["vault.test"]}}
        site.apply(istio("DestinationRule", "a", "default", host="vault", trafficPolicy=policy))
        until(lambda: status("none") == 200, "the DestinationRule is in effect")
        assert clients[-1] == "rule"

        (shared_port,) = free_ports(1)
        server = {"port": {"number": shared_port, "name": "a", "protocol": "HTTP"}, "hosts": ["*"]}
        http = [{"route": [{"destination": {"host": "vault.default"}}]}]
        site.apply(
            istio("Gateway", "shared", "blog", servers=[server]),
            istio("VirtualService", "a", "blog", hosts=["*"], gateways=["shared"], http=http),
        )
        until(lambda: status("blog", shared_port), "the port is open")
        assert (status("blog", shared_port), status("none")) == (503, 200)
        assert "routes in blog fail" in str(site.client.call(mesh.explain("vault")))
        shared = {"host": "vault", "trafficPolicy": policy, "exportTo": [".", "blog"]}
        site.apply(istio("DestinationRule", "a", "default", **shared))
        until(lambda: status("blog", shared_port) == 200, "the certificate is shared")


def test_a_gateway_without_an_identity_calls_a_sidecar_only_if_allowed(site: Site) -> None:
    backend = EchoBackend("ledger")
    (gateway,) = site.client.registry.get_instances("gateway")
    assert TLS_MODE not in gateway.metadata.items()  # the member has no secrets key

    def status() -> int:
        headers = {"host": "ledger.lb.kv.local"}
        return http_request(("127.0.0.1", gateway.port), headers=headers).status

    with ExitStack() as stack:
        stack.callback(backend.stop)
        site.client.registry.register(
            "ledger", port=backend.server_port, address="127.0.0.1", metadata=dict([TLS_MODE])
        )
        until(lambda: status() != 404, "the service has its host name")
        assert (status(), backend.requests) == (503, [])
        assert "PERMISSIVE" in str(site.client.call(mesh.explain("ledger")))
        policy = document("PeerAuthentication", "a", "default", mtls={"mode": "PERMISSIVE"})
        site.apply(policy | {"apiVersion": "security.istio.io/v1"})
        until(lambda: status() == 200, "plaintext is allowed")


@pytest.mark.nightly
def test_a_port_that_is_in_use_is_reported_and_retried(site: Site) -> None:
    def status() -> str:
        (gateway,) = site.client.registry.get_instances("gateway")
        return str(gateway.status)

    def apply(port: int) -> None:
        listeners = [{"name": "http", "port": port, "protocol": "HTTP"}]
        site.apply(document("Gateway", "port", gatewayClassName="any", listeners=listeners))

    with socket.create_server(("127.0.0.1", 0)) as occupied:
        port = occupied.getsockname()[1]
        apply(port)
        until(lambda: f"cannot open port {port}" in site.lint(), "the port is reported")
        until(lambda: status() == "DEGRADED", "the gateway reports it")
    until(lambda: f"cannot open port {port}" not in site.lint(), "the port is open", timeout_s=30.0)
    assert http_request(("127.0.0.1", port)).status == 404
    until(lambda: status() == "UP", "the gateway has recovered")

    with socket.create_server(("127.0.0.1", 0)) as occupied:
        apply(occupied.getsockname()[1])
        until(lambda: status() == "DEGRADED", "the gateway reports it")
        apply(port)
        until(lambda: status() == "UP", "the port is not needed any more", timeout_s=40.0)


@pytest.mark.nightly
def test_a_deleted_certificate_is_withdrawn(site: Site) -> None:
    (port,) = free_ports(1)
    issued = site.put("gone/site")
    site.apply(https_gateway("gone", port, name="site"))
    until(lambda: presented(port, "gone.test") == der(issued), "the certificate is served")
    shutil.rmtree(site.credentials / "gone")
    until(lambda: presented(port, "gone.test") != der(issued), "it is withdrawn", timeout_s=30.0)
