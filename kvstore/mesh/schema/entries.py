"""The fields of a ServiceEntry, of a WorkloadEntry, and of Kubernetes' Service."""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from typing import Final

from kvstore.base import documents
from kvstore.mesh.entries import Endpoint, KubernetesService, Place, Resolution, ServiceEntry
from kvstore.mesh.limits import ENDPOINTS_MAX, ENTRY_HOSTS_MAX
from kvstore.mesh.names import Host, Scope, spell_host
from kvstore.mesh.schema.fields import (
    Field,
    FieldError,
    Leaf,
    ListOf,
    MapOf,
    Message,
    Reader,
    WrittenFields,
)
from kvstore.mesh.schema.leaves import (
    LABELS,
    PORT,
    TEXT,
    choice,
    export_to,
    label,
    number,
    one_line,
)
from kvstore.mesh.schema.left_out import FIELDS, IDLE
from kvstore.mesh.shapes import TLS_MODE, Protocol, ServicePort, protocol_of
from kvstore.model.names import check_label

__all__ = ("APP_PROTOCOL", "TRANSPORT", "KUBERNETES_SERVICE", "SERVICE_ENTRY", "WORKLOAD_ENTRY")

PROTOCOLS: Final[Mapping[str, Protocol]] = {
    **{each.value: each for each in Protocol},
    **dict.fromkeys(("MONGO", "MYSQL", "REDIS"), Protocol.TCP),
}
"""Protocols by the names that documents use."""

# ---- ports --------------------------------------------------------------------------------------


def _entry_port(
    number: int, name: str, protocol: Protocol | None = None, target: int = 0
) -> ServicePort:
    return ServicePort(number, name, protocol or protocol_of(name), target, protocol is not None)


def _check_port(port: ServicePort, given: WrittenFields) -> None:
    if port.protocol is Protocol.UDP:
        given.warn("protocol", "UDP goes past the mesh: callers reach the host directly")


_PORT: Final = Message(
    "ServicePort",
    "",
    _entry_port,
    (
        Field("number", PORT, "as callers use it", needed=True),
        Field("name", label("port"), "any; without `protocol` its beginning tells it", needed=True),
        Field(
            "protocol",
            choice(PROTOCOLS, any_case=True),
            "routes for requests count only with those of HTTP",
        ),
        Field("targetPort", PORT, "of the endpoints, if it is another one", "target"),
    ),
    check=_check_port,
)


def _check_ports(ports: tuple[ServicePort, ...]) -> None:
    numbers = [port.number for port in ports]
    names = [port.name for port in ports]
    for port in ports:
        if numbers.count(port.number) > 1:
            raise FieldError("ports", f"two ports have the number {port.number}")
        if names.count(port.name) > 1:
            raise FieldError(
                "ports", f"two ports are called {port.name}" if port.name else "name them"
            )


# ---- endpoints ----------------------------------------------------------------------------------


def _place(place: documents.Place, reader: Reader) -> Place:
    parts = place.text().split("/")
    if len(parts) > len(Place._fields):
        reader.warn(place, "a place is region/zone/subzone; the rest does not count")
    return Place(*parts[: len(Place._fields)])


def _address(place: documents.Place, _reader: Reader) -> str:
    text = one_line(place.text())
    if text.startswith("unix://"):
        if not text.removeprefix("unix://").startswith(("/", "@")):
            raise ValueError(f"{text:.60}: the path of a socket begins with a slash")
        return text
    found = spell_host(text, Scope(foreign=frozenset((text.lower().removesuffix("."),))))
    if found.is_pattern:
        raise ValueError(f"{text:.60} is not a single address; write one document for each")
    return found.name


def _check_endpoint(found: Endpoint, given: WrittenFields) -> None:
    if found.address.startswith("unix:") and found.ports:
        raise FieldError("ports", "a socket file has no ports")
    name, mode = TLS_MODE
    if found.labels.get(name) == mode and not found.service_account:
        given.warn("labels", f"{name} does nothing without serviceAccount, so that calls are plain")


WORKLOAD_ENTRY: Final = Message(
    "WorkloadEntry",
    "The address of a program that is not registered. It counts for each ServiceEntry and Service "
    "of its namespace that selects it by its labels, and for the service that its label `app` "
    "names. Nobody checks its health, but `outlierDetection` counts.",
    Endpoint,
    (
        Field(
            "address", Leaf("address", _address), "IP address, name, `unix:///path`", needed=True
        ),
        Field(
            "ports",
            MapOf(PORT, lambda name: check_label(name, "port"), "name"),
            "its own, where the service has others",
        ),
        Field(
            "labels",
            LABELS,
            "by which documents choose it, also for subsets",
        ),
        Field("locality", Leaf("place", _place), "`region/zone/subzone`", "place"),
        Field("weight", number(), "its share; 1"),
        Field("serviceAccount", TEXT, "it has this identity: callers use mutual TLS"),
        Field("network", TEXT, "", idle=IDLE["networks"]),
    ),
    check=_check_endpoint,
)

