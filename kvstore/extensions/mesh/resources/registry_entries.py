"""The resources that extend the registry.

A ServiceEntry or a Kubernetes Service adds hosts. A WorkloadEntry adds an endpoint to such a host
or to a registered service.
"""

import ipaddress
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, Final, NamedTuple

from kvstore.base.parsing.strict_yaml import SourceNode
from kvstore.extensions.mesh.names import Host, Scope, parse_host
from kvstore.extensions.mesh.resources.common_types import (
    ALL_NAMESPACES,
    TLS_MODE,
    Labels,
    Protocol,
    ServicePort,
    protocol_of,
)
from kvstore.extensions.mesh.schema.fields import (
    Field,
    FieldError,
    ListOf,
    MapOf,
    Message,
    PresentFields,
    Reader,
    Scalar,
    fields_of,
)
from kvstore.extensions.mesh.schema.scalars import (
    LABELS,
    PORT,
    TEXT,
    choice,
    export_to,
    label,
    number,
    one_line,
    selector_type,
)
from kvstore.extensions.mesh.schema.unsupported import FIELDS, IGNORED
from kvstore.model.names import check_label

ENTRY_HOSTS_MAX: Final = 256
ENDPOINTS_MAX: Final = 4_096
"""Maximum numbers of hosts and endpoints in a ServiceEntry."""

PROTOCOLS: Final[Mapping[str, Protocol]] = {
    **{each.value: each for each in Protocol},
    **dict.fromkeys(("MONGO", "MYSQL", "REDIS"), Protocol.TCP),
}
"""Protocols by their name in manifests."""

# ---- ports --------------------------------------------------------------------------------------


def _service_port(
    number: int,
    name: str = "",
    transport: str = "TCP",
    protocol: Protocol | None = None,
    target: int | str = 0,
) -> ServicePort:
    if transport != "TCP":
        protocol = Protocol.UDP
    return ServicePort(number, name, protocol or protocol_of(name), target, protocol is not None)


def _check_port(port: ServicePort, present: PresentFields) -> None:
    if port.protocol is Protocol.UDP:
        present.warn("protocol", "UDP bypasses the mesh: callers reach the host directly")


_PORT: Final = Message(
    "ServicePort",
    "",
    _service_port,
    (
        Field("number", PORT, "port that callers use", required=True),
        Field("name", label("port"), "its prefix is the default `protocol`", required=True),
        Field(
            "protocol",
            choice(PROTOCOLS, any_case=True),
            "HTTP routes need an HTTP protocol",
        ),
        Field("targetPort", PORT, "endpoint port, if different", "target"),
    ),
    check=_check_port,
)


def _check_ports(ports: tuple[ServicePort, ...]) -> None:
    numbers = [port.number for port in ports]
    names = [port.name for port in ports]
    for port in ports:
        if numbers.count(port.number) > 1:
            raise FieldError("ports", f"duplicate port number {port.number}")
        if names.count(port.name) > 1:
            raise FieldError(
                "ports",
                f"duplicate port name {port.name}"
                if port.name
                else "multiple ports must have names",
            )


# ---- endpoints ----------------------------------------------------------------------------------


class Locality(NamedTuple):
    """The locality of an endpoint. Empty parts are unknown."""

    region: str = ""
    zone: str = ""
    subzone: str = ""


NO_LOCALITY: Final = Locality()


def _locality(node: SourceNode, reader: Reader) -> Locality:
    parts = node.text().split("/")
    if len(parts) > len(Locality._fields):
        reader.warn(node, "a locality is region/zone/subzone; extra segments are ignored")
    return Locality(*parts[: len(Locality._fields)])


