"""A gateway: an edge Envoy that is configured by the cluster and discovered through DNS.

open   reserves addresses, loads certificates and starts Envoy;
       the agent then registers the service `gateway`
drain  after deregistration, makes clients reconnect and waits for in-flight requests
close  stops Envoy
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from kvstore.agent import limits as agent_limits
from kvstore.agent.config import ConfigError, ServiceConfig
from kvstore.agent.exits import AgentExit, StartError
from kvstore.client.aio import AsyncClient
from kvstore.extensions.mesh.agent.envoy.addresses import format_address
from kvstore.extensions.mesh.agent.envoy.admin import Admin, AdminError
from kvstore.extensions.mesh.agent.envoy.binary import find_envoy
from kvstore.extensions.mesh.agent.envoy.check import READY, EnvoyCheck, EnvoyState, ReportState
from kvstore.extensions.mesh.agent.envoy.members import system_ca_bundle
from kvstore.extensions.mesh.agent.envoy.proxied_instance import UpdateRegistration
from kvstore.extensions.mesh.agent.envoy.proxy import Proxy
from kvstore.extensions.mesh.agent.gateway.addresses import reserve
from kvstore.extensions.mesh.agent.gateway.bootstrap import bootstrap, labels_of
from kvstore.extensions.mesh.agent.gateway.certificate import Certificate
from kvstore.extensions.mesh.agent.gateway.credentials import CREDENTIALS_SCAN_S, Credentials
from kvstore.extensions.mesh.agent.gateway.ports import allocate_ports
from kvstore.extensions.mesh.gateway_reports import (
    PORT_RETRY_MAX_S,
    REPORT_KEY,
    GatewayReport,
    is_socket_error,
    port_key,
)
from kvstore.extensions.mesh.policy.gateway_trust import trust_labels
from kvstore.model.checks.thresholds import CheckStatus
from kvstore.model.fields import ServiceName
from kvstore.model.limits import METADATA_BYTES_MAX

DNS_S: Final = 5.0
"""How long clients may cache a gateway's DNS record."""
IDLE_S: Final = 1.0
"""Time without requests after which draining is complete, even if connections remain open."""
REPORT_BYTES_MAX: Final = 12 * 1024
"""Maximum size of the report in the gateway's metadata: several hundred credentials."""
REPORT_ERROR_CHARS_MAX: Final = 300
TOKEN_REFRESH_S: Final = 1.0
"""Interval at which the gateway uses its token on all members to keep it valid."""


_LOG = logging.getLogger(__name__)


