"""The server process: starts the member and its front ends, and shuts them down in order.

The server starts in this order:

1. It checks its ports, so that a conflict is found before the data directory is touched.
2. It starts the member. A new member then waits until it has caught up with the cluster and has
   applied its initial root password, so no front end needs to check for that. Meanwhile, HTTP
   serves only probes and metrics.
3. It opens the gRPC port once there is a leader, or after a timeout.
4. It opens HTTP last, so that /health and /readyz pass only when every other port is open.
5. It reports that it is ready.

At shutdown, the front ends close first. The member then transfers its leadership and stops.
`startup` implements the individual steps.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import platform
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from typing import TYPE_CHECKING

from kvstore import __version__
from kvstore.base.memory import MEMORY
from kvstore.base.metrics import Metrics
from kvstore.base.versions import PROTOCOL_VERSION, build, build_id
from kvstore.frontends.grpc.services.method_table import GrpcApi, build_api
from kvstore.registry.metrics import CatalogCollector
from kvstore.registry.registry import Registry
from kvstore.registry.usage.metrics import UsageCollector
from kvstore.security.settings import TlsWrapper
from kvstore.security.signed_tokens import BadKeyError, signed_tokens
from kvstore.server import root_password, startup
from kvstore.server.binding import (
    Ports,
    check_file_limit,
)
from kvstore.server.config import ServerConfig
from kvstore.server.dns_serving import serving_dns
from kvstore.server.exits import ExitCode, ServerStopError, usage_errors
from kvstore.server.garbage import short_collections
from kvstore.server.http import HttpServers, serving_probes
from kvstore.server.logging import LogWriter
from kvstore.server.server_parts import ServerParts
from kvstore.server.shutdown import (
    listen_for_eof,
    listen_for_signals,
    report_stop,
    until,
)
from kvstore.server.startup import start_grpc_server
from kvstore.server.systemd import ServiceManager
from kvstore.server.watchdog import Watchdog
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.maintenance.cleanup import cleaning_up
from kvstore.store.member.member import Member
from kvstore.store.peers.network import TLS_REQUIRED_FRAME, TcpNetwork
from kvstore.store.storage.errors import StorageError

if TYPE_CHECKING:
    from kvstore.frontends.grpc.http2.transport import Http2Transport
    from kvstore.security.secret_encryption import SecretCipher
    from kvstore.security.server_tls import Security


_LOG = logging.getLogger(__name__)

READY_LINE = "ready to serve client requests"
"""Logged once, when all ports respond and a new member has caught up. Scripts wait for it."""

CALL_GRACE_S = 1.0
"""The grace period for in-flight requests during shutdown."""
STOP_LIMIT_S = 20.0
"""The timeout for a graceful shutdown."""

MakeMember = Callable[[MemberConfig, Metrics], Member]


def over_tcp(config: MemberConfig, metrics: Metrics, network: TcpNetwork | None = None) -> Member:
    """Creates a member that connects to its peers over TCP."""
    return Member(config, metrics, network=network or TcpNetwork())


async def run(
    config: ServerConfig,
    log: LogWriter,
    make_member: MakeMember = over_tcp,
    watchdog: Watchdog | None = None,
) -> int:
    """Runs the server until it is stopped or fails, and returns the exit code.

    A custom `make_member` must set up peer TLS itself. A `watchdog` makes sure that the process
    exits afterwards, even if a thread hangs.
    """
    stop_requested = asyncio.Event()
    listen_for_signals(stop_requested, log)
    if watchdog is not None:
        watchdog.start(stop_requested)
    if config.stop_on_stdin_eof:
        listen_for_eof(stop_requested)
    server = _Server(config, make_member)
    service_manager = ServiceManager(os.environ)
    service_manager.starting()
    # Start, and serve until shutdown is requested or the member stops by itself.
    try:
        if await until(server.start(), stop_requested.wait()):
            service_manager.ready(f"serving clients as {config.member.name}")
            async with short_collections(server.member.supervisor):
                reason = await until(server.member.wait_stopped(), stop_requested.wait())
            code = report_stop(reason)
        else:
            code = ExitCode.STOPPED
    except ServerStopError as stop:
        _LOG.error("%s", stop.message, extra={"exit_code": int(stop.code)})
        code = stop.code
    except Exception:
        _LOG.exception("stopping because of an unexpected error; please report it")
        code = ExitCode.FAILED
    service_manager.stopping(f"stopping with exit code {int(code)}")
    if watchdog is not None:
        watchdog.begin_shutdown()
    # Shut down, with a timeout.
    try:
        async with asyncio.timeout(STOP_LIMIT_S):
            has_bad_data = code in (ExitCode.DISK_FAILED, ExitCode.CORRUPT)
            await server.stop(grace_s=0.0 if has_bad_data else CALL_GRACE_S)
    except TimeoutError:
        _LOG.error("graceful shutdown timed out after %g s", STOP_LIMIT_S)
        code = code or (ExitCode.DISK_FAILED if server.is_closing_files else ExitCode.FAILED)
    except StorageError as error:
        _LOG.error("the most recent writes may not have reached the disk: %s", error)
        code = code or ExitCode.DISK_FAILED
    except Exception:
        _LOG.exception("shutdown failed")
        code = code or ExitCode.FAILED
    _LOG.info("stopped", extra={"exit_code": int(code)})
    return code


class _Server:
    """A server process. Each step of the startup registers its cleanup with a shutdown stage."""

    member: Member
    """Created by `start` after the certificates have been loaded."""

    def __init__(self, config: ServerConfig, make_member: MakeMember) -> None:
        self._config = config
        self._make_member = make_member
        self._metrics = Metrics()
        self._security: Security | None = None
        self._api: GrpcApi | None = None
        self._grace_s = 0.0
        # The shutdown stages, from first to last.
        self._streams = AsyncExitStack()
        self._client_port = AsyncExitStack()
        self._serving = AsyncExitStack()
        self._components = AsyncExitStack()
        self._member_stack = AsyncExitStack()
        self._process = AsyncExitStack()

    async def start(self) -> bool:
        """Starts the member and everything on top of it. Raises ServerStopError.

        Returns True, so that `until` can distinguish a completed start from a shutdown request.
        """
        config = self._config
        # Detect configuration errors before the data directory is touched.
        _log_startup(config)
        check_file_limit()
        MEMORY.set_limit(config.client_memory_bytes)
        # Imports leave no garbage, so spare the garbage collector from scanning their objects.
        gc.freeze()
        startup.check_ports(config)
        with usage_errors(BadKeyError, "--auth-token: "):
            signed_tokens(config.logins)
        ports = startup.bind_ports(config, self._process.enter_context(ExitStack()))
        startup.prepare_directory(config.member.data_dir, config.member.wal_dir)
        self._security = await startup.open_security(config, self._process)
        if self._security is not None:
            self._metrics.registry.register(self._security)
        cipher = await startup.open_cipher(config.secrets_key_file)
        self.member = member = self._create_member()
        if self._security is not None:
            await self._process.enter_async_context(
                member.supervisor.running("certificate expiry", self._security.check_expiry_daily)
            )
            await self._process.enter_async_context(
                member.supervisor.running("revocation lists", self._security.follow_revocations)
            )
        startup.record_crashes(config.member.data_dir)
        # Starting the member can take hours, so serve HTTP probes meanwhile.
        probed, tls = [*ports.http, *ports.metrics], self._tls_acceptor("http")
        async with serving_probes(
            member, probed, tls, config.origin_policy, lambda: member.waits_for, has_started=False
        ):
            await startup.start_member(member, config)
        self._member_stack.push_async_callback(member.stop)
        startup.record_crashes(config.member.data_dir)
        # A failed member no longer responds, so abort the rest of the startup if it fails.
        if not await until(self._serve(ports, cipher), member.wait_stopped()):
            reason = await member.wait_stopped()
            raise ServerStopError(report_stop(reason), reason.message)
        return True

    async def _serve(self, ports: Ports, cipher: SecretCipher | None) -> bool:
        """Starts the components, waits until the member can serve, and opens the ports."""
        config, member = self._config, self.member
        parts = self._build_core(ports, cipher)
        api, context = parts.api, parts.extension_context()
        api.table.slow_requests.threshold_s = config.slow_request_s
        for component in config.components:
            if running := component(context):
                await self._components.enter_async_context(running)
        await self._components.enter_async_context(
            cleaning_up(member, "token cleanup", api.authenticator.discard_expired_tokens)
        )
        if audit_log := api.authenticator.audit_log:
            self._process.callback(audit_log.close)
        if config.extensive_metrics:
            api.table.enable_histograms()

        await startup.catch_up(member, config, ports, self._tls_acceptor("http"))
        await startup.wait_for_leader(member, config.ready_timeout_s)
        await startup.wait_until_published(member, config.ready_timeout_s)
        if member.leader_id:
            await api.authenticator.start()
        await member.maintenance.protection.enforce()
        if config.member.initial_corrupt_check:
            await startup.check_corruption(member)

        if config.root_password:
            startup.report_authentication(member)
        if (request := config.member.data_dir / root_password.FILE_NAME).exists():
            reset = partial(root_password.reset, member, request, config.logins.bcrypt_cost)
            self._components.callback(member.supervisor.start_once("password reset", reset).cancel)

        http = HttpServers(parts)
        self._components.callback(http.cancel_requests)
        self._process.push_async_callback(http.stop)
        http_protocol = http.connect if config.http_on_client_urls else None
        grpc, grpc_addresses = await start_grpc_server(
            config.grpc, config.client_urls, api.table, http_protocol, self._tls_acceptor("grpc")
        )
        self._client_port.push_async_callback(self._drain, grpc)
        if config.dns.addresses:
            await self._streams.enter_async_context(serving_dns(parts))
        for each in parts.additions.while_serving:
            await self._serving.enter_async_context(each)
        opening = http.open(ports)
        await startup.wait_for_learner(member)
        await asyncio.wait((opening,))

        # Exclude the long-lived objects created during startup from garbage collection.
        gc.collect()
        gc.freeze()
        addresses = {"addresses": grpc_addresses, **ports.addresses()}
        _LOG.info(READY_LINE, extra={**addresses, "has_leader": bool(member.leader_id)})
        return True

    async def stop(self, *, grace_s: float) -> None:
        """Stops whatever has been started, front ends first. A failed stage ends the shutdown."""
        self._grace_s = grace_s
        if self._api is not None:
            self._api.health.stopping.set()
        for stage in (
            self._streams,
            self._client_port,
            self._serving,
            self._components,
            self._member_stack,
            self._process,
        ):
            await stage.aclose()

    @property
    def is_closing_files(self) -> bool:
        has_started = hasattr(self, "member") and hasattr(self.member, "status")
        return has_started and self.member.status.is_closing_files

    def _create_member(self) -> Member:
        config, metrics, security = self._config, self._metrics, self._security
        if self._make_member is not over_tcp or security is None or config.peer_tls is None:
            return self._make_member(config.member, metrics)
        network = TcpNetwork(
            server_tls=security.members(TLS_REQUIRED_FRAME), client_tls=security.dialer()
        )
        return over_tcp(config.member, metrics, network)

    def _build_core(self, ports: Ports, cipher: SecretCipher | None) -> ServerParts:
        """Builds the registry and the API on top of the member."""
        config = self._config
        registry = Registry(self.member, config.check_networks, config.check_methods)
        self._member_stack.push_async_callback(registry.stop)
        registry.start()
        self._api = api = build_api(self.member, registry.service, config.logins, cipher)
        self._metrics.registry.register(CatalogCollector(registry.catalog))
        self._metrics.registry.register(
            UsageCollector(self.member, registry.service.usage, config.metrics_with_names)
        )
        parts = ServerParts(
            config, self.member, registry, api, self._metrics, ports, self._tls_acceptor
        )

        @self._streams.callback
        def close_streams() -> None:
            """Closes the long-lived streams, so that their clients fail over to another member."""
            for close in (registry.service.close, *parts.additions.on_shutdown):
                close()

        return parts

    async def _drain(self, grpc: Http2Transport) -> None:
        """Stops the gRPC server, and gives the requests in flight a grace period to finish."""
        # If writes are still waiting for a leader halfway through, reject them. Their clients are
        # still connected then, and learn that they can safely retry on another member.
        reject_timer = asyncio.get_running_loop().call_later(
            self._grace_s / 2, self.member.cluster.reject_leaderless_writes
        )
        await grpc.stop(self._grace_s)
        reject_timer.cancel()

    def _tls_acceptor(self, kind: str) -> TlsWrapper | None:
        """Returns the TLS acceptor for client ports of this kind, or None without client TLS."""
        if self._security is None or self._config.client_tls is None:
            return None
        return self._security.clients(kind)


def _log_startup(config: ServerConfig) -> None:
    _LOG.info(
        "starting",
        extra={
            "version": __version__,
            "build_id": build_id(),  # computed now, because an upgrade replaces the files
            "protocol_version": PROTOCOL_VERSION,
            "python": platform.python_version(),
            "build": build(),
            "event_loop": type(asyncio.get_running_loop()).__module__.partition(".")[0],
            "member": config.member.name,
            "data_dir": str(config.member.data_dir),
            "listen_peer_urls": list(config.member.listen_peer_urls),
            "listen_client_urls": [url.text for url in config.client_urls],
            "initial_cluster_state": config.member.initial_cluster_state,
        },
    )
    for note in config.notes:
        _LOG.warning("%s", note)