def _address(node: SourceNode, _reader: Reader) -> str:
    text = one_line(node.text())
    if text.startswith("unix://"):
        if not text.removeprefix("unix://").startswith(("/", "@")):
            raise ValueError(f"invalid socket address {text:.60}: the path must start with a slash")
        return text
    found = parse_host(text, Scope(foreign=frozenset((text.lower().removesuffix("."),))))
    if found.is_pattern:
        raise ValueError(f"{text:.60} is not a single address; create one entry per address")
    return found.name


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A ServiceEntry endpoint or a WorkloadEntry, which have the same fields.

    A WorkloadEntry backs the resources in its namespace that select its labels, and the service
    named by its `app` label.
    """

    address: Annotated[str, Scalar("address", _address), "IP address, name, `unix:///path`"]
    ports: Annotated[
        Mapping[str, int],
        MapOf(PORT, lambda name: check_label(name, "port"), "name"),
        "overrides the service's ports",
    ] = field(default_factory=dict)
    labels: Annotated[Labels, LABELS, "for selectors and subsets"] = field(default_factory=dict)
    locality: Annotated[
        Locality, Field("locality", Scalar("locality", _locality), "`region/zone/subzone`")
    ] = NO_LOCALITY
    weight: Annotated[int, number(), "default 1"] = 1
    service_account: Annotated[str, TEXT, "its identity; callers then use mutual TLS"] = ""
    """If set, callers use mutual TLS and expect this account's identity in the entry's
    namespace."""

    @property
    def has_identity(self) -> bool:
        """Whether callers use mutual TLS. As in Istio, a label can disable it."""
        name, mode = TLS_MODE
        return bool(self.service_account) and self.labels.get(name, mode) == mode


def _check_endpoint(endpoint: Endpoint, present: PresentFields) -> None:
    if endpoint.address.startswith("unix:") and endpoint.ports:
        raise FieldError("ports", "a Unix socket cannot have ports")
    name, mode = TLS_MODE
    if endpoint.labels.get(name) == mode and not endpoint.service_account:
        present.warn(
            "labels", f"{name} has no effect without serviceAccount, so traffic is plaintext"
        )


WORKLOAD_ENTRY: Final = Message(
    "WorkloadEntry",
    "An unregistered workload. It backs each ServiceEntry and Service in its namespace that "
    "selects its labels, and the service named by its `app` label. It is not health-checked, but "
    "`outlierDetection` applies.",
    Endpoint,
    (*fields_of(Endpoint), Field("network", TEXT, "", ignored=IGNORED["networks"])),
    check=_check_endpoint,
)

# ---- ServiceEntry -------------------------------------------------------------------------------


def _host(node: SourceNode, reader: Reader) -> Host:
    """Parses a host. In a ServiceEntry, a two-label name such as `httpbin.org` is not a registry
    service."""
    text = node.text()
    host = parse_host(text, reader.scope._replace(foreign=frozenset((text.lower().strip("."),))))
    if host.name == "*":
        raise ValueError("* is not allowed; list the hosts")
    return host


def _addresses(node: SourceNode, _reader: Reader) -> str:
    """Parses an IP address or CIDR range. A range of one address is reduced to that address."""
    text = node.text()
    found = ipaddress.ip_network(text, strict=False)
    return str(found if found.num_addresses > 1 else ipaddress.ip_address(text.partition("/")[0]))


class Resolution(StrEnum):
    """The method by which a host's addresses are resolved."""

    NONE = "NONE"
    """The original destination in Istio. Here the host is resolved by name instead; see
    `lookup_of`."""
    STATIC = "STATIC"
    """The endpoints' IP addresses."""
    DNS = "DNS"
    """All addresses that the endpoints' names resolve to. Without endpoints, the host itself is
    resolved."""
    DNS_ROUND_ROBIN = "DNS_ROUND_ROBIN"
    """One resolved address at a time."""
    DYNAMIC_DNS = "DYNAMIC_DNS"
    """The addresses of the host in each request. Used for wildcard hosts."""


_EXPORT_TO: Final = export_to(allow_none=True)


@dataclass(frozen=True, slots=True)
class ServiceEntry:
    """A declaration of hosts that are not in the registry."""

    hosts: Annotated[
        tuple[Host, ...],
        ListOf(Scalar("host", _host), 1, ENTRY_HOSTS_MAX),
        "`api.example.com`, `*.example.com`",
    ]
    """Each host is a separate service."""
    ports: Annotated[tuple[ServicePort, ...], ListOf(_PORT), "service ports"] = ()
    addresses: Annotated[
        tuple[str, ...],
        Field(
            "addresses",
            ListOf(Scalar("IP address", _addresses)),
            "addresses or ranges that also identify the hosts. With `--transparent`, connections "
            "go to the endpoints; for ranges and `NONE`, to the original address",
            before="ports",
        ),
    ] = ()
    is_external: Annotated[
        bool,
        Field(
            "location",
            choice({"MESH_EXTERNAL": True, "MESH_INTERNAL": False}),
            "external hosts never use automatic mutual TLS; default `MESH_EXTERNAL`",
        ),
    ] = True
    resolution: Annotated[
        Resolution,
        choice(Resolution),
        "`STATIC`: use the endpoints; `DNS`: resolve names. `NONE` (default) acts as `DNS`, "
        "or `DYNAMIC_DNS` for a wildcard host, because connections are not intercepted",
    ] = Resolution.NONE
    endpoints: Annotated[
        tuple[Endpoint, ...], ListOf(WORKLOAD_ENTRY, 0, ENDPOINTS_MAX), "backends of the hosts"
    ] = ()
    workload_selector: Annotated[
        Labels,
        selector_type("ServiceEntry"),
        "selects backends in this namespace: registered instances and each "
        "[WorkloadEntry](#workloadentry)",
    ] = field(default_factory=dict)
    subject_alt_names: Annotated[
        tuple[str, ...], ListOf(TEXT), "endpoint certificates must have one of these"
    ] = ()
    export_to: Annotated[
        tuple[str, ...], _EXPORT_TO, "client namespaces: `.`, `*` (default), `~` (none)"
    ] = ALL_NAMESPACES