class Gateway:
    """One gateway. Must be closed, even if it was never opened."""

    check_name: Final = "envoy"
    """Check name under which Envoy's health is reported."""

    def __init__(
        self, config: ServiceConfig, client: AsyncClient, *, stop_with_agent: bool
    ) -> None:
        """`config` must have an ID and an address. Raises StartError."""
        assert config.edge is not None
        self._gateway_config = config.edge
        labels = {**labels_of(config.edge), **config.metadata}
        if (trusted := config.edge.trusted_namespaces) is not None:
            labels |= trust_labels(config.namespace, trusted)
        self.application = replace(config, metadata=labels)
        self.registered = self.application
        """The registration to publish, final once the gateway is open."""
        self.application_ip: Final = config.address
        self.environment: Mapping[str, str] = {}
        self._client = client
        binary = find_envoy(self._gateway_config.envoy)
        self._proxy = Proxy(self.application, client, binary, stop_with_agent=stop_with_agent)
        self.admin: Final = self._proxy.admin
        self.report_issuers: Final = self._proxy.issuers.report
        self.interception: Final = None
        self.inherited: Final[Callable[[], Sequence[int]]] = tuple
        self._check: EnvoyCheck | None = None
        self._credentials: Credentials | None = None
        self._port_errors = PortErrors(self.admin)

    async def open(self) -> None:
        """Starts Envoy and waits until it accepts connections. Raises StartError."""
        gateway_config, proxy = self._gateway_config, self._proxy
        reserve(proxy.reserved, gateway_config.listen)
        certificate = self._watch_certificate()
        credentials = await self._open_credentials(certificate)
        proxy.watch_access_log(gateway_config.access_log)
        await proxy.get_identity()

        def build_bootstrap(identity: str, socket: str) -> dict[str, Any]:
            return bootstrap(
                self.application,
                gateway_config,
                members=proxy.members.cluster(self.application.id),
                admin=socket,
                identity=identity,
                authorities=system_ca_bundle(),
                certificate=str(certificate.file) if certificate else "",
                credentials=credentials,
            )

        await proxy.start(
            build_bootstrap,
            frozenset(format_address(each.ip, each.port) for each in gateway_config.listen),
        )
        self.registered = await self._with_report()
        proxy.report_traffic()
        if proxy.members.has_login:
            proxy.spawn(self._keep_token_valid(), "token")
        if gateway_config.tcp_ports:
            own = ServiceName(self.application.namespace, self.application.service)
            proxy.spawn(allocate_ports(self._client, gateway_config.tcp_ports, own), "ports")

    async def _with_report(self) -> ServiceConfig:
        """Returns the service with the current report in its metadata."""
        ports = await self._port_errors.poll()
        complete, in_use = (
            await self._credentials.reports() if self._credentials else (GatewayReport(),) * 2
        )
        metadata = with_report(
            {**self.application.metadata, **self._proxy.tls_metadata},
            replace(complete, ports=ports),
            replace(in_use, ports=ports),
        )
        return replace(self.application, metadata=metadata)

    async def _update_report(self, update_registration: UpdateRegistration) -> None:
        while True:
            await asyncio.sleep(CREDENTIALS_SCAN_S)
            self._publish(update_registration, await self._with_report())

    def _publish(self, update_registration: UpdateRegistration, service: ServiceConfig) -> None:
        if service != self.registered:
            self.registered = service
            update_registration(service)

    async def _keep_token_valid(self) -> None:
        """Keeps the gateway's token valid on all members.

        Any member may receive an API key check, and would reject it if it did not know the token.
        """
        is_good = True
        while True:
            # Back off after a failed login.
            await asyncio.sleep(TOKEN_REFRESH_S if is_good else agent_limits.REJECTED_RETRY_S)
            is_good = await self._proxy.members.use_token()

    def _watch_certificate(self) -> Certificate | None:
        if not self._gateway_config.certificate:
            return None
        try:
            certificate = Certificate(
                self._gateway_config.certificate, self._gateway_config.key, self._proxy.directory
            )
        except ConfigError as error:
            raise StartError(AgentExit.FAILED, f"--tls-cert: {error}") from None
        self._proxy.spawn(certificate.run(), "certificate")
        return certificate

    async def _open_credentials(self, own: Certificate | None) -> str:
        """Starts the SDS server and returns its socket path."""
        directory = self._gateway_config.credentials
        if directory and not os.path.isdir(directory):  # noqa: ASYNC240 - it does nothing else yet
            raise StartError(AgentExit.FAILED, f"--credentials: {directory} is not a directory")
        self._credentials = Credentials(
            Path(directory) if directory else None,
            own.pair if own else None,
            self.application.namespace,
        )
        socket = self._proxy.directory / "names.sock"
        await self._credentials.open(socket)
        return str(socket)

    async def monitor(self, report: ReportState, update_registration: UpdateRegistration) -> None:
        """Monitors the gateway until it drains, reporting health and registration changes."""
        # `retry_identity` may publish an outdated report; the next scan corrects it.
        self._proxy.retry_identity(self.registered, partial(self._publish, update_registration))
        self._proxy.spawn(self._update_report(update_registration), "report")
        self._check = GatewayCheck(self._proxy, self.application.service, self._port_errors)
        await self._check.run(report)

    async def drain(self, timeout_s: float, *, all_acknowledged: bool) -> None:
        """Waits until traffic to the deregistered gateway stops, or until `timeout_s` elapses."""
        if self._check:
            self._check.is_stopping = True
        with contextlib.suppress(AdminError):
            await self.admin.fail_health_check()
        if not all_acknowledged:
            # Clients may still have the DNS record cached.
            dns_wait_s = min(DNS_S, timeout_s)
            _LOG.info("waiting %.1f s for cached DNS records of the gateway to expire", dns_wait_s)
            await asyncio.sleep(dns_wait_s)
            timeout_s -= dns_wait_s
        await self._proxy.wait_idle(self.admin.gateway_requests, IDLE_S, timeout_s)

    async def close(self) -> None:
        """Stops Envoy and releases all resources."""
        await self._proxy.close()
        if self._credentials:
            await self._credentials.close()


