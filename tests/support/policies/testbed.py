"""One member, two sidecars and a gateway, which are reconfigured for each set of policies."""

from __future__ import annotations

import json
import shutil
import socket
import ssl
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPResponse
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import patch

from kvstore.client import Client, mesh
from kvstore.extensions.mesh.agent.envoy.process import DRAIN_FLAGS
from kvstore.extensions.mesh.envoy.inspector import TCP_ALPN
from kvstore.extensions.mesh.resources.common_types import APP_PORTS_KEY
from kvstore.model.instances import Instance, Status
from tests.support.certificates import CertificateAuthority
from tests.support.in_process.member_thread import member_thread
from tests.support.in_process.mesh_services import proxy_services
from tests.support.mesh.envoys import Envoy, identity
from tests.support.mesh.gateways import gateway_metadata
from tests.support.mesh.samples import IN_MESH
from tests.support.policies.generator import IDENTITIES
from tests.support.policies.layout import DETECTING, Layout, name_of
from tests.support.policies.model import Listener, Request, Resource
from tests.support.policies.servers import Servers
from tests.support.policies.tokens import on_the_wire
from tests.support.ports import free_ports
from tests.support.time_limits import until, within_s
from tests.unit.registry.cluster import register

__all__ = ("CLOSED", "Observation", "RejectedError", "Testbed")

CLOSED = "connection closed"
_WARMING = "stats?type=Gauges&filter=total_listeners_warming|warming_clusters"


class RejectedError(Exception):
    """The member did not accept the resources."""


class Observation(NamedTuple):
    """Everything that the client and the servers saw of one request."""

    response: str
    consulted: tuple[str, ...] = ()
    delivered: tuple[tuple[str, str], ...] = ()