def lookup_of(entry: ServiceEntry, host: Host) -> Resolution:
    """Returns the effective resolution of a host, given that the original destination is not
    available.

    It never returns `NONE`, and returns `DYNAMIC_DNS` only for wildcard hosts. Other hosts can be
    resolved in advance, which TLS connections require.
    """
    if entry.resolution not in (Resolution.NONE, Resolution.DYNAMIC_DNS):
        return entry.resolution
    return Resolution.DYNAMIC_DNS if host.is_pattern else Resolution.DNS


def _check_entry(entry: ServiceEntry, present: PresentFields) -> None:
    _check_ports(entry.ports)
    if not entry.ports:
        present.warn("ports", "no ports are defined, so the hosts are unreachable")
    names = {port.name for port in entry.ports}
    for at, endpoint in enumerate(entry.endpoints):
        if unknown := next((name for name in endpoint.ports if name not in names), ""):
            raise FieldError(
                "endpoints", f"endpoints[{at}] uses port {unknown}, which is not defined in ports"
            )
        if endpoint.address.startswith("unix:") and len(entry.ports) != 1:
            raise FieldError(
                "endpoints", f"endpoints[{at}] is a Unix socket, which requires exactly one port"
            )
    if entry.resolution is not Resolution.NONE and any("/" in each for each in entry.addresses):
        present.warn(
            "addresses",
            "only single addresses are routed to the endpoints; connections to a range go to "
            "their original destination",
        )
    _check_resolution(entry)
    has_tcp_port = any(port.protocol is Protocol.TCP for port in entry.ports)
    if has_tcp_port and len(entry.hosts) > 1 and entry.resolution is not Resolution.NONE:
        raise FieldError(
            "hosts",
            "multiple hosts cannot be distinguished on a TCP port; create one ServiceEntry per "
            "host",
        )


def _check_resolution(entry: ServiceEntry) -> None:
    match entry.resolution:
        case Resolution.STATIC:
            for at, endpoint in enumerate(entry.endpoints):
                if not endpoint.address.startswith("unix:") and not _is_address(endpoint.address):
                    raise FieldError(
                        "endpoints",
                        f"endpoints[{at}] is {endpoint.address}, but STATIC requires IP "
                        "addresses; use DNS for host names",
                    )
            if not entry.endpoints and not entry.workload_selector:
                raise FieldError("resolution", "STATIC requires endpoints or a workloadSelector")
        case Resolution.DNS | Resolution.DNS_ROUND_ROBIN:
            has_endpoints = entry.endpoints or entry.workload_selector
            if any(host.is_pattern for host in entry.hosts) and not has_endpoints:
                raise FieldError(
                    "hosts", "a wildcard host cannot be resolved through DNS; add endpoints"
                )
            files = [it for it, each in enumerate(entry.endpoints) if "unix:" in each.address]
            if files:
                raise FieldError(
                    "endpoints", f"endpoints[{files[0]}] is a Unix socket, which requires STATIC"
                )
            if entry.resolution is Resolution.DNS_ROUND_ROBIN and len(entry.endpoints) > 1:
                raise FieldError("endpoints", "DNS_ROUND_ROBIN allows only one endpoint; use DNS")
        case Resolution.DYNAMIC_DNS:
            if any(
                not port.protocol.is_http and port.protocol is not Protocol.TLS
                for port in entry.ports
            ):
                raise FieldError(
                    "ports",
                    "DYNAMIC_DNS requires a protocol that carries the host name: HTTP, HTTP2, "
                    "GRPC or TLS",
                )
            if entry.endpoints:
                raise FieldError(
                    "endpoints", "DYNAMIC_DNS resolves the requested host; remove the endpoints"
                )
        case _:
            if entry.endpoints:
                raise FieldError(
                    "endpoints", "endpoints require resolution STATIC (addresses) or DNS (names)"
                )


