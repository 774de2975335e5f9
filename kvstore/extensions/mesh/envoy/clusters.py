"""Builds Envoy clusters (CDS)."""

from __future__ import annotations

from typing import Final

from envoy.config.cluster.v3.cluster_pb2 import Cluster
from envoy.config.core.v3.base_pb2 import TransportSocket
from envoy.config.core.v3.protocol_pb2 import Http2ProtocolOptions
from envoy.config.endpoint.v3.endpoint_components_pb2 import LbEndpoint, LocalityLbEndpoints
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.extensions.clusters.common.dns.v3.dns_pb2 import DnsLookupFamily
from envoy.extensions.clusters.dns.v3.dns_cluster_pb2 import DnsCluster
from envoy.extensions.clusters.dynamic_forward_proxy.v3.cluster_pb2 import ClusterConfig
from envoy.extensions.network.dns_resolver.cares.v3.cares_dns_resolver_pb2 import (
    CaresDnsResolverConfig,
)
from envoy.extensions.upstreams.http.v3.http_protocol_options_pb2 import HttpProtocolOptions

from kvstore.extensions.mesh.credentials import Credential
from kvstore.extensions.mesh.envoy.backends import Backend, Port, is_from_other_namespace
from kvstore.extensions.mesh.envoy.endpoints import IN_MESH
from kvstore.extensions.mesh.envoy.filters import DNS_CACHE
from kvstore.extensions.mesh.envoy.gateway.untrusted import LOCAL_MARK, is_untrusted
from kvstore.extensions.mesh.envoy.limits import CONNECT_TIMEOUT_MS
from kvstore.extensions.mesh.envoy.messages import ADS, duration, packed, socket_address, struct
from kvstore.extensions.mesh.envoy.names import PASSTHROUGH, ClusterName, stat_name
from kvstore.extensions.mesh.envoy.node_metadata import Address, Inbound, XdsClient
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.envoy.tls import custom_tls, plaintext, upstream_mutual_tls
from kvstore.extensions.mesh.envoy.tokens import KeyServer
from kvstore.extensions.mesh.envoy.traffic_policy import (
    balance,
    circuit_breakers,
    connection_options,
    downstream_protocol,
    error_statuses,
    hash_policy,
    http_options,
    outlier_detection,
    panic_threshold,
)
from kvstore.extensions.mesh.names import identity_of
from kvstore.extensions.mesh.resources.common_types import Protocol, protocol_of
from kvstore.extensions.mesh.resources.registry_entries import Resolution
from kvstore.extensions.mesh.resources.traffic import (
    ClientTls,
    ClientTlsMode,
    ConnectionPool,
    LoadBalancer,
    TrafficPolicy,
)

DNS_REFRESH_MS: Final = 5_000
"""The interval between lookups of a name that has failed or has no TTL. Others follow their TTL."""

_CUSTOM_TLS_MODES: Final = (ClientTlsMode.SIMPLE, ClientTlsMode.MUTUAL)
_MUTUAL_TLS_MATCH: Final = struct(IN_MESH)
_LOCAL_MATCH: Final = struct(LOCAL_MARK)
_ANY: Final = struct({})
_RESOLVER: Final = packed(
    CaresDnsResolverConfig(query_timeout_seconds={"value": 1}, query_tries={"value": 2})
)
"""Envoy requests no cluster during another's first lookup, which must therefore end well within
`ON_DEMAND_MS`."""
_PLAINTEXT: Final = plaintext()
_HTTP_OPTIONS: Final = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"


def outbound_cluster(
    context: TranslationContext,
    name: str,
    cluster_name: ClusterName,
    backend: Backend,
    looked_up: ClusterLoadAssignment | None,
    certificate: Credential | None = None,
) -> Cluster:
    """Builds the cluster for a host's instances. `cluster_name` names its endpoints, and
    `looked_up` contains those that Envoy must resolve through DNS. `certificate` is a Gateway's
    client certificate."""
    policy = context.policy(backend.host, cluster_name.subset, backend.port.number)
    pool = policy.connection_pool or ConnectionPool()
    cluster = Cluster(
        name=name,
        alt_stat_name=stat_name(cluster_name),
        connect_timeout=duration(pool.tcp.connect_timeout_ms),
        circuit_breakers=circuit_breakers(pool, policy.retry_budget),
        common_lb_config=Cluster.CommonLbConfig(
            healthy_panic_threshold=panic_threshold(policy.outlier_detection)
        ),
    )
    balance(cluster, policy.load_balancer or LoadBalancer())
    if policy.tls and _lacks_certificate(policy.tls, context.client, certificate):
        # Without the certificate, leave the cluster empty rather than fall back to plaintext.
        cluster.type = Cluster.STATIC
        return cluster
    if is_untrusted(context, backend):
        if backend.lookup is Resolution.DYNAMIC_DNS:
            cluster.type = Cluster.STATIC  # the request would choose the host name
            return cluster
        if context.client.identity:
            mutual = _mutual_tls(context, cluster_name, backend)
            cluster.transport_socket_matches.add(
                name="local", match=_LOCAL_MATCH, transport_socket=mutual
            )
    _find(cluster, cluster_name, backend.lookup, looked_up)
    if pool.tcp.tcp_keepalive:
        cluster.upstream_connection_options.CopyFrom(connection_options(pool.tcp.tcp_keepalive))
    if policy.outlier_detection:
        cluster.outlier_detection.CopyFrom(outlier_detection(policy.outlier_detection))
    _encrypt(cluster, context, cluster_name, backend, policy.tls, certificate)
    if backend.port.protocol.is_http:
        options = _http_options(context, backend, policy)
        cluster.typed_extension_protocol_options[_HTTP_OPTIONS].CopyFrom(packed(options))
    return cluster


