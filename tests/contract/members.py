"""Members that serve every declared listener."""

from __future__ import annotations

import base64
import json
import ssl
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import grpc

from kvstore.frontends.grpc.service import message_types
from tests.contract.declarations import DNS, GRPC, HTTP, LISTENERS
from tests.support.certificates import CertificateAuthority, IssuedCertificate
from tests.support.ports import free_ports
from tests.support.rpc import Rpc
from tests.support.servers import READY, Cluster, Server, make_cluster
from tests.support.time_limits import until, within_s
from tests.unit.security.tls_harness import client_context

TIMEOUT_S = within_s(3)


class Credential(NamedTuple):
    """What a client presents. With a certificate, it uses TLS."""

    user: str = ""
    password: str = ""
    token: str = ""
    certificate: IssuedCertificate | None = None


ANONYMOUS = Credential()


class Member:
    """A server with a plaintext port for each listener and, given a CA, also a TLS port."""

    def __init__(
        self, server: Server, ca: CertificateAuthority | None = None, *, shares_port: bool = False
    ) -> None:
        """With `shares_port`, the gRPC port serves HTTP too, as it does by default."""
        self.server = server
        self.ca = ca
        self.ports = dict(zip(LISTENERS, free_ports(len(LISTENERS)), strict=True))
        self.ports[GRPC] = server.client_port
        secured = [each for each in LISTENERS if ca and each != DNS]
        self.tls_ports = dict(zip(secured, free_ports(len(secured)), strict=True))
        self._channels: dict[Path | None, grpc.Channel] = {}
        self._contexts: dict[Path, ssl.SSLContext] = {}
        self._log_offset = 0
        server.directory.mkdir(exist_ok=True)
        (keys := server.directory / "secrets.keys").touch(0o600)
        keys.write_bytes(base64.b64encode(b"the same key for all the members"))
        server.extra += (f"--secrets-key-file={keys}",)
        for flag, port in self.ports.items():
            urls = f"{'http://' if flag.endswith('-urls') else ''}127.0.0.1:{port}"
            urls += f",https://127.0.0.1:{self.tls_ports[flag]}" if flag in secured else ""
            if flag == HTTP and shares_port:
                self.ports[flag] = server.client_port
            else:
                server.extra += (f"--{flag}={urls}",)

    def wait_for_listeners(self) -> None:
        """Waits until the running process has opened all of its ports."""
        until(lambda: READY in self.server.log()[self._log_offset :], "all listeners are open")

    def restart(self) -> None:
        assert self.server.stop() == 0
        self._log_offset = len(self.server.log())
        self.close()
        self.server.start()
        self.wait_for_listeners()

    def port(self, listener: str, credential: Credential) -> int:
        return (self.tls_ports if credential.certificate else self.ports)[listener]

    def tls(self, credential: Credential) -> ssl.SSLContext | None:
        if self.ca is None or credential.certificate is None:
            return None
        if (key := credential.certificate.cert) not in self._contexts:
            self._contexts[key] = client_context(self.ca.file, credential.certificate)
        return self._contexts[key]

    def channel(self, credential: Credential = ANONYMOUS) -> grpc.Channel:
        """Returns the channel that all clients with this certificate share."""
        own, target = credential.certificate, f"127.0.0.1:{self.port(GRPC, credential)}"
        if (key := own and own.cert) not in self._channels:
            if self.ca is None or own is None:
                self._channels[key] = Rpc(target).channel
            else:
                files = (each.read_bytes() for each in (self.ca.file, own.key, own.cert))
                secure = grpc.ssl_channel_credentials(*files)
                self._channels[key] = grpc.secure_channel(target, secure)
        return self._channels[key]

    def rpc(self, path: str, credential: Credential = ANONYMOUS, /, **fields: Any) -> Any:
        """Calls a unary method without retries. Raises grpc.RpcError."""
        request, response = message_types(path)
        call = self.channel(credential).unary_unary(
            path, request.SerializeToString, response.FromString
        )
        metadata = [("token", credential.token)] if credential.token else []
        return call(request(**fields), timeout=TIMEOUT_S, metadata=metadata)

    def audit_lines(self, first: int = 0) -> list[dict[str, Any]]:
        """Returns the complete lines of `--audit-log=audit.log`, from number `first` on."""
        text = (self.server.directory / "audit.log").read_text()
        return [json.loads(line) for line in text.split("\n")[first:-1]]

    def close(self) -> None:
        while self._channels:
            self._channels.popitem()[1].close()


@contextmanager
def running(
    cluster: Cluster, ca: CertificateAuthority | None = None, *, shares_port: bool = False
) -> Iterator[list[Member]]:
    """Starts a cluster with all listeners. No member may log an unhandled exception."""
    members = [Member(server, ca, shares_port=shares_port) for server in cluster.servers]
    is_new = not any(server.data_dir.exists() for server in cluster.servers)
    with cluster, ExitStack() as stack:
        for member in members:
            stack.callback(member.close)
            member.wait_for_listeners()
        if is_new:  # It closes ZooKeeper connections until it has enabled the feature.
            until(
                lambda: any("enabled zookeeper on" in server.log() for server in cluster.servers),
                "ZooKeeper is enabled",
            )
        yield members
        for server in cluster.servers:
            assert "Traceback" not in server.log(), server.log()[-4000:]


@contextmanager
def single_member(
    directory: Path, flags: Sequence[str] = (), ca: CertificateAuthority | None = None
) -> Iterator[Member]:
    with running(make_cluster(directory, extra=flags), ca) as (member,):
        yield member
