"""gRPC servers for tests, and a proxyless client that runs in a subprocess.

The client reads JSON lines of the form `{"target": …, "times": …, "metadata": {…}}`, calls the
target that many times, and prints the server names or status code names it got.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
import grpc.experimental

if TYPE_CHECKING:
    from tests.support.certificates import IssuedCertificate

__all__ = ("ProxylessClient", "Shop", "buy")

METHOD = "/tests.Shop/Buy"


class Shop(grpc.GenericRpcHandler):
    """A gRPC server that responds with its name and can be made to fail or delay."""

    def __init__(self, name: str, xds_port: int = 0) -> None:
        """With `xds_port`, enforces the mesh's policies, which requires an xDS bootstrap."""
        self.name = name
        self.fails = 0
        """Number of upcoming calls that fail."""
        self.wait_s = 0.0
        self._pool = ThreadPoolExecutor(4)
        self._server = grpc.server(self._pool, xds=bool(xds_port))
        self._server.add_generic_rpc_handlers((self,))
        if xds_port:
            plain = grpc.insecure_server_credentials()
            secure = grpc.xds_server_credentials(plain)
            self._server.add_secure_port(f"127.0.0.1:{xds_port}", secure)
            self.port = xds_port
        else:
            self.port = self._server.add_insecure_port("127.0.0.1:0")
        self._server.start()

    def service(self, details: Any) -> Any:
        assert details.method.startswith("/tests.Shop/")
        return grpc.unary_unary_rpc_method_handler(self._buy)

    def _buy(self, _request: bytes, context: Any) -> bytes:
        time.sleep(self.wait_s)
        if self.fails:
            self.fails -= 1
            context.abort(grpc.StatusCode.UNAVAILABLE, "not today")
        return self.name.encode()

    def stop(self) -> None:
        self._server.stop(None).wait()
        self._pool.shutdown()


def buy(address: str) -> str:
    """Calls the address directly, without xDS."""
    with grpc.insecure_channel(address) as channel:
        name: bytes = channel.unary_unary(METHOD)(b"", timeout=10)
        return name.decode()


class ProxylessClient:
    """Controls the client subprocess. With an identity, it uses mutual TLS when configured to."""

    def __init__(
        self,
        port: int,
        node: str = "shop/order/1",
        identity: IssuedCertificate | None = None,
        authority: Path | None = None,
    ) -> None:
        # Imported here, because it would double the startup time of the subprocess.
        from kvstore.extensions.mesh.proxyless.bootstrap import (
            CertificatePaths,
            XdsServer,
            bootstrap,
        )

        in_mesh = {"identity": "yes", "metadata": {"security.istio.io/tlsMode": "istio"}}
        file = bootstrap(
            [XdsServer(f"127.0.0.1:{port}")],
            node,
            node_metadata=in_mesh if identity else {},
            identity=CertificatePaths(str(authority), str(identity.cert), str(identity.key))
            if identity
            else None,
        )
        self._process = subprocess.Popen(
            [sys.executable, "-m", __name__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, "GRPC_XDS_BOOTSTRAP_CONFIG": json.dumps(file)},
            text=True,
        )

    def call(
        self,
        target: str,
        times: int = 1,
        method: str = METHOD,
        timeout_s: float = 10,
        **metadata: str,
    ) -> list[str]:
        """Returns the results of the calls, in order."""
        named = {name.replace("_", "-"): value for name, value in metadata.items()}
        found: list[str] = self._send(
            {
                "target": target,
                "times": times,
                "method": method,
                "timeout_s": timeout_s,
                "metadata": named,
            }
        )
        return found

    def serve(self, port: int) -> None:
        """Starts an xDS-enabled server in the subprocess."""
        assert self._send({"serve": port}) == port

    def _send(self, command: dict[str, Any]) -> Any:
        assert self._process.stdin and self._process.stdout
        self._process.stdin.write(json.dumps(command) + "\n")
        self._process.stdin.flush()
        return json.loads(self._process.stdout.readline())

    def stop(self) -> None:
        self._process.terminate()
        self._process.wait()


def main() -> None:
    channels: dict[str, Any] = {}
    for line in sys.stdin:
        command = json.loads(line)
        result = _serve(command["serve"]) if "serve" in command else _call(channels, command)
        print(json.dumps(result), flush=True)


def _call(channels: dict[str, Any], command: dict[str, Any]) -> list[str]:
    target = command["target"]
    if target not in channels:
        # Use TLS if xDS configures it. The plaintext fallback is only in `grpc.experimental`.
        plain = grpc.experimental.insecure_channel_credentials()
        secure = grpc.xds_channel_credentials(plain)
        channels[target] = grpc.secure_channel(f"xds:///{target}", secure)
    call = channels[target].unary_unary(command["method"])
    found = []
    for _ in range(command["times"]):
        try:
            metadata = list(command["metadata"].items())
            found.append(call(b"", timeout=command["timeout_s"], metadata=metadata).decode())
        except grpc.RpcError as error:
            found.append(error.code().name)
    return found


_servers: list[Any] = []


def _serve(port: int) -> int:
    """Starts a server and returns `port`. gRPC itself reports -1 until it has its listener."""
    shop = Shop("guarded", port)
    _servers.append(shop)
    return port


if __name__ == "__main__":
    main()
