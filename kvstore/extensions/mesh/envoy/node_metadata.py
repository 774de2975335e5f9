"""Parses the node of an xDS client: a sidecar, a gateway or a proxyless gRPC application.

The node ID is `<namespace>/<service>/<instance id>`. The node metadata contains an object
`kvstore` with these fields, all optional:

    version, tags, metadata    as in the instance's registration; these become its labels
    authorities                path of the system CA bundle, if it differs from Debian's
    identity                   directory of its certificates; empty if it has none
    calls                      {"payment": "127.1.2.3:8080"}: the local listener for each upstream;
                               `payment:9090` names another port of the host. If the listener's
                               port differs from the upstream's, the form is
                               {"payment": {"port": 8080, "listen": ["127.1.2.3:18080", …]}}
    proxy                      "127.0.0.1:15001": the listener for `http_proxy`
    inbound                    {"8080": {"listen": "10.0.0.5:18080", "to": "127.0.0.1:8080",
                               "name": "grpc"}}: the inbound listener for each application port;
                               the name selects the protocol
    tracing                    {"format": "otlp" or "zipkin", "cluster": "tracing", "sample": 1}:
                               the collector's bootstrap cluster and the sampled percentage
                               (default 100)
    access_log                 "/var/log/access.log", or "-" for standard output
    credentials                "credentials": the bootstrap cluster that serves certificates by
                               `credentialName`
    secrets                    "credentials": the same cluster, if it supports namespaced
                               credentials (`kvstore.extensions.mesh.credentials`)
    key_directory              a sidecar's `--credentials`, which holds the private keys that
                               DestinationRules may name; empty if there is none
    fetches_keys               true if its agent fetches the keys at a `jwksUri`
    gateway                    gateway settings; see below
    redirected                 traffic interception settings; see below

Proxyless gRPC applications report no addresses. The object `redirected` contains:

    listen             ["0.0.0.0:15001", "[::]:15001"]: where connections are redirected to
    network            "/proc/77/fd/9": the application's network namespace, which contains these
                       addresses; omitted if Envoy shares it
    virtual            ["240.240.0.0/16"]: the virtual IP ranges that represent hosts
    own                ["127.0.0.0/8", "10.0.0.5"]: the addresses of the application's host

The object `gateway` contains:

    listen             [{"at": "0.0.0.0:8080"},
                        {"at": "0.0.0.0:8443", "certificate": "/a/cert.pem", "key": "/a/key.pem"}]:
                       the addresses, with certificate files for those that use TLS
    zone               "kvstore.local": `payment.lb.kvstore.local` routes to the service `payment`
    publish            ["shop/payment"]: the services that have such a name; if omitted, all do
    open               true if API keys are required only where a resource asks for them
    files              "credentials": the bootstrap cluster that serves the certificate files named
                       in resources; if omitted, Envoy reads them directly
    trusted_hops       1: the number of proxies trusted to report the client address and scheme
    proxy_protocol     true if connections start with a PROXY protocol header
    headers_kib        120: the request header size limit
    tcp_ports          {"first": 20000, "last": 20999}: the ports that the services of other
                       namespaces may have
    without_cluster    "refuse" or "allow": how to handle a request if no member responds to the
                       API key check
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any, Final, NamedTuple

from kvstore.extensions.mesh.envoy.limits import HEADERS_KIB_MAX, TRUSTED_HOPS_MAX
from kvstore.extensions.mesh.envoy.names import CALL, PORT_MAX, port_number
from kvstore.extensions.mesh.names import Scope, parse_host
from kvstore.extensions.mesh.policy.policies import Caller
from kvstore.extensions.mesh.resources.common_types import GATEWAY_LABELS
from kvstore.model.fields import DEFAULT_NAMESPACE, ServiceName
from kvstore.model.names import ValidationError, check_label

CALLS_MAX: Final = 1_024
"""Maximum number of upstream hosts per sidecar."""
INBOUND_MAX: Final = 32
"""Maximum number of inbound ports per application."""
LABELS_MAX: Final = 1_024
"""Maximum number of labels (tags and metadata) per proxy."""
GATEWAY_ADDRESSES_MAX: Final = 32
"""Maximum number of `--listen` addresses per gateway."""


class Address(NamedTuple):
    """An IP address and port."""

    ip: str
    port: int

    @classmethod
    def of(cls, text: Any) -> Address:
        """Parses `10.0.0.5:8080` or `[::1]:8080`. Raises `ValidationError`."""
        if isinstance(text, str):
            ip, _, port = text.rpartition(":")
            try:
                ip = str(ipaddress.ip_address(ip.removeprefix("[").removesuffix("]")))
            except ValueError:
                port = ""
            if number := port_number(port):
                return cls(ip, number)
        raise ValidationError(
            f"{text!r:.100} is not an IP address with a port, such as 127.0.0.1:8080"
        )


class ListenAddress(NamedTuple):
    """An address specified with `--listen`."""

    at: Address
    certificate: str = ""
    """A file on the gateway's host, or empty for plaintext."""
    key: str = ""

    @property
    def is_secure(self) -> bool:
        """Whether the listener uses TLS."""
        return bool(self.certificate)


