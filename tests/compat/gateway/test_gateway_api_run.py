"""Tests a running gateway that serves Gateway API listeners over HTTPS."""

from __future__ import annotations

import json
import shutil
import socket
from collections.abc import Iterator
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

import pytest
import yaml

from kvstore.base.network.tls_contexts import web_context
from kvstore.client import Client, mesh
from kvstore.extensions.mesh.status.summary import sections
from tests.support.agents import GatewayAgent
from tests.support.certificates import CertificateAuthority, IssuedCertificate
from tests.support.mesh.envoys import envoy
from tests.support.mesh.gateway_api import admission, document, gateway, listener, path, route, rule
from tests.support.mesh.web_backends import EchoBackend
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


class GatewaySetup:
    """A gateway with a credentials directory, in front of an HTTPS backend."""

    def __init__(self, directory: Path, endpoints: str) -> None:
        self.authority = CertificateAuthority(directory / "authority")
        self.certificates = directory / "certificates"
        for namespace in ("default", "shop"):
            self.put(f"{namespace}/shop", self.issue("shop"))
        self.backend = EchoBackend("payment", self.issue("inside"))
        self.client = Client(endpoints)
        for name in ("payment", "other"):
            self.client.registry.register(
                name, port=self.backend.server_port, address="127.0.0.1", namespace="default"
            )
        self.apply(admission("default", "shop"))
        plain, self.secure, self.mutual, self.stream = free_ports(4)
        self.agent = GatewayAgent(
            directory / "gateway",
            endpoints,
            f"--listen=127.0.0.1:{plain}",
            *("--open", "--tcp-ports=", "--drain=1s"),
            f"--credentials={self.certificates}",
        )
        until(lambda: "is listening on" in self.agent.output(), "a gateway", timeout_s=30.0)

    def issue(self, name: str) -> IssuedCertificate:
        return self.authority.issue(hosts=[f"{name}.example.com"])

    def put(self, name: str, issued: IssuedCertificate) -> None:
        folder = self.certificates / name
        folder.mkdir(parents=True)
        for file, source in {
            "tls.crt": issued.cert,
            "tls.key": issued.key,
            "ca.crt": self.authority.file,
        }.items():
            shutil.copy(source, folder / file)

    def apply(self, *manifests: dict[str, Any]) -> None:
        response = self.client.call(mesh.apply({"a.yaml": yaml.dump_all(manifests)}))
        assert response.accepted, response.problems

    def reasons(self, name: str, type_: str) -> dict[str, str]:
        """Returns the reasons of one condition of a Gateway and its listeners."""
        (found,) = self.client.call(mesh.documents("gtw", name, with_status=True)).documents
        return {
            section: each["reason"]
            for section, fields in sections(json.loads(found.status))
            for each in fields["conditions"]
            if each["type"] == type_
        }

    def request(
        self, port: int, url: str = "/", client: IssuedCertificate | None = None
    ) -> tuple[int, str]:
        """Returns the status and the body. The status is 0 if the connection fails."""
        context = web_context(str(self.authority.file))
        if client:
            context.load_cert_chain(client.cert, client.key)
        connection = HTTPSConnection("shop.example.com", port, context=context)
        try:
            plain = socket.create_connection(("127.0.0.1", port), timeout=10)
            connection.sock = context.wrap_socket(plain, server_hostname=connection.host)
            connection.request("GET", url)
            response = connection.getresponse()
            return response.status, response.read().decode()
        except OSError:
            return 0, ""
        finally:
            connection.close()


@pytest.fixture
def env(tmp_path: Path) -> Iterator[GatewaySetup]:
    envoy()
    with make_cluster(tmp_path) as cluster:
        found = GatewaySetup(tmp_path, cluster.endpoints)
        try:
            yield found
            assert found.agent.stop() == 0
        finally:
            found.agent.close()
            found.backend.stop()
            found.client.close()
            print(found.agent.log())


