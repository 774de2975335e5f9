"""`gateway run`: runs an Envoy edge proxy and the agent that supervises it."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator
from typing import Any

import click

from kvstore.agent.config import (
    AgentConfig,
    ConfigError,
    GatewayConfig,
    ServiceConfig,
    check_label,
    check_seconds,
    default_id,
    detect_local_address,
    parse_flag,
    parse_listen,
    parse_pairs,
)
from kvstore.agent.exits import AgentExit
from kvstore.base.parsing.go_values import BadValueError, parse_size
from kvstore.cli.agent_runner import LOG_LEVEL, config_errors_as_usage, run_agent
from kvstore.cli.context import Session
from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.printers import emit
from kvstore.cli.service_output.arguments import namespace_option
from kvstore.extensions.mesh.agent.addon import envoy_config, envoy_options
from kvstore.extensions.mesh.cli.gateway.group import gateway
from kvstore.extensions.mesh.envoy.limits import HEADERS_KIB_MAX, TRUSTED_HOPS_MAX
from kvstore.extensions.mesh.resources.common_types import GATEWAY_SERVICE

DRAIN_S = 30.0
"""Default drain time on shutdown."""

_ANY_ADDRESS = ("0.0.0.0", "::")
_TCP_PORTS = "20000-20999"


@gateway.command(
    usage_exit_code=AgentExit.USAGE,
    examples=(
        "kvstore gateway run --listen 0.0.0.0:8080 --publish payment",
        "kvstore gateway run --listen 0.0.0.0:8443 --tls-cert cert.pem --tls-key key.pem",
        "kvstore gateway run --listen 127.0.0.1:8080 --open",
    ),
)
@click.option(
    "--listen",
    multiple=True,
    metavar="HOST:PORT",
    help="Address to listen on (repeatable). Uses TLS if --tls-cert is set, unless prefixed with "
    "http://.",
)
@click.option(
    "--tls-cert",
    default="",
    metavar="FILE",
    help="Server certificate (PEM). Reloaded when the file changes.",
)
@click.option(
    "--tls-key",
    default="",
    metavar="FILE",
    help="Private key for --tls-cert. Reloaded when the file changes.",
)
@click.option(
    "--credentials",
    default="",
    metavar="DIR",
    help="Directory of certificates and CA bundles, laid out as NAMESPACE/NAME/tls.crt, tls.key "
    "and ca.crt.",
)
@click.option(
    "--publish",
    multiple=True,
    metavar="SERVICE",
    help="Serve a service, such as payment or payment.shop, as SERVICE.lb.kv.local, unless a "
    "Gateway resource routes to it (repeatable).",
)
@click.option(
    "--publish-all",
    is_flag=True,
    help="Serve every service as SERVICE.lb.kv.local, except those that a Gateway resource routes "
    "to.",
)
@click.option(
    "--open",
    "is_open",
    is_flag=True,
    help="Do not require API keys. Implies --publish-all unless --publish is set.",
)
@click.option(
    "--trust-namespace",
    "trusted_namespaces",
    multiple=True,
    metavar="NAMESPACE",
    help="Let another namespace use loopback addresses and host names without mutual TLS, and so "
    "reach every port on this host (repeatable). Use '*' for all.  [default: none, or all if the "
    "gateway has no user, token or client certificate]",
)
@click.option(
    "--failure-mode",
    type=click.Choice(("deny", "allow")),
    default="deny",
    show_default=True,
    help="Whether to deny or allow requests when no member is available to verify their API key.",
)
@namespace_option(help_text="Namespace to register the gateway in, whose Gateways it serves.")
@click.option(
    "--id", default="", help="Instance ID.  [default: derived from the host name and port]"
)
@click.option(
    "--address",
    default="",
    help="Address to advertise.  [default: the listen address, or the local address used to reach "
    "the cluster]",
)
@click.option("--zone", default="", help="Availability zone, such as eu-1a.")
@click.option("--region", default="", help="Region, such as eu-1.")
@click.option(
    "--label",
    "labels",
    multiple=True,
    metavar="KEY=VALUE",
    help="Label for Gateway resources to select (repeatable), in addition to istio=ingressgateway.",
)
@click.option(
    "--gateway",
    "dedicated_to",
    default=None,
    metavar="[NAMESPACE/]NAME",
    help="Serve only this Gateway of the Gateway API. [default: all Gateways]",
)
@click.option(
    "--dns-zone",
    default="kv.local",
    show_default=True,
    help="The cluster's DNS zone, used in host names such as payment.lb.kv.local.",
)
@click.option(
    "--tcp-ports",
    default=None,
    metavar="FROM-TO",
    help="Port range for non-HTTP services, one port per service. API keys are not checked on "
    f"these ports.  [default with --open: {_TCP_PORTS}]",
)
@click.option(
    "--drain",
    default=f"{DRAIN_S:g}s",
    show_default=True,
    help="Maximum time to drain connections on shutdown.",
)
@click.option(
    "--trusted-hops",
    type=click.IntRange(0, TRUSTED_HOPS_MAX),
    default=None,
    metavar="NUMBER",
    help="Number of proxies in front of the gateway whose x-forwarded-for and x-forwarded-proto "
    "headers are trusted.  [default: from the mesh settings, or 0]",
)
@click.option(
    "--proxy-protocol",
    is_flag=True,
    help="Require a PROXY protocol header on every connection.",
)
@click.option(
    "--max-headers",
    default="60KiB",
    show_default=True,
    metavar="SIZE",
    help="Maximum size of a request's headers, up to 1MiB.",
)
@click.option("--envoy", default="", metavar="FILE", help="Path to the Envoy binary.")
@envoy_options()
@click.option(
    "--access-log",
    default="",
    metavar="FILE",
    help="Write a JSON access log to FILE, or to standard output if FILE is -.",
)
@click.option(
    "--trace-to",
    default="",
    metavar="URL",
    help="Trace collector, such as http://HOST:4317 (OTLP) or http://HOST:9411/api/v2/spans "
    "(Zipkin).",
)
@click.option(
    "--trace-sample",
    type=click.FloatRange(0, 100),
    default=100.0,
    show_default=True,
    metavar="PERCENT",
    help="Percentage of requests to trace.",
)
@click.option(
    "--metrics-listen",
    default="",
    metavar="IP:PORT",
    help="Serve Prometheus request metrics at /metrics on this address.",
)
@LOG_LEVEL
@click.pass_obj
def run(session: Session, /, **options: Any) -> None:
    """Run an API gateway that routes external requests to healthy service instances.

    A gateway is an Envoy configured by the cluster, and registers as an instance of the service
    `gateway`. Run several to share the load. On SIGTERM, it deregisters, drains its connections and
    exits.
    """
    with config_errors_as_usage():
        config = _config(options, session)
    with importing_grpc():
        from kvstore.agent.agent import Agent
        from kvstore.extensions.mesh.agent.envoy.access_log import STDOUT, resolve_log_path

    def on_ready() -> None:
        if session.output_format != "simple":
            return
        if resolve_log_path(options["access_log"]) == STDOUT:
            click.echo("\n".join(_startup_message(config)), err=True)
        else:
            emit(_startup_message(config))

    agent = AgentConfig(services=(config,), metrics_listen=options["metrics_listen"])
    level = options["log_level"]
    sys.exit(run_agent(session, {}, level, lambda client: Agent(agent, client, on_ready).run()))


def _config(options: dict[str, Any], session: Session) -> ServiceConfig:
    from kvstore.extensions.mesh.agent.envoy.tracing import parse_collector
    from kvstore.extensions.mesh.agent.gateway.addresses import (
        parse_addresses,
        parse_range,
        port_names,
    )
    from kvstore.extensions.mesh.agent.gateway.certificate import read_pair

    # Validate the flags that click's types do not fully check.
    certificate, key = options["tls_cert"], options["tls_key"]
    if bool(certificate) != bool(key):
        raise ConfigError("--tls-cert and --tls-key must be set together")
    if certificate:
        parse_flag("--tls-cert", read_pair, certificate, key)
    listen = parse_flag(
        "--listen", parse_addresses, options["listen"], has_certificate=bool(certificate)
    )
    if options["trace_to"]:
        parse_flag("--trace-to", parse_collector, options["trace_to"])
    if options["metrics_listen"]:
        parse_flag("--metrics-listen", parse_listen, options["metrics_listen"])
    # Determine the listen addresses and the address to register.
    ports = port_names(listen)
    tcp_ports = options["tcp_ports"]
    if tcp_ports is None:
        tcp_ports = _TCP_PORTS if options["is_open"] else ""
    ips = [each.ip for each in listen]
    listen_ip = "" if any(each in _ANY_ADDRESS for each in ips) else ips[0]
    gateway_config = GatewayConfig(
        listen=listen,
        certificate=certificate,
        key=key,
        is_open=options["is_open"],
        allows_without_cluster=options["failure_mode"] == "allow",
        dns_zone=options["dns_zone"].strip().strip(".").lower(),
        published=_published(options),
        trusted_namespaces=_trusted_namespaces(options["trusted_namespaces"], session),
        tcp_ports=parse_flag("--tcp-ports", parse_range, tcp_ports),
        envoy=options["envoy"],
        trace_to=options["trace_to"],
        trace_sample=options["trace_sample"],
        access_log=options["access_log"],
        credentials=options["credentials"],
        share=envoy_config(options),
        trusted_hops=options["trusted_hops"],
        takes_proxy_protocol=options["proxy_protocol"],
        headers_kib=_headers_kib(options["max_headers"]),
    )
    return ServiceConfig(
        service=GATEWAY_SERVICE,
        ports=ports,
        namespace=parse_flag("--namespace", check_label, options["namespace"]),
        id=options["id"] or default_id(GATEWAY_SERVICE, socket.gethostname(), listen[0].port),
        is_id_derived=not options["id"],
        address=options["address"] or listen_ip or detect_local_address(session.endpoints),
        zone=options["zone"],
        region=options["region"],
        metadata=_labels(options),
        drain_s=parse_flag("--drain", check_seconds, options["drain"]),
        edge=gateway_config,
    )


def _published(options: dict[str, Any]) -> tuple[str, ...] | None:
    """Returns the services that get a built-in host name, or None for all."""
    if not options["publish"]:
        return None if options["publish_all"] or options["is_open"] else ()
    if options["publish_all"]:
        raise ConfigError("--publish cannot be combined with --publish-all; set only one")
    services = []
    for name in options["publish"]:
        service, dot, namespace = name.partition(".")
        parts = (namespace if dot else options["namespace"], service)
        services.append("/".join(parse_flag("--publish", check_label, part) for part in parts))
    return tuple(services)


def _trusted_namespaces(names: tuple[str, ...], session: Session) -> tuple[str, ...] | None:
    """Returns the other namespaces that the gateway trusts, or None for all."""
    # Without authentication, every client can register instances in the gateway's own namespace.
    if "*" in names or not (names or session.has_credentials or session.tls["cert"]):
        return None
    return tuple(parse_flag("--trust-namespace", check_label, each) for each in names)


def _labels(options: dict[str, Any]) -> dict[str, str]:
    from kvstore.extensions.mesh.policy.gateway_selection import DEDICATED_LABEL

    labels: dict[str, str] = parse_flag("--label", parse_pairs, options["labels"])
    if options["dedicated_to"] is not None:
        namespace, slash, name = options["dedicated_to"].rpartition("/")
        for part in name.split("."):
            parse_flag("--gateway", check_label, part)
        namespace = (
            parse_flag("--gateway", check_label, namespace) if slash else options["namespace"]
        )
        labels[DEDICATED_LABEL] = f"{namespace}/{name}"
    return labels


def _headers_kib(text: str) -> int:
    try:
        size = parse_size(text)
    except BadValueError as error:
        raise ConfigError(f"--max-headers: {error}") from None
    if not 1024 <= size <= HEADERS_KIB_MAX * 1024:
        raise ConfigError(f"--max-headers: {text} is not between 1KiB and 1MiB")
    return size // 1024


def _startup_message(config: ServiceConfig) -> Iterator[str]:
    """Yields the startup message: the gateway's URL and example commands."""
    from kvstore.extensions.mesh.agent.envoy.addresses import format_address
    from kvstore.extensions.mesh.agent.gateway.addresses import url

    gateway_config = config.edge
    assert gateway_config is not None
    first = gateway_config.listen[0]
    ip = config.address if first.ip in _ANY_ADDRESS else first.ip
    host = f"SERVICE.lb.{gateway_config.dns_zone}"
    key_policy = "does not require an API key" if gateway_config.is_open else "requires an API key"
    base_url = url(first, f"[{ip}]" if ":" in ip else ip)
    status = f"The gateway is listening on {base_url} and {key_policy}."
    if gateway_config.published == ():
        yield f"{status} It serves the hosts of Gateway resources."
        yield f"To serve a service as {host}, start it with --publish SERVICE."
        return
    yield f"{status} To send a request to a service:"
    yield ""
    key = ""
    if not gateway_config.is_open:
        yield "  kvstore gateway plan set gold --per-minute 1000"
        yield "  kvstore gateway key create alice --plan gold"
        key = " -H 'x-api-key: KEY'"
    if first.is_secure:
        target = format_address(ip, first.port)
        yield f"  curl{key} --connect-to ::{target} https://{host}/"
    else:
        yield f"  curl{key} -H 'host: {host}' {base_url}"
    yield ""