@dataclass(frozen=True, slots=True)
class GatewaySettings:
    """A gateway's settings. Gateways with equal settings get equal resources."""

    listen: tuple[ListenAddress, ...]
    suffix: str
    """The suffix of built-in gateway host names, such as `lb.kvstore.local`."""
    is_open: bool = False
    allows_without_cluster: bool = False
    files: str = ""
    """The static SDS cluster that serves the files named in resources. If empty, Envoy reads them
    directly."""
    trusted_hops: int | None = None
    """The number of proxies in front of it that are trusted to report the client address. None uses
    the mesh setting."""
    takes_proxy_protocol: bool = False
    headers_kib: int = 0
    """The request header size limit, or 0 for the default."""
    published: frozenset[ServiceName] | None = None
    """The services of `--publish`. None gives every service a built-in host name."""
    tcp_ports: range | None = None
    """The ports of `--tcp-ports`. None for a gateway of version 1.1, which does not report them."""


def settings_of(fields: Mapping[str, Any]) -> GatewaySettings | None:
    """Parses the `gateway` object. Returns None if it is empty, meaning that the client is not a
    gateway. Raises `ValidationError`."""
    if not fields:
        return None
    listen, zone = fields.get("listen"), fields.get("zone")
    if not isinstance(listen, list) or not listen or len(listen) > GATEWAY_ADDRESSES_MAX:
        raise ValidationError(
            f"kvstore.gateway.listen must be a list of 1 to {GATEWAY_ADDRESSES_MAX} addresses"
        )
    if not isinstance(zone, str) or not zone:
        raise ValidationError("kvstore.gateway.zone (the DNS suffix of service names) is required")
    addresses = tuple(map(_listening, listen))
    for each in addresses:
        for other in addresses:
            if each.at.port == other.at.port and each[1:] != other[1:]:
                raise ValidationError(
                    f"kvstore.gateway.listen has conflicting TLS settings for port {each.at.port}"
                )
    without = fields.get("without_cluster", "refuse")
    if without not in ("refuse", "allow"):
        raise ValidationError(
            f"invalid kvstore.gateway.without_cluster {without!r:.100}; expected refuse or allow"
        )
    files = fields.get("files", "")
    if not isinstance(files, str):
        raise ValidationError(
            f"invalid kvstore.gateway.files {files!r:.100}; expected a cluster name"
        )
    suffix = f"lb.{zone.lower().strip('.')}"
    return GatewaySettings(
        addresses,
        parse_host(suffix, Scope(foreign=frozenset((suffix,)))).name,
        fields.get("open") is True,
        without == "allow",
        files,
        trusted_hops=(
            _count(fields, "trusted_hops", TRUSTED_HOPS_MAX) if "trusted_hops" in fields else None
        ),
        takes_proxy_protocol=fields.get("proxy_protocol") is True,
        headers_kib=_count(fields, "headers_kib", HEADERS_KIB_MAX),
        tcp_ports=_port_range(_field(fields, "tcp_ports", dict)),
        published=(
            frozenset(map(_service, _field(fields, "publish", list)))
            if "publish" in fields
            else None
        ),
    )


