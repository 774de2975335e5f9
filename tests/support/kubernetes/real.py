"""A real Kubernetes control plane on loopback, without nodes or a cloud provider."""

from __future__ import annotations

import http.client
import json
import os
import re
import shutil
import ssl
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.builds import ROOT
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.third_party import started
from tests.support.time_limits import until
from tests.support.tools import require

__all__ = ("Api", "api_server", "collection_path", "control_plane", "routes", "write_kubeconfig")

VERSION = "1.37.3"
LIBRARIES = "v0.37.3"
"""The version of Kubernetes' staging modules, which its go.mod lists without one."""
PACKAGE = "k8s.io/kubernetes/cmd/kube-apiserver"
_TOKENS = 'secret,admin,1,"system:masters"\nagent,system:serviceaccount:kvstore:kvstore-agent,2\n'
_CONTROLLERS = "endpoint,endpointslice,endpointslicemirroring,garbagecollector,namespace"


def kube_apiserver() -> str:
    """Returns the binary from KUBE_APISERVER or PATH, or builds it once (about ten minutes)."""
    if found := os.environ.get("KUBE_APISERVER") or shutil.which("kube-apiserver"):
        return found
    directory = ROOT / "build" / "kubernetes" / VERSION
    binary = directory / "kube-apiserver"
    if not binary.exists():
        build(require("go"), directory)
    return str(binary)


def build(go: str, directory: Path) -> None:
    def run(*args: str) -> str:
        variables = {**os.environ, "GOFLAGS": "-mod=mod"}
        command = [go, *args]
        return subprocess.run(
            command, cwd=directory, env=variables, check=True, stdout=subprocess.PIPE, text=True
        ).stdout

    directory.mkdir(parents=True, exist_ok=True)
    (directory / "go.mod").write_text("module apiserver\n")
    source = json.loads(run("mod", "download", "-json", f"k8s.io/kubernetes@v{VERSION}"))["GoMod"]
    unversioned = re.findall(r"^\s+(k8s\.io/\S+) v0\.0\.0$", Path(source).read_text(), re.MULTILINE)
    replacements = [f"replace {name} => {name} {LIBRARIES}" for name in unversioned]
    lines = ["module apiserver", f"require k8s.io/kubernetes v{VERSION}", *replacements]
    (directory / "go.mod").write_text("\n".join(lines) + "\n")
    run("build", "-o", "kube-apiserver", PACKAGE)