class Testbed:
    """Runs the member and the Envoys. `stack` stops everything that it starts."""

    __test__ = False

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._servers = Servers(stack)
        self.layout = Layout(self._servers.http_port, self._servers.tcp_port, *free_ports(3))
        self._member = member = stack.enter_context(member_thread(directory / "member"))
        service = proxy_services(member.api).discovery
        member.thread.call(service.register)
        self._discovery = member.thread.run(service.discovery())
        self.client = stack.enter_context(Client(member.address, timeout=within_s(10)))
        self._ports: dict[tuple[str, int], int] = {}
        """The ports on which the sidecars listen, by service and application port."""
        self._applied: Sequence[Resource] = ()
        self._connections: dict[tuple[Any, ...], socket.socket] = {}
        stack.callback(self._disconnect)
        authority = CertificateAuthority(directory / "authority")
        self._contexts = {
            (name, is_disguised): _client_context(authority, name, announces_tcp=is_disguised)
            for name in IDENTITIES
            for is_disguised in (False, True)
        }
        nodes = self._register()
        self._apply(self.layout.fixed_resources())
        self._envoys: list[Envoy] = []
        control_plane = SimpleNamespace(port=int(member.address.rpartition(":")[2]))
        for name, node in nodes.items():
            namespace, service_name = name.split("/")
            folder = directory / service_name
            shutil.copytree(identity(directory, service_name, authority, namespace), folder)
            node["identity"] = str(folder)
            self._envoys.append(Envoy(folder, control_plane, node, f"{name}/1", flags=DRAIN_FLAGS))
            stack.callback(self._envoys[-1].stop)

    def _register(self) -> dict[str, dict[str, Any]]:
        """Registers all instances, and returns the node metadata of their Envoys."""
        layout = self.layout
        ports = {"http": layout.http, "tcp": layout.tcp}
        labels = {"istio": "ingressgateway", **IN_MESH}
        instances = [
            _instance("edge", "catalog", ports, {}),
            _instance("edge", "gateway", {"http": layout.gateway_http}, labels),
        ]
        for name, port in self._servers.provider_ports.items():
            protocol = name.partition("-")[2]
            instances.append(
                _instance("edge", name, {protocol: port}, {APP_PORTS_KEY: f"{protocol}=9000"})
            )
        nodes = {"edge/gateway": gateway_metadata(f"127.0.0.1:{layout.gateway_http}", open=True)}
        for at in (layout.listeners["payment"], layout.listeners["ledger"]):
            http = "postgres" if at.service == DETECTING else "http"
            ports = {http: layout.http, "tcp": layout.tcp}
            own = dict(zip(ports, free_ports(2), strict=True))
            metadata = {APP_PORTS_KEY: f"{http}={layout.http} tcp={layout.tcp}", **IN_MESH}
            instances.append(_instance(at.namespace, at.service, own, metadata, "v1"))
            inbound = {}
            for name, port in ports.items():
                self._ports[at.service, port] = own[name]
                listen, to = f"127.0.0.1:{own[name]}", f"127.0.0.1:{port}"
                inbound[str(port)] = {"listen": listen, "to": to, "name": name}
            nodes[f"{at.namespace}/{at.service}"] = {"inbound": inbound, "version": "v1"}
        self._member.thread.run(register(self._member.registry.member, *instances))
        return nodes

    # ---- configuration -------------------------------------------------------------------------

    def configure(self, resources: Sequence[Resource]) -> None:
        """Replaces the generated resources, and returns once every Envoy enforces the new ones."""
        self._disconnect()
        with patch("kvstore.extensions.mesh.xds.mtls_rollout.STAGE_S", 0):  # there is no traffic
            self._delete(self._applied)
            self._applied = ()
            self.change(resources)

    def change(self, resources: Sequence[Resource]) -> None:
        """Like `configure`, but writes only the difference and keeps all connections open."""
        names = set(map(name_of, resources))
        self._delete([each for each in self._applied if name_of(each) not in names])
        if changed := [each for each in resources if each not in self._applied]:
            self._apply(changed)
        self._applied = resources
        until(self._is_live, "the Envoys have the configuration")
        rejected = self._member.thread.call(self._discovery.proxies, None)
        assert not [each.refused for each in rejected if each.refused]
        # An Envoy's main thread acknowledges an update after queueing it for the worker thread.
        # The worker has emptied that queue by the time it has served a new connection.
        for name in ("payment", "ledger", "gateway"):
            self._round_trip(self.layout.listeners[name])

    @contextmanager
    def pooled(self) -> Iterator[None]:
        """Lets the gateway reuse its connections to the sidecars, as it does by default."""
        rules = [it for it in self.layout.fixed_resources() if it["kind"] == "DestinationRule"]
        self._delete(rules)
        self.change(self._applied)
        try:
            yield
        finally:
            self._apply(rules)

    def _delete(self, resources: Sequence[Resource]) -> None:
        if resources:
            self.client.call(mesh.delete([mesh.Name(*name_of(each)) for each in resources]))

    def _apply(self, resources: Sequence[Resource]) -> None:
        text = json.dumps({"apiVersion": "v1", "kind": "List", "items": resources})
        response = self.client.call(mesh.apply({"generated.json": text}))
        if not response.accepted:
            raise RejectedError(str(response.problems))

    def _is_live(self) -> bool:
        """Envoy acknowledges listeners and clusters while they are still warming."""
        return (
            self._member.thread.run(self._is_acknowledged())
            and all(set(each.admin_get(_WARMING).split()[1::2]) == {"0"} for each in self._envoys)
            and self._member.thread.run(self._is_acknowledged())
        )

    async def _is_acknowledged(self) -> bool:
        """Whether the member has translated the newest resources and has nothing left to send."""
        discovery = self._discovery
        edition = await discovery._config.snapshot()
        if discovery._policies is not edition.policies or discovery._outdated:
            return False
        lanes = [lane for each in discovery._streams for lane in each.session.states.values()]
        is_sending = any(lane.due or lane.response_owed or lane.in_flight for lane in lanes)
        has_all = len(discovery._streams) == len(self._envoys)
        return has_all and discovery.cache.is_idle and not is_sending

    def _round_trip(self, at: Listener) -> None:
        """Sends a request without a Host header, and waits for the rejection."""
        with self._connect(at, Request()) as connection, suppress(ConnectionError):
            connection.sendall(b"GET / HTTP/1.1\r\n\r\n")
            connection.recv(1)

    # ---- requests ------------------------------------------------------------------------------

    def send(self, at: Listener, request: Request) -> Observation:
        servers = self._servers
        servers.responses, servers.consulted, servers.delivered = request.providers, [], []
        key = (at.service, at.port, request.identity, request.source_ip, request.sni)
        with ExitStack() as closing:
            try:
                cached = None if request.is_disguised else self._connections.pop(key, None)
                connection = cached or self._connect(at, request)
                closing.enter_context(connection)
                if at.is_http:
                    response, stays_open = _exchange(connection, request)
                    if stays_open and not request.is_disguised:
                        self._connections[key] = connection
                        closing.pop_all()
                else:
                    connection.sendall(b"hello\n")
                    response = "echo" if connection.recv(100) == b"hello\n" else CLOSED
            except ssl.SSLError:
                response = CLOSED
            except ConnectionError:
                response = CLOSED
                if request.identity:
                    # Python leaves this error in OpenSSL's queue until the next handshake, and
                    # would raise it again for any other TLS connection of this thread.
                    self._disconnect()
        return Observation(response, tuple(servers.consulted), tuple(servers.delivered))

    def _connect(self, at: Listener, request: Request) -> socket.socket:
        address = ("127.0.0.1", self._ports.get((at.service, at.port), at.port))
        connection = socket.create_connection(address, within_s(3), (request.source_ip, 0))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if not request.identity:
            return connection
        context = self._contexts[request.identity, request.is_disguised]
        return context.wrap_socket(connection, server_hostname=request.sni or None)

    def _disconnect(self) -> None:
        while self._connections:
            self._connections.popitem()[1].close()


def _exchange(connection: socket.socket, request: Request) -> tuple[str, bool]:
    """Returns the status with the part of the body that identifies its sender, and whether the
    connection can be reused."""
    target, headers = on_the_wire(request)
    lines = [f"{request.method} {target} HTTP/1.1", f"host: {request.host}"]
    if request.is_disguised:
        lines.insert(0, "")
    for name, value in headers.items():
        # The model joins the values of a repeated `x-user` with commas.
        lines += (f"{name}: {it}" for it in (value.split(",") if name == "x-user" else [value]))
    connection.sendall("\r\n".join((*lines, "", "")).encode())
    with HTTPResponse(connection) as response:
        response.begin()
        body = response.read().decode()
    detail = "" if response.status in (401, 404) or "ambiguous_path" in body else body
    return f"{response.status} {detail}".strip(), not response.will_close


def _client_context(
    authority: CertificateAuthority, name: str, *, announces_tcp: bool
) -> ssl.SSLContext:
    issued = authority.issue(hosts=[f"spiffe://{name}"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations(authority.file)
    context.load_cert_chain(issued.cert, issued.key)
    context.set_alpn_protocols([TCP_ALPN, "istio"] if announces_tcp else ["istio"])
    return context


def _instance(
    namespace: str, service: str, ports: dict[str, int], metadata: dict[str, str], version: str = ""
) -> Instance:
    return Instance(
        *(namespace, service, "1", "127.0.0.1", ports),
        version=version,
        metadata=metadata,
        reported=Status.UP,
        ttl_s=86_400,
    )