def _is_address(text: str) -> bool:
    return text.replace(".", "").isdigit() or ":" in text


SERVICE_ENTRY: Final = Message(
    "ServiceEntry",
    "Adds hosts that are not in the registry, so that callers can reach them and routes and "
    "policies apply to them. The name server for these hosts must respond within two seconds, "
    "because a proxy loads no other upstream while it first resolves a name.",
    ServiceEntry,
    exclusive=(("endpoints", "workloadSelector"),),
    check=_check_entry,
)

# ---- Kubernetes Service -------------------------------------------------------------------------


def _target(node: SourceNode, _reader: Reader) -> int | str:
    if node.is_number:
        found = node.number()
        if not 1 <= found <= 65_535:
            raise node.error(f"invalid port number {found}")
        return found
    return check_label(node.text(), "port")


def _app_protocol(node: SourceNode, _reader: Reader) -> Protocol:
    """Parses an `appProtocol` such as `http`, `grpc` or `kubernetes.io/h2c`. Unknown protocols are
    treated as TCP."""
    word = node.text().removeprefix("kubernetes.io/").upper()
    return {"H2C": Protocol.HTTP2, "WS": Protocol.HTTP}.get(word) or PROTOCOLS.get(
        word, Protocol.TCP
    )


APP_PROTOCOL: Final = Scalar("string", _app_protocol)
TRANSPORT: Final = choice({"TCP": "TCP", "UDP": "UDP", "SCTP": "SCTP"})
_SERVICE_PORT: Final = Message(
    "ServicePort (Kubernetes)",
    "",
    _service_port,
    (
        Field("port", PORT, "port that callers use", "number", required=True),
        Field("name", label("port"), "its prefix selects the protocol: `grpc-api`"),
        Field(
            "protocol",
            TRANSPORT,
            "UDP and SCTP bypass the mesh",
            "transport",
        ),
        Field("appProtocol", APP_PROTOCOL, "application protocol", "protocol"),
        Field(
            "targetPort",
            Scalar(
                "port number or name",
                _target,
                lambda node: node.number() if node.is_number else node.text(),
            ),
            "instance port",
            "target",
        ),
        Field("nodePort", number(), "", ignored=IGNORED["kubernetes"]),
    ),
)


@dataclass(frozen=True, slots=True)
class KubernetesService:
    """A Kubernetes Service, which maps a name to instances and service ports to target ports."""

    host: Host
    selector: Annotated[
        Labels, LABELS, "instances in this namespace; default: those of the same name"
    ] = field(default_factory=dict)
    ports: Annotated[tuple[ServicePort, ...], ListOf(_SERVICE_PORT), "service ports"] = ()


def _kubernetes_service(
    ports: tuple[ServicePort, ...] = (), selector: Mapping[str, str] | None = None, kind: str = ""
) -> KubernetesService:
    """Builds a `KubernetesService` with an empty host. The caller fills it in from the resource
    name."""
    _check_ports(ports)
    return KubernetesService(Host(""), selector or {}, ports)


KUBERNETES_SERVICE: Final = Message(
    "Service",
    "The Kubernetes `Service` maps a name to instances, and service ports to target ports. An "
    "[EndpointSlice](#endpointslice) adds unregistered addresses.",
    _kubernetes_service,
    (
        *fields_of(KubernetesService),
        Field(
            "type",
            choice(
                {each: each for each in ("ClusterIP", "NodePort", "LoadBalancer")},
                {"ExternalName": FIELDS["ExternalName"]},
            ),
            "no effect: services are reached by name",
            "kind",
        ),
        *(
            Field(name, TEXT, "", ignored=IGNORED["kubernetes"])
            for name in (
                *("clusterIP", "clusterIPs", "externalIPs", "externalTrafficPolicy"),
                *("healthCheckNodePort", "internalTrafficPolicy", "ipFamilies", "ipFamilyPolicy"),
                *("loadBalancerIP", "loadBalancerClass", "loadBalancerSourceRanges"),
                *("allocateLoadBalancerNodePorts", "publishNotReadyAddresses"),
                *("sessionAffinity", "sessionAffinityConfig", "trafficDistribution"),
            )
        ),
    ),
)