def _service(text: Any) -> ServiceName:
    namespace, _, service = str(text).partition("/")
    return ServiceName(check_label(namespace, "namespace"), check_label(service, "service"))


def _port_range(fields: Mapping[str, Any]) -> range | None:
    if not fields:
        return None
    return range(_count(fields, "first", PORT_MAX), _count(fields, "last", PORT_MAX) + 1)


def _count(fields: Mapping[str, Any], name: str, maximum: int) -> int:
    found = fields.get(name, 0)
    # Numbers in node metadata are floats.
    if not isinstance(found, int | float) or not 0 <= found <= maximum:
        raise ValidationError(
            f"invalid kvstore.gateway.{name} {found!r:.100}; expected a number from 0 to {maximum}"
        )
    return int(found)


def _listening(fields: Any) -> ListenAddress:
    if not isinstance(fields, Mapping):
        raise ValidationError(
            f"invalid kvstore.gateway.listen entry {fields!r:.100}; expected an object with `at`"
        )
    certificate, key = fields.get("certificate") or "", fields.get("key") or ""
    if (
        not isinstance(certificate, str)
        or not isinstance(key, str)
        or bool(certificate) != bool(key)
    ):
        raise ValidationError(
            "kvstore.gateway.listen: certificate and key must be file paths and must be set "
            "together"
        )
    return ListenAddress(Address.of(fields.get("at")), certificate, key)


_PORT_SUFFIX: Final = re.compile(r":[0-9]+$")
STDOUT: Final = "-"
"""The file name that means standard output."""
SYSTEM_CA_BUNDLE: Final = "/etc/ssl/certs/ca-certificates.crt"


class Dialect(StrEnum):
    """The type of xDS client, which determines the messages that it supports."""

    ENVOY = "envoy"
    GRPC = "grpc"
    GATEWAY = "gateway"
    """An Envoy with external clients, which may use HTTP/2 even if the upstream does not."""


class SpanFormat(StrEnum):
    """A trace export format."""

    OTLP = "otlp"
    ZIPKIN = "zipkin"


class Tracing(NamedTuple):
    """The trace collector and sampling rate."""

    format: SpanFormat
    cluster: str
    """A static bootstrap cluster. Envoy does not export spans to dynamic clusters."""
    sample_percent: float = 100.0


class Upstream(NamedTuple):
    """An upstream host, and the addresses on which the sidecar accepts traffic for it."""

    host: str
    """The host as the application names it, without a port."""
    port: int
    """The destination port that the application uses."""
    listen: tuple[Address, ...]


type Network = ipaddress.IPv4Network | ipaddress.IPv6Network


class InterceptionSettings(NamedTuple):
    """Traffic interception settings of an application."""

    listen: tuple[Address, ...]
    """The addresses to which its connections are redirected."""
    network: str
    """The path of the application's network namespace, or empty if Envoy shares it."""
    virtual: tuple[Network, ...]
    """The ranges of virtual IP addresses that represent hosts."""
    own: tuple[Network, ...]
    """The addresses of the application's host."""


class Inbound(NamedTuple):
    """An inbound port of the application."""

    port: int
    """The port that callers and policies use."""
    listen: Address
    to: Address
    """The address on which the application listens."""
    name: str = ""
    """The port name, from which the protocol is inferred."""