# ---- reporting ----------------------------------------------------------------------------------
# Builds the status report in a gateway's metadata (`kvstore.extensions.mesh.gateway_reports`).


_LISTENER: Final = re.compile(r"edge\|(udp\|)?([0-9]+)(\|.*)?")


class PortErrors:
    """The ports whose listeners Envoy has rejected, for example because the port is in use."""

    def __init__(self, admin: Admin) -> None:
        self._admin = admin
        self._errors: dict[str, str] = {}
        self._seen_at: dict[str, float] = {}

    async def poll(self) -> dict[str, str]:
        """Returns the errors by `port_key`.

        Envoy discards an error when any other listener changes, so an error is retained until its
        own listener is active. A port that cannot be opened is retried, so its error also ends
        when it does not recur: no resource needs the port any more.
        """
        now = time.monotonic()
        try:
            current = await self._admin.listener_errors()
        except AdminError as error:
            _LOG.debug("%s", error)
            current = self._errors
        self._seen_at |= dict.fromkeys(current, now)
        self._errors = {
            name: error
            for name, error in (self._errors | current).items()
            if error
            and not (is_socket_error(error) and now - self._seen_at[name] > 2 * PORT_RETRY_MAX_S)
        }
        self._seen_at = {name: self._seen_at[name] for name in self._errors}
        return {
            port_key(int(match[2]), udp=bool(match[1])): error
            for name, error in self._errors.items()
            if (match := _LISTENER.fullmatch(name))
        }


class GatewayCheck(EnvoyCheck):
    """The health monitor of one gateway."""

    def __init__(self, proxy: Proxy, name: str, port_errors: PortErrors) -> None:
        super().__init__(proxy, name)
        self._port_errors = port_errors

    async def check_more(self) -> EnvoyState:
        """Reports DEGRADED while a port of a Gateway resource is closed. The others still serve."""
        errors = await self._port_errors.poll()
        closed = [each for each in errors.items() if is_socket_error(each[1])]
        if not closed:
            return READY
        port, error = min(closed)
        text = f"cannot open port {port}: {error[:REPORT_ERROR_CHARS_MAX]}; retrying"
        return EnvoyState(CheckStatus.DEGRADED, text)


def with_report(
    metadata: Mapping[str, str], complete: GatewayReport, in_use: GatewayReport
) -> dict[str, str]:
    """Returns the metadata with as much of the report as the size limits allow: all credentials,
    those in use, or some of their errors."""
    others = {name: value for name, value in metadata.items() if name != REPORT_KEY}
    used = len("".join((REPORT_KEY, *others, *others.values())).encode())
    capacity = min(REPORT_BYTES_MAX, METADATA_BYTES_MAX - used)
    candidates = [_shortened(complete), _shortened(in_use)]
    candidates += [_shortened(in_use, errors_max) for errors_max in (16, 4, 1, 0)]
    for report in candidates:
        if len(text := report.encode()) <= capacity:
            return {**others, REPORT_KEY: text}
    return others


def _shortened(report: GatewayReport, errors_max: int | None = None) -> GatewayReport:
    def shorten(table: Mapping[str, str]) -> dict[str, str]:
        entries = sorted(each for each in table.items() if each[1] or errors_max is None)
        return {name: error[:REPORT_ERROR_CHARS_MAX] for name, error in entries[:errors_max]}

    return replace(
        report,
        certificates=shorten(report.certificates),
        cas=shorten(report.cas),
        files=shorten(report.files),
        ports=shorten(report.ports),
    )