def encrypted(service: str, name: str, **more: Any) -> dict[str, Any]:
    validation = {
        "hostname": name,
        "caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": "shop"}],
    }
    target = {"group": "", "kind": "Service", "name": service}
    return document(
        "BackendTLSPolicy",
        service,
        "default",
        targetRefs=[target],
        validation={**validation, **more},
    )


def test_end_to_end_https(env: GatewaySetup) -> None:
    tls = {"certificateRefs": [{"name": "shop"}]}
    clients = {"caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": "shop"}]}
    documents = [
        gateway(
            listener("secure", port=env.secure, protocol="HTTPS", tls=tls),
            listener("mutual", port=env.mutual, protocol="HTTPS", tls=tls),
            listener("stream", port=env.stream, protocol="TLS", tls=tls),
            tls={
                "frontend": {
                    "default": {},
                    "perPort": [{"port": env.mutual, "tls": {"validation": clients}}],
                }
            },
        ),
        route("a", rule("payment"), rule("other", path("/other"))),
        route("b", rule("payment"), kind="TLSRoute", hostnames=["shop.example.com"]),
        encrypted("payment", "inside.example.com"),
        encrypted("other", "wrong.example.com"),
    ]
    for each in documents:
        each["metadata"]["namespace"] = "default"
    response = env.client.call(mesh.apply({"a.yaml": yaml.dump_all(documents)}))
    assert response.accepted, response.problems
    until(lambda: env.request(env.secure)[0] == 200, "an HTTPS request succeeds")
    assert env.request(env.secure, "/other")[0] == 503, (
        "the backend's certificate is for another name"
    )
    until(lambda: env.request(env.mutual, client=env.issue("ann"))[0] == 200, "an answer")
    assert env.request(env.mutual)[0] == 0, "a client without a certificate must be rejected"
    until(lambda: env.request(env.stream)[0] == 200, "a request through the TLSRoute succeeds")
    check_status(env)
    check_namespace_labels(env)


def check_status(env: GatewaySetup) -> None:
    """Only listeners that Envoy serves are Programmed."""
    until(lambda: {*env.reasons("edge", "Programmed").values()} == {"Programmed"}, "Programmed")
    (free,) = free_ports(1)
    with socket.create_server(("127.0.0.1", 0)) as occupied:
        tls = {"certificateRefs": [{"name": "shop"}]}
        env.apply(
            gateway(
                listener("free", port=free),
                listener("busy", port=occupied.getsockname()[1]),
                listener("shadowed", port=env.secure, protocol="HTTPS", tls=tls),
                name="second",
            )
        )
        until(lambda: env.reasons("second", "Programmed")[""] == "Programmed", "Programmed")
        assert env.reasons("second", "Accepted") == {
            "": "ListenersNotValid",
            "listener free": "Accepted",
            "listener busy": "PortUnavailable",
            "listener shadowed": "PortUnavailable",
        }
        socket.create_connection(("127.0.0.1", free), timeout=10).close()
        env.client.call(mesh.delete([mesh.Name("gtw", "second", "shop")]))


def check_namespace_labels(env: GatewaySetup) -> None:
    """A running gateway attaches and detaches routes when only the labels change."""
    (port,) = free_ports(1)
    allowed = {"namespaces": {"from": "Selector", "selector": {"matchLabels": {"public": "yes"}}}}
    tls = {"certificateRefs": [{"name": "shop"}]}
    redirect = {"filters": [{"type": "RequestRedirect", "requestRedirect": {"port": 1}}]}
    env.apply(
        gateway(
            listener(port=port, protocol="HTTPS", tls=tls, allowedRoutes=allowed), name="third"
        ),
        route("c", redirect, parentRefs=[{"name": "third"}]),
    )

    def expect(label: str, status: int) -> None:
        metadata = {"name": "shop", "labels": {"public": label}}
        env.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})
        until(lambda: env.request(port)[0] == status, f"status {status}")

    expect("no", 404)
    expect("yes", 302)
    expect("no", 404)