# ---- ServiceEntry -------------------------------------------------------------------------------


def _host(place: documents.Place, reader: Reader) -> Host:
    """Reads a host. Here `httpbin.org` does not mean a service of the registry."""
    text = place.text()
    host = spell_host(text, reader.scope._replace(foreign=frozenset((text.lower().strip("."),))))
    if host.name == "*":
        raise ValueError("* would be every host; name them")
    return host


def _addresses(place: documents.Place, _reader: Reader) -> str:
    """Reads an address, or a range of them. A range with one address is that address."""
    text = place.text()
    found = ipaddress.ip_network(text, strict=False)
    return str(found if found.num_addresses > 1 else ipaddress.ip_address(text.partition("/")[0]))


def _check_entry(entry: ServiceEntry, given: WrittenFields) -> None:
    _check_ports(entry.ports)
    if not entry.ports:
        given.warn("ports", "there are none, so that nobody can call the hosts")
    names = {port.name for port in entry.ports}
    for at, endpoint in enumerate(entry.endpoints):
        if unknown := next((name for name in endpoint.ports if name not in names), ""):
            raise FieldError(
                "endpoints", f"endpoints[{at}] has a port {unknown}, which ports has not"
            )
        if endpoint.address.startswith("unix:") and len(entry.ports) != 1:
            raise FieldError(
                "endpoints", f"endpoints[{at}] is a socket file, which fits one port only"
            )
    if entry.resolution is not Resolution.NONE and any("/" in each for each in entry.addresses):
        given.warn(
            "addresses",
            "only single addresses stand for the endpoints; connections to a range go to the very "
            "address that they name",
        )
    _check_resolution(entry)
    plain = any(port.protocol is Protocol.TCP for port in entry.ports)
    if plain and len(entry.hosts) > 1 and entry.resolution is not Resolution.NONE:
        raise FieldError(
            "hosts", "on a TCP port nobody can tell several hosts apart; write one for each"
        )


def _check_resolution(entry: ServiceEntry) -> None:
    match entry.resolution:
        case Resolution.STATIC:
            for at, endpoint in enumerate(entry.endpoints):
                if not endpoint.address.startswith("unix:") and not _is_address(endpoint.address):
                    raise FieldError(
                        "endpoints",
                        f"endpoints[{at}] is {endpoint.address}; STATIC needs IP addresses, DNS "
                        "looks names up",
                    )
            if not entry.endpoints and not entry.workload_selector:
                raise FieldError("resolution", "STATIC needs endpoints or a workloadSelector")
        case Resolution.DNS | Resolution.DNS_ROUND_ROBIN:
            is_written = entry.endpoints or entry.workload_selector
            if any(host.is_pattern for host in entry.hosts) and not is_written:
                raise FieldError(
                    "hosts", "a name with a * cannot be looked up; write endpoints, too"
                )
            files = [it for it, each in enumerate(entry.endpoints) if "unix:" in each.address]
            if files:
                raise FieldError(
                    "endpoints", f"endpoints[{files[0]}] is a socket file, which needs STATIC"
                )
            if entry.resolution is Resolution.DNS_ROUND_ROBIN and len(entry.endpoints) > 1:
                raise FieldError("endpoints", "DNS_ROUND_ROBIN takes one endpoint; use DNS")
        case Resolution.DYNAMIC_DNS:
            if any(
                not port.protocol.is_http and port.protocol is not Protocol.TLS
                for port in entry.ports
            ):
                raise FieldError(
                    "ports", "DYNAMIC_DNS needs HTTP, HTTP2, GRPC or TLS, which name the host"
                )
            if entry.endpoints:
                raise FieldError(
                    "endpoints", "DYNAMIC_DNS looks up the host itself; leave them out"
                )
        case _:
            if entry.endpoints:
                raise FieldError(
                    "endpoints", "they need resolution: STATIC (addresses) or DNS (names)"
                )


def _is_address(text: str) -> bool:
    return text.replace(".", "").isdigit() or ":" in text


def _labels(labels: Mapping[str, str]) -> Mapping[str, str]:
    return labels