# ---- service discovery --------------------------------------------------------------------------


def _find(
    cluster: Cluster,
    cluster_name: ClusterName,
    lookup: Resolution,
    looked_up: ClusterLoadAssignment | None,
) -> None:
    if lookup is Resolution.DYNAMIC_DNS:
        _find_by_request(cluster)
    elif looked_up is None:
        cluster.type = Cluster.EDS
        cluster.eds_cluster_config.eds_config.CopyFrom(ADS)
        cluster.eds_cluster_config.service_name = str(cluster_name)
    else:
        _look_up(cluster, lookup, looked_up)


def _look_up(cluster: Cluster, lookup: Resolution, names: ClusterLoadAssignment) -> None:
    # Envoy rejects a round-robin cluster that has no name to look up.
    is_round_robin = lookup is Resolution.DNS_ROUND_ROBIN and bool(names.endpoints)
    config = DnsCluster(
        dns_refresh_rate=duration(DNS_REFRESH_MS),
        respect_dns_ttl=True,
        dns_lookup_family=DnsLookupFamily.V4_PREFERRED,
        all_addresses_in_single_endpoint=is_round_robin,
        typed_dns_resolver_config={
            "name": "envoy.network.dns_resolver.cares",
            "typed_config": _RESOLVER,
        },
    )
    cluster.cluster_type.name = "envoy.clusters.dns"
    cluster.cluster_type.typed_config.CopyFrom(packed(config))
    cluster.load_assignment.CopyFrom(names)


def _find_by_request(cluster: Cluster) -> None:
    cluster.lb_policy = Cluster.CLUSTER_PROVIDED
    cluster.cluster_type.name = "envoy.clusters.dynamic_forward_proxy"
    # Without this, Envoy requires automatic SNI in the HTTP options, even for plaintext. TLS is
    # configured by the DestinationRule.
    config = ClusterConfig(dns_cache_config=DNS_CACHE, allow_insecure_cluster_options=True)
    cluster.cluster_type.typed_config.CopyFrom(packed(config))


# ---- protocol options ---------------------------------------------------------------------------


def _http_options(
    context: TranslationContext, backend: Backend, policy: TrafficPolicy
) -> HttpProtocolOptions:
    options = http_options(backend.port, policy.connection_pool or ConnectionPool())
    hashed = policy.load_balancer and policy.load_balancer.consistent_hash
    if hashed:
        # Routes also get this policy, because Envoy before 1.40 reads it only there.
        options.hash_policy.append(hash_policy(hashed, context.client))
    outliers = policy.outlier_detection
    if outliers and outliers.outlier_detection_http_error_codes:
        codes = outliers.outlier_detection_http_error_codes
        options.outlier_detection.CopyFrom(error_statuses(codes))
    tls = policy.tls
    if tls and tls.mode in _CUSTOM_TLS_MODES and not tls.sni:
        options.upstream_http_protocol_options.auto_sni = True
        checks_host = not (tls.insecure_skip_verify or _names(backend, tls))
        options.upstream_http_protocol_options.auto_san_validation = checks_host
    return options


# ---- TLS ----------------------------------------------------------------------------------------