@dataclass(frozen=True, slots=True)
class XdsClient:
    """An xDS client. Equal clients get equal resources."""

    namespace: str = DEFAULT_NAMESPACE
    service: str = ""
    id: str = ""
    """The instance ID."""
    labels: tuple[tuple[str, str], ...] = ()
    """Sorted by name."""
    region: str = ""
    zone: str = ""
    dialect: Dialect = Dialect.ENVOY
    identity: str = ""
    """The directory of its certificates. For gRPC, any non-empty string means that it has
    certificates."""
    authorities: str = SYSTEM_CA_BUNDLE
    """The CA bundle on its host that verifies servers outside the mesh."""
    calls: tuple[Upstream, ...] = ()
    proxy: Address | None = None
    inbound: tuple[Inbound, ...] = ()
    tracing: Tracing | None = None
    access_log: str = ""
    """A file path or `STDOUT`. Empty disables access logging."""
    credentials: str = ""
    """The static SDS cluster that serves certificates by name, or empty if there is none."""
    redirected: InterceptionSettings | None = None
    """None if the application uses the addresses in `calls` or `proxy` instead."""
    reads_reports: bool = False
    """Whether an agent reads its Envoy's connection reports
    (`kvstore.extensions.mesh.policy.reauthorization`)."""
    gateway: GatewaySettings | None = None
    """Set only for gateways."""
    may_read: Callable[[ServiceName], bool] | None = None
    """Returns whether the client may read a service. None allows all."""
    secrets: str = ""
    """The static cluster that serves credentials by namespace. Only gateways have one."""
    key_directory: str | None = None
    """A sidecar's `--credentials`. None if its agent is too old to have that flag."""
    fetches_keys: bool = False
    """Whether its agent fetches the keys at a `jwksUri`. Otherwise Envoy does."""

    @property
    def name(self) -> str:
        """The client's unique name."""
        return f"{self.namespace}/{self.service}/{self.id}"

    @property
    def caller(self) -> Caller:
        """The client's namespace and labels, for matching policies."""
        return Caller(self.namespace, dict(self.labels))


def client_of_node(
    node_id: str,
    metadata: Mapping[str, Any],
    *,
    region: str = "",
    zone: str = "",
    dialect: Dialect = Dialect.ENVOY,
) -> XdsClient:
    """Parses an xDS node whose `metadata` is in JSON form. Raises `ValidationError`."""
    namespace, service, instance = _name(node_id)
    fields = _field(metadata, "kvstore", dict)
    settings = settings_of(_field(fields, "gateway", dict))
    return XdsClient(
        namespace=namespace,
        service=service,
        id=instance,
        labels=_labels(service, fields, GATEWAY_LABELS if settings else {}),
        region=region,
        zone=zone,
        dialect=Dialect.GATEWAY if settings else dialect,
        identity=_field(fields, "identity", str),
        authorities=_field(fields, "authorities", str) or SYSTEM_CA_BUNDLE,
        calls=_calls(_field(fields, "calls", dict), namespace),
        proxy=Address.of(fields["proxy"]) if fields.get("proxy") else None,
        inbound=_inbound(_field(fields, "inbound", dict)),
        tracing=_tracing(_field(fields, "tracing", dict)),
        access_log=_field(fields, "access_log", str),
        credentials=_field(fields, "credentials", str),
        secrets=_field(fields, "secrets", str),
        key_directory=_field(fields, "key_directory", str) if "key_directory" in fields else None,
        fetches_keys=_field(fields, "fetches_keys", bool),
        redirected=_redirected(_field(fields, "redirected", dict)),
        reads_reports=_field(fields, "reads_reports", bool),
        gateway=settings,
    )


def with_announced_upstreams(client: XdsClient, clusters: Iterable[str]) -> XdsClient:
    """Returns the client with the upstreams that it announces by subscribing to clusters such as
    `call|240.240.0.1:8080|payment`. Other names are ignored."""
    if client.redirected is None:
        return client
    found = {(each.host, each.port): each for each in client.calls}
    for name in clusters:
        at, _, host = name.removeprefix(CALL).partition("|")
        if not name.startswith(CALL) or len(found) >= CALLS_MAX:
            continue
        try:
            listen = Address.of(at)
            parse_host(host, Scope(client.namespace))
        except ValidationError:
            continue
        found.setdefault((host, listen.port), Upstream(host, listen.port, (listen,)))
    return client if len(found) == len(client.calls) else replace(client, calls=(*found.values(),))


