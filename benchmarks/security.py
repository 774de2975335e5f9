"""Sets up identical TLS and authentication for both compared servers."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benchmarks.generator.caller import Caller
from benchmarks.generator.transport import ConnectionSettings
from kvstore.pb import auth_pb2, rpc_pb2
from tests.support.certificates import CertificateAuthority, IssuedCertificate
from tests.support.servers import Cluster

__all__ = ("CREDENTIALS", "Security")

_AUTH: Final = "/etcdserverpb.Auth/"
_ROOT: Final = "root"
_NAME: Final = "bench"
"""The name of the benchmark's user and role. Each user's password is its name."""
CREDENTIALS: Final = f"{_NAME}:{_NAME}"
_ALLOWED: Final = ((b"?", b""), (b"bench/", b"bench0"))
"""The key that is read to obtain the revision, and the key range of the load."""


class Security:
    """Optional TLS on client and peer ports, and a user restricted to the benchmark's keys."""

    def __init__(
        self,
        directory: Path,
        *,
        tls: bool = False,
        users: bool = False,
        client_certificates: bool = False,
        allowed: Sequence[tuple[bytes, bytes]] = _ALLOWED,
    ) -> None:
        self.users = users
        self.credentials = CREDENTIALS
        self._allowed = allowed
        self.authority = ""
        """The path of the CA certificate, or empty without TLS."""
        self._own: IssuedCertificate | None = None
        self.identity: tuple[str, str] | None = None
        """The paths of the user's certificate and key, if clients must present one."""
        if tls:
            authority = CertificateAuthority(directory.resolve())
            self.authority = str(authority.file)
            self._own = authority.issue("member")
            if client_certificates:
                issued = authority.issue(_NAME)
                self.identity = (str(issued.cert), str(issued.key))

    def settings(self, token: str = "") -> ConnectionSettings:
        return ConnectionSettings(self.authority, token, self.identity)

    def prepare(self, cluster: Cluster) -> None:
        """Adds the TLS flags to servers that have not been started yet."""
        own = self._own
        if own is None:
            return
        for server in cluster.servers:
            client = f"https://127.0.0.1:{server.client_port}"
            peer = f"https://127.0.0.1:{server.peer_port}"
            server.extra += (
                f"--listen-client-urls={client}",
                f"--advertise-client-urls={client}",
                f"--listen-peer-urls={peer}",
                f"--initial-advertise-peer-urls={peer}",
                f"--initial-cluster={server.cluster.replace('http://', 'https://')}",
                *(f"--{prefix}cert-file={own.cert}" for prefix in ("", "peer-")),
                *(f"--{prefix}key-file={own.key}" for prefix in ("", "peer-")),
                f"--peer-trusted-ca-file={self.authority}",
                "--peer-client-cert-auth",
            )
            if self.identity is not None:
                server.extra += ("--client-cert-auth", f"--trusted-ca-file={self.authority}")

    def add_users(self, port: int) -> None:
        """Creates the users and enables authentication in a new cluster. Raises CallError."""
        with Caller(port, self.settings()) as call:
            for name in (_ROOT, _NAME):
                user = rpc_pb2.AuthUserAddRequest(name=name, password=name)
                call(_AUTH + "UserAdd", user.SerializeToString())
                call(_AUTH + "RoleAdd", rpc_pb2.AuthRoleAddRequest(name=name).SerializeToString())
                held = rpc_pb2.AuthUserGrantRoleRequest(user=name, role=name)
                call(_AUTH + "UserGrantRole", held.SerializeToString())
            for key, range_end in self._allowed:
                permission = auth_pb2.Permission(
                    permType=auth_pb2.Permission.READWRITE, key=key, range_end=range_end
                )
                granted = rpc_pb2.AuthRoleGrantPermissionRequest(name=_NAME, perm=permission)
                call(_AUTH + "RoleGrantPermission", granted.SerializeToString())
        self.enable(port)

    def enable(self, port: int) -> None:
        with Caller(port, self.settings()) as call:
            call(_AUTH + "AuthEnable", b"")

    def disable(self, port: int) -> None:
        with Caller(port, self.settings(self.log_in(port, _ROOT))) as call:
            call(_AUTH + "AuthDisable", b"")

    def log_in(self, port: int, user: str = _NAME) -> str:
        """Returns the user's token, or "" without authentication. Raises CallError."""
        if not self.users:
            return ""
        request = rpc_pb2.AuthenticateRequest(name=user, password=user)
        with Caller(port, self.settings()) as call:
            response = call(_AUTH + "Authenticate", request.SerializeToString())
        return str(rpc_pb2.AuthenticateResponse.FromString(response).token)