def _encrypt(
    cluster: Cluster,
    context: TranslationContext,
    cluster_name: ClusterName,
    backend: Backend,
    tls: ClientTls | None,
    certificate: Credential | None,
) -> None:
    if tls and tls.mode in _CUSTOM_TLS_MODES:
        is_http = backend.port.protocol.is_http
        # Without `sni`, an HTTP request supplies the name to verify (`auto_san_validation`). For
        # TCP, only the destination host is known.
        defaults = (tls.sni, "" if is_http else backend.host.name)
        names = _names(backend, tls) or tuple(dict.fromkeys(filter(None, defaults)))
        sni = tls.sni or ("" if is_http else backend.host.name)
        protocols = ("h2",) if backend.port.protocol.is_http2 else ("http/1.1",) if is_http else ()
        cluster.transport_socket.CopyFrom(
            custom_tls(tls, names, sni, protocols, context.client, certificate)
        )
        return
    if tls and tls.mode is ClientTlsMode.DISABLE:
        return
    accounts = backend.identities(*context.push.policies.domains)
    mutual = _mutual_tls(context, cluster_name, backend)
    if tls:
        cluster.transport_socket.CopyFrom(mutual)
    elif accounts and context.client.identity and not (backend.entry and backend.entry.is_external):
        # Only the endpoints' metadata depends on PeerAuthentications. When a cluster changes, Envoy
        # resets the calls to it that its own filters have in flight, such as authorization checks.
        cluster.transport_socket_matches.add(
            name="mutual-tls", match=_MUTUAL_TLS_MATCH, transport_socket=mutual
        )
        cluster.transport_socket_matches.add(name="plain", match=_ANY, transport_socket=_PLAINTEXT)


def _mutual_tls(
    context: TranslationContext, cluster_name: ClusterName, backend: Backend
) -> TransportSocket:
    """Returns the transport that accepts the identities of the backend's endpoints."""
    accounts = backend.identities(*context.push.policies.domains)
    sni = f"outbound_.{cluster_name.port}_.{cluster_name.subset}_.{cluster_name.host}"
    accepted = accounts or _default_identities(context, backend)
    return upstream_mutual_tls(context.client.identity, accepted, sni)


def _default_identities(context: TranslationContext, backend: Backend) -> list[str]:
    """Returns the identities to accept from endpoints that declare none. An empty list accepts all.

    Another namespace could otherwise direct the caller, with its identity, to any sidecar.
    """
    policies = context.push.policies
    service = policies.ownership.service_of(backend.host)
    if service is None or not is_from_other_namespace(context, backend):
        return []
    return [identity_of(service, domain) for domain in policies.domains]


def _lacks_certificate(tls: ClientTls, client: XdsClient, certificate: Credential | None) -> bool:
    """Returns whether the caller lacks the required certificate or CA bundle."""
    if tls.mode is ClientTlsMode.ISTIO_MUTUAL:
        return not client.identity
    if tls.mode not in _CUSTOM_TLS_MODES:
        certificate = None
    if tls.is_unresolved or (certificate and not certificate.name):
        return True
    if client.secrets:
        return False
    own, root = tls.client_credential, client.key_directory
    if own and root is not None and not own.may_use_files(root):
        return True
    is_unknown = bool(tls.ca_credential_name) and not client.credentials
    return bool(tls.credential_name or certificate) or is_unknown


def _names(backend: Backend, tls: ClientTls) -> tuple[str, ...]:
    """Returns the configured subject alternative names, if any."""
    return tls.subject_alt_names or (backend.entry.subject_alt_names if backend.entry else ())


def inbound_cluster(name: str, inbound: Inbound) -> Cluster:
    """Builds the cluster for the local application."""
    cluster = Cluster(
        name=name,
        type=Cluster.STATIC,
        connect_timeout=duration(CONNECT_TIMEOUT_MS),
        circuit_breakers=circuit_breakers(ConnectionPool()),
        load_assignment=_single_endpoint(name, inbound.to),
    )
    options = downstream_protocol(Http2ProtocolOptions())
    if protocol_of(inbound.name) is Protocol.GRPC_WEB:
        # Browsers may use HTTP/1.1, but gRPC requires HTTP/2.
        options = http_options(
            Port(inbound.port, Protocol.GRPC_WEB, is_declared=True), ConnectionPool()
        )
    cluster.typed_extension_protocol_options[_HTTP_OPTIONS].CopyFrom(packed(options))
    return cluster


def key_cluster(name: str, server: KeyServer, client: XdsClient) -> Cluster:
    """Builds the cluster for a JWKS server."""
    cluster = Cluster(name=name, connect_timeout=duration(CONNECT_TIMEOUT_MS))
    _look_up(cluster, Resolution.DNS, _single_endpoint(name, Address(server.host, server.port)))
    if server.scheme == "https":
        names = (server.host,)
        secure = custom_tls(ClientTls(ClientTlsMode.SIMPLE), names, server.host, (), client)
        cluster.transport_socket.CopyFrom(secure)
    return cluster


def _single_endpoint(name: str, address: Address) -> ClusterLoadAssignment:
    endpoint = LbEndpoint(endpoint={"address": socket_address(address)})
    return ClusterLoadAssignment(
        cluster_name=name, endpoints=[LocalityLbEndpoints(lb_endpoints=[endpoint])]
    )


def passthrough_cluster() -> Cluster:
    """Builds the dynamic forward proxy cluster for hosts outside the mesh."""
    cluster = Cluster(
        name=PASSTHROUGH,
        connect_timeout=duration(CONNECT_TIMEOUT_MS),
        circuit_breakers=circuit_breakers(ConnectionPool()),
    )
    _find_by_request(cluster)
    return cluster