class Api:
    """One client's connection to the API server."""

    def __init__(self, port: int, timeout_s: float = 60.0) -> None:
        # the server generates its certificate at startup
        context = ssl._create_unverified_context()
        self._connection = http.client.HTTPSConnection(
            "127.0.0.1", port, timeout=timeout_s, context=context
        )

    def open(self, method: str, path: str, body: Any = None) -> http.client.HTTPResponse:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Content-Type": kind, "Authorization": "Bearer secret"}
        self._connection.request(method, path, body and json.dumps(body), headers)
        return self._connection.getresponse()

    def request(self, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        """Sends a request and returns the status and the decoded body."""
        try:
            response = self.open(method, path, body)
            text = response.read()
        except OSError:
            self._connection.close()
            raise
        return response.status, json.loads(text) if text.startswith(b"{") else text

    def create(self, path: str, document: Any) -> None:
        """Creates an object, retrying as a controller would."""

        def created() -> bool:
            status, result = self.request("POST", path, document)
            assert status < 500 or status in (500, 503, 504), result
            return status in (200, 201, 409)  # 409: an earlier attempt succeeded

        until(created, f"{document['metadata']['name']} is created", timeout_s=60)


@contextmanager
def api_server(
    endpoints: Sequence[str], directory: Path, overrides: Mapping[str, str] | None = None
) -> Iterator[int]:
    """Runs an API server with its storage at `endpoints`, and yields its port once it is ready.

    The token `secret` is an administrator's, and `agent` is that of the example's service account.
    """
    binary, openssl = kube_apiserver(), require("openssl")
    (port,) = free_ports(1)
    key, public = directory / "sa.key", directory / "sa.pub"
    for args in (["genrsa", "-out", key, "2048"], ["rsa", "-in", key, "-pubout", "-out", public]):
        subprocess.run([openssl, *args], check=True, capture_output=True)
    (directory / "tokens").write_text(_TOKENS)
    flags = {
        "etcd-servers": ",".join(f"http://{each}" for each in endpoints),
        "secure-port": port,
        "bind-address": "127.0.0.1",
        "advertise-address": "127.0.0.1",
        "cert-dir": directory / "certificates",
        "service-account-issuer": "https://kubernetes.test",
        "service-account-key-file": public,
        "service-account-signing-key-file": key,
        "authorization-mode": "AlwaysAllow",
        "token-auth-file": directory / "tokens",
        "service-cluster-ip-range": "10.0.0.0/24",
        "disable-admission-plugins": "ServiceAccount",
        "endpoint-reconciler-type": "none",
        **(overrides or {}),
    }
    path = directory / "apiserver.log"
    with path.open("wb") as log:
        process = subprocess.Popen(
            [binary, *(f"--{name}={value}" for name, value in flags.items())],
            stdout=log,
            stderr=log,
        )
    api = Api(port)

    def ready() -> bool:
        assert process.poll() is None, path.read_text()[-4_000:]
        try:
            return api.request("GET", "/readyz")[0] == 200
        except OSError:
            return False

    try:
        until(ready, "the API server is ready", timeout_s=120)
        yield port
    finally:
        process.kill()
        process.wait()


@contextmanager
def control_plane(directory: Path, service_ranges: str = "10.0.0.0/24,fd00::/112") -> Iterator[int]:
    """Runs an API server with RBAC, stored on kvstore, and the controllers for Services. Yields the
    API server's port."""
    binary = require("kube-controller-manager")
    flags = {"authorization-mode": "RBAC", "service-cluster-ip-range": service_ranges}
    with (
        make_cluster(directory / "storage") as storage,
        api_server(storage.endpoints.split(","), directory, flags) as port,
    ):
        config = write_kubeconfig(directory / "admin", f"https://127.0.0.1:{port}", "secret")
        command = [binary, f"--kubeconfig={config}", f"--controllers={_CONTROLLERS}"]
        command += ["--secure-port=0", "--leader-elect=false"]
        with started(command, directory / "controller-manager.log"):
            yield port


def write_kubeconfig(path: Path, server: str, token: str) -> Path:
    """Writes a kubeconfig that does not verify the server's certificate, and returns `path`."""
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "here",
        "contexts": [{"name": "here", "context": {"cluster": "c", "user": "u"}}],
        "clusters": [
            {"name": "c", "cluster": {"server": server, "insecure-skip-tls-verify": True}}
        ],
        "users": [{"name": "u", "user": {"token": token}}],
    }
    path.write_text(json.dumps(config))
    return path


def collection_path(document: Any) -> str:
    """Returns the collection path for objects of this kind."""
    version, kind = document["apiVersion"], document["kind"].lower()
    start = f"/apis/{version}" if "/" in version else f"/api/{version}"
    plural = kind[:-1] + "ies" if kind.endswith("y") else kind + "s"
    within = document["metadata"].get("namespace")
    return f"{start}/namespaces/{within}/{plural}" if within else f"{start}/{plural}"


def routes(spec: Any, slices: list[Any]) -> list[tuple[int, int, str, str, bool]]:
    """Joins a Service to its slices as kube-proxy does: by address family and port name."""
    return sorted(
        (port["port"], target["port"], *e["addresses"], e.get("zone", ""), e["conditions"]["ready"])
        for port in spec["ports"]
        for each in slices
        if each["addressType"] in spec["ipFamilies"]
        for target in each["ports"] or ()
        if target["name"] == port["name"]
        for e in each["endpoints"] or ()
    )