SERVICE_ENTRY: Final = Message(
    "ServiceEntry",
    "Hosts that the registry does not know, so that callers can reach them and routes and policies "
    "count for them.",
    ServiceEntry,
    (
        Field(
            "hosts",
            ListOf(Leaf("host", _host), 1, ENTRY_HOSTS_MAX),
            "`api.example.com`, `*.example.com`",
            needed=True,
        ),
        Field(
            "addresses",
            ListOf(Leaf("IP address", _addresses)),
            "or ranges; by which requests name the hosts, too. With `--transparent`, connections "
            "go to the endpoints; for ranges and with `NONE`, to that very address",
        ),
        Field("ports", ListOf(_PORT), "on which they are called"),
        Field(
            "location",
            choice({"MESH_EXTERNAL": True, "MESH_INTERNAL": False}),
            "external hosts are never called with automatic mutual TLS; `MESH_EXTERNAL`",
            "is_external",
        ),
        Field(
            "resolution",
            choice(Resolution),
            "`STATIC`: the endpoints; `DNS`: names are looked up. `NONE` (default) is as DNS, or "
            "as `DYNAMIC_DNS` for a host with a `*`: connections are not intercepted here",
        ),
        Field("endpoints", ListOf(WORKLOAD_ENTRY, 0, ENDPOINTS_MAX), "what is behind the hosts"),
        Field(
            "workloadSelector",
            Message(
                "WorkloadSelector of entries",
                "",
                _labels,
                (Field("labels", LABELS, "what they carry", needed=True),),
            ),
            "what carries these labels in this namespace is behind the hosts: instances of the "
            "registry, and each [WorkloadEntry](#workloadentry)",
        ),
        Field("subjectAltNames", ListOf(TEXT), "one that an endpoint's certificate must have"),
        Field(
            "exportTo",
            export_to(nobody=True),
            "namespaces of callers; `.`, `*` (default), `~`: none",
        ),
    ),
    apart=(("endpoints", "workloadSelector"),),
    check=_check_entry,
)

# ---- Kubernetes' Service ------------------------------------------------------------------------


def _target(place: documents.Place, _reader: Reader) -> int | str:
    if place.is_number:
        found = place.number()
        if not 1 <= found <= 65_535:
            raise place.wrong(f"{found} is no port")
        return found
    return check_label(place.text(), "port")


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


def _spoken(place: documents.Place, _reader: Reader) -> Protocol:
    """Reads `http`, `grpc` or `kubernetes.io/h2c`. Every unknown protocol counts as TCP."""
    word = place.text().removeprefix("kubernetes.io/").upper()
    return {"H2C": Protocol.HTTP2, "WS": Protocol.HTTP}.get(word) or PROTOCOLS.get(
        word, Protocol.TCP
    )


APP_PROTOCOL: Final = Leaf("text", _spoken)
TRANSPORT: Final = choice({"TCP": "TCP", "UDP": "UDP", "SCTP": "SCTP"})
_SERVICE_PORT: Final = Message(
    "ServicePort of Kubernetes",
    "",
    _service_port,
    (
        Field("port", PORT, "as callers use it", "number", needed=True),
        Field("name", label("port"), "its beginning tells what is spoken: `grpc-api`"),
        Field(
            "protocol",
            TRANSPORT,
            "UDP and SCTP go past the mesh",
            "transport",
        ),
        Field("appProtocol", APP_PROTOCOL, "what is spoken", "protocol"),
        Field(
            "targetPort",
            Leaf(
                "port number or name",
                _target,
                lambda place: place.number() if place.is_number else place.text(),
            ),
            "of the instances",
            "target",
        ),
        Field("nodePort", number(), "", idle=IDLE["kubernetes"]),
    ),
)


def _kubernetes_service(
    ports: tuple[ServicePort, ...] = (), selector: Mapping[str, str] | None = None, kind: str = ""
) -> KubernetesService:
    """The host stays empty: it is the name of the document, which is not known here."""
    _check_ports(ports)
    return KubernetesService(Host(""), selector or {}, ports)


KUBERNETES_SERVICE: Final = Message(
    "Service",
    "Kubernetes' own document: which instances a name stands for, and which port leads to which. "
    "An [EndpointSlice](#endpointslice) adds addresses that are not registered.",
    _kubernetes_service,
    (
        Field(
            "selector", LABELS, "instances in this namespace; those of the same name if not written"
        ),
        Field("ports", ListOf(_SERVICE_PORT), "on which it is called"),
        Field(
            "type",
            choice(
                {each: each for each in ("ClusterIP", "NodePort", "LoadBalancer")},
                {"ExternalName": FIELDS["ExternalName"]},
            ),
            "nothing: every service is called by its name",
            "kind",
        ),
        *(
            Field(name, TEXT, "", idle=IDLE["kubernetes"])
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