def _redirected(fields: Mapping[str, Any]) -> InterceptionSettings | None:
    if not fields:
        return None
    try:
        virtual, own = (
            tuple(map(ipaddress.ip_network, _field(fields, name, list)))
            for name in ("virtual", "own")
        )
    except ValueError as error:
        raise ValidationError(f"kvstore.redirected: {error}") from None
    listen = tuple(map(Address.of, _field(fields, "listen", list)))
    if not listen:
        raise ValidationError("kvstore.redirected.listen is required")
    return InterceptionSettings(listen, _field(fields, "network", str), virtual, own)


def _name(node_id: str) -> tuple[str, str, str]:
    """Returns the namespace, service and instance ID. A client without a service is in the default
    namespace."""
    parts = node_id.split("/")
    if len(parts) != 3:
        return DEFAULT_NAMESPACE, "", node_id
    return check_label(parts[0], "namespace"), check_label(parts[1], "service"), parts[2]


def _labels(
    service: str, fields: Mapping[str, Any], defaults: Mapping[str, str]
) -> tuple[tuple[str, str], ...]:
    """Returns the same labels that `workloads.labels_of` returns for the instance."""
    version = _field(fields, "version", str)
    found = {
        **defaults,
        **({"app": service} if service else {}),
        **({"version": version} if version else {}),
        **{str(tag): "true" for tag in _field(fields, "tags", list)},
        **{name: str(value) for name, value in _field(fields, "metadata", dict).items()},
    }
    _check_count("labels", found, LABELS_MAX)
    return tuple(sorted(found.items()))


def _calls(fields: Mapping[str, Any], namespace: str) -> tuple[Upstream, ...]:
    _check_count("calls", fields, CALLS_MAX)
    found = [_upstream(_PORT_SUFFIX.sub("", name), at) for name, at in sorted(fields.items())]
    for each in found:
        parse_host(each.host, Scope(namespace))
    return tuple(found)


def _upstream(host: str, at: Any) -> Upstream:
    if not isinstance(at, Mapping):
        listen = Address.of(at)
        return Upstream(host, listen.port, (listen,))
    found = tuple(map(Address.of, _field(at, "listen", list)))
    port = at.get("port")
    # Numbers in node metadata are floats.
    if not found or not isinstance(port, int | float) or not 0 < port < 65_536:
        raise ValidationError(
            f"invalid kvstore.calls entry {dict(at)!r:.200}; port and listen are required"
        )
    return Upstream(host, int(port), found)


def _inbound(fields: Mapping[str, Any]) -> tuple[Inbound, ...]:
    _check_count("inbound", fields, INBOUND_MAX)
    found = []
    for port, at in fields.items():
        number = port_number(port)
        if not number or not isinstance(at, Mapping):
            raise ValidationError(
                f"invalid kvstore.inbound entry {port!r:.100}; expected a port number with its "
                "addresses"
            )
        listen, to = Address.of(at.get("listen")), Address.of(at.get("to"))
        found.append(Inbound(number, listen, to, _field(at, "name", str)))
    return tuple(sorted(found))


def _tracing(fields: Mapping[str, Any]) -> Tracing | None:
    if not fields:
        return None
    sample = fields.get("sample", 100.0)
    if fields.get("format") not in tuple(SpanFormat) or not isinstance(sample, int | float):
        raise ValidationError(
            f"invalid kvstore.tracing {dict(fields)!r:.200}; format must be otlp or zipkin, and "
            "sample a number"
        )
    return Tracing(SpanFormat(fields["format"]), _field(fields, "cluster", str), float(sample))


def _field(fields: Mapping[str, Any], name: str, kind: type) -> Any:
    found = fields.get(name)
    if found is None:
        return kind()
    if not isinstance(found, kind):
        raise ValidationError(f"invalid node metadata: {name} has the wrong type: {found!r:.100}")
    return found


def _check_count(what: str, fields: Mapping[str, Any], maximum: int) -> None:
    if len(fields) > maximum:
        raise ValidationError(f"node has too many {what}: {len(fields)} (maximum {maximum})")
