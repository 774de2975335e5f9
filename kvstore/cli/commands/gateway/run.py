"""`gateway run`: runs an Envoy at the edge, and the agent that looks after it."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator
from typing import Any

import click

from kvstore.agent.config import (
    AgentConfig,
    BadConfig,
    EdgeConfig,
    ServiceConfig,
    check_label,
    check_seconds,
    default_id,
    parse_listen,
    parse_pairs,
)
from kvstore.agent.exits import AgentExit
from kvstore.base.values import BadValueError, parse_size
from kvstore.cli.agents import (
    LOG_LEVEL,
    envoy_config,
    envoy_options,
    named,
    own_address,
    refusing,
    run_agent,
)
from kvstore.cli.commands.gateway.group import gateway
from kvstore.cli.context import Session
from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.printers import emit
from kvstore.cli.services.arguments import namespace_option
from kvstore.mesh.envoy.limits import HEADERS_KIB_MAX, TRUSTED_HOPS_MAX

__all__ = ("run",)

_SERVICE = "gateway"
_ANY_ADDRESS = ("0.0.0.0", "::")
_TCP_PORTS = "20000-20999"


@gateway.command(
    usage_exit_code=AgentExit.USAGE,
    examples=(
        "kvstore gateway run --listen 0.0.0.0:8080",
        "kvstore gateway run --listen 0.0.0.0:8443 --tls-cert cert.pem --tls-key key.pem",
        "kvstore gateway run --listen 127.0.0.1:8080 --open",
    ),
)
@click.option(
    "--listen",
    multiple=True,
    metavar="HOST:PORT",
    help="Where callers come in (repeat); with --tls-cert encrypted, unless it begins with http://.",
)
@click.option("--tls-cert", default="", metavar="FILE", help="What callers see: PEM.")
@click.option("--tls-key", default="", metavar="FILE", help="Its key. Both are followed.")
@click.option(
    "--credentials",
    default="",
    metavar="DIR",
    help="Certificates and CA bundles, as NAMESPACE/NAME/tls.crt, tls.key, ca.crt.",
)
@click.option("--open", "is_open", is_flag=True, help="Ask nobody for a key.")
@click.option(
    "--without-cluster",
    type=click.Choice(("refuse", "allow")),
    default="refuse",
    show_default=True,
    help="What calls meet while no member can say whether their key is good.",
)
@namespace_option(what="Namespace in which the gateway is registered.")
@click.option("--id", default="", help="Of this instance; default: host and port.")
@click.option("--address", default="", help="Where callers reach it; default: from the endpoints.")
@click.option("--zone", default="", help="Where it runs, such as eu-1a.")
@click.option("--region", default="", help="Where it runs, such as eu-1.")
@click.option(
    "--label",
    "labels",
    multiple=True,
    metavar="NAME=TEXT",
    help="By which Gateway documents select it (repeat), beside istio=ingressgateway.",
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
    help="That of the members: services are called as payment.lb.kv.local.",
)
@click.option(
    "--tcp-ports",
    default=None,
    metavar="FROM-TO",
    help="For services that speak no HTTP, one each; nobody is asked for a key there. "
    f"[with --open: {_TCP_PORTS}]",
)
@click.option(
    "--drain", default="30s", show_default=True, help="To wait for callers at its end, at most."
)
@click.option(
    "--trusted-hops",
    type=click.IntRange(0, TRUSTED_HOPS_MAX),
    default=None,
    metavar="NUMBER",
    help="Proxies in front of it that say who calls: x-forwarded-for, x-forwarded-proto. "
    "[default: as the mesh's settings say, or 0]",
)
@click.option(
    "--proxy-protocol",
    is_flag=True,
    help="Every connection begins with the line by which a load balancer says who calls.",
)
@click.option(
    "--max-headers",
    default="60KiB",
    show_default=True,
    metavar="SIZE",
    help="The headers of a request may be so large, up to 1MiB.",
)
@click.option("--envoy", default="", metavar="FILE", help="Envoy's program.")
@envoy_options()
@click.option(
    "--access-log",
    default="",
    metavar="FILE",
    help="A line of JSON for each request; - is standard output.",
)
@click.option(
    "--trace-to",
    default="",
    metavar="URL",
    help="Where spans go: http://HOST:4317 (OTLP), http://HOST:9411/api/v2/spans.",
)
@click.option(
    "--trace-sample",
    type=click.FloatRange(0, 100),
    default=100.0,
    show_default=True,
    metavar="PERCENT",
    help="Of how many requests.",
)
@click.option(
    "--metrics-listen",
    default="",
    metavar="IP:PORT",
    help="/metrics for Prometheus there: who is called, how often, how slow.",
)
@LOG_LEVEL
@click.pass_obj
def run(session: Session, /, **given: Any) -> None:
    """Take calls from outside, and send each to a healthy instance of its service.

    Several gateways share the load: start as many as you like. Each is an Envoy, which the cluster
    steers, and is registered as an instance of the service `gateway`. On SIGTERM it is deregistered
    first, and ends when its callers have gone.
    """
    with refusing():
        config = _config(given, session)
    with importing_grpc():
        from kvstore.agent.agent import Agent
        from kvstore.agent.envoy.access_log import STDOUT, place_of_log

    def opened() -> None:
        if session.form != "simple":
            return
        if place_of_log(given["access_log"]) == STDOUT:
            click.echo("\n".join(_guide(config)), err=True)
        else:
            emit(_guide(config))

    agent = AgentConfig(services=(config,), metrics_listen=given["metrics_listen"])
    level = given["log_level"]
    sys.exit(run_agent(session, {}, level, lambda client: Agent(agent, client, opened).run()))


def _config(given: dict[str, Any], session: Session) -> ServiceConfig:
    from kvstore.agent.envoy.spans import parse_collector
    from kvstore.agent.gateway.addresses import parse_addresses, parse_range, port_names
    from kvstore.agent.gateway.certificate import read_pair

    # Check each flag that needs more than its own type.
    certificate, key = given["tls_cert"], given["tls_key"]
    if bool(certificate) != bool(key):
        raise BadConfig("--tls-cert and --tls-key go together: a certificate and its key")
    if certificate:
        named("--tls-cert", read_pair, certificate, key)
    listen = named("--listen", parse_addresses, given["listen"], has_certificate=bool(certificate))
    if given["trace_to"]:
        named("--trace-to", parse_collector, given["trace_to"])
    if given["metrics_listen"]:
        named("--metrics-listen", parse_listen, given["metrics_listen"])
    # Find out at which addresses the gateway listens, and under which one it is registered.
    ports = port_names(listen)
    tcp_ports = given["tcp_ports"]
    if tcp_ports is None:
        tcp_ports = _TCP_PORTS if given["is_open"] else ""
    ips = [each.ip for each in listen]
    own = "" if any(each in _ANY_ADDRESS for each in ips) else ips[0]
    edge = EdgeConfig(
        listen=listen,
        certificate=certificate,
        key=key,
        is_open=given["is_open"],
        allows_without_cluster=given["without_cluster"] == "allow",
        dns_zone=given["dns_zone"].strip().strip(".").lower(),
        tcp_ports=named("--tcp-ports", parse_range, tcp_ports),
        envoy=given["envoy"],
        trace_to=given["trace_to"],
        trace_sample=given["trace_sample"],
        access_log=given["access_log"],
        credentials=given["credentials"],
        share=envoy_config(given),
        trusted_hops=given["trusted_hops"],
        takes_proxy_protocol=given["proxy_protocol"],
        headers_kib=_headers_kib(given["max_headers"]),
    )
    return ServiceConfig(
        service=_SERVICE,
        ports=ports,
        namespace=named("--namespace", check_label, given["namespace"]),
        id=given["id"] or default_id(_SERVICE, socket.gethostname(), listen[0].port),
        is_id_derived=not given["id"],
        address=given["address"] or own or own_address(session.endpoints),
        zone=given["zone"],
        region=given["region"],
        metadata=_labels(given),
        drain_s=named("--drain", check_seconds, given["drain"]),
        edge=edge,
    )


def _labels(given: dict[str, Any]) -> dict[str, str]:
    from kvstore.mesh.gateway_selection import DEDICATED_LABEL

    labels: dict[str, str] = named("--label", parse_pairs, given["labels"])
    if given["dedicated_to"] is not None:
        namespace, slash, name = given["dedicated_to"].rpartition("/")
        for part in name.split("."):
            named("--gateway", check_label, part)
        namespace = named("--gateway", check_label, namespace) if slash else given["namespace"]
        labels[DEDICATED_LABEL] = f"{namespace}/{name}"
    return labels


def _headers_kib(text: str) -> int:
    try:
        size = parse_size(text)
    except BadValueError as error:
        raise BadConfig(f"--max-headers: {error}") from None
    if not 1024 <= size <= HEADERS_KIB_MAX * 1024:
        raise BadConfig(f"--max-headers: {text} is not between 1KiB and 1MiB")
    return size // 1024


def _guide(config: ServiceConfig) -> Iterator[str]:
    """Says where calls come in, and what to type next."""
    from kvstore.agent.envoy.addresses import spelled
    from kvstore.agent.gateway.addresses import url

    edge = config.edge
    assert edge is not None
    first = edge.listen[0]
    ip = config.address if first.ip in _ANY_ADDRESS else first.ip
    host = f"SERVICE.lb.{edge.dns_zone}"
    asks = "asks nobody for a key" if edge.is_open else "asks each caller for a key"
    where = url(first, f"[{ip}]" if ":" in ip else ip)
    yield f"The gateway takes calls at {where} and {asks}. To call one of your services:"
    yield ""
    key = ""
    if not edge.is_open:
        yield "  kvstore gateway plan set gold --per-minute 1000"
        yield "  kvstore gateway key create alice --plan gold"
        key = " -H 'x-api-key: KEY'"
    if first.is_secure:
        at = spelled(ip, first.port)
        yield f"  curl{key} --connect-to ::{at} https://{host}/"
    else:
        yield f"  curl{key} -H 'host: {host}' {where}"
    yield ""
