"""The server process: starts the member and its front ends, and shuts them down in order.

The order matters. Port conflicts are detected before the data directory is touched. A new member
opens no API until it has caught up for the first time (`readiness`), so no front end needs its own
check; meanwhile HTTP serves only probes and metrics. The client port opens once there is a leader,
or after a timeout. HTTP opens last, so that /health and /readyz pass only when every other port is
open. The member reports readiness when every API responds. On shutdown the front ends close before
the member does, and the member transfers leadership.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import platform
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from kvstore import __version__
from kvstore.base.async_import import load
from kvstore.base.listeners import FILES_MIN, FILES_RECOMMENDED, raise_file_limit
from kvstore.base.metrics import Metrics
from kvstore.frontends.grpc.in_process import InProcessCalls
from kvstore.frontends.grpc.services.method_table import GrpcApi, build_api
from kvstore.registry.metrics import CatalogCollector
from kvstore.registry.registry import Registry
from kvstore.security.settings import TlsWrapper
from kvstore.security.signed_tokens import BadKeyError, signed_tokens
from kvstore.server import readiness
from kvstore.server.binding import bind_all, socket_address
from kvstore.server.component import ComponentContext
from kvstore.server.config import ServerConfig
from kvstore.server.dns import DnsSockets, bind_dns, consul_checks
from kvstore.server.exits import ExitCode, ServerStopError
from kvstore.server.grpc import GrpcServer, start_grpc_server
from kvstore.server.http import HttpServers, Listener, serving_probes
from kvstore.server.logging import LogWriter
from kvstore.server.registry_apis import open_datacenters
from kvstore.server.shutdown import (
    listen_for_eof,
    listen_for_signals,
    report_stop,
    startup_code,
    until,
)
from kvstore.server.systemd import Supervisor
from kvstore.server.urls import ListenUrl, merge_urls, parse_listen
from kvstore.server.versions import PROTOCOL_VERSION, build
from kvstore.server.watchdog import Watchdog
from kvstore.store.node.config import NodeConfig
from kvstore.store.node.errors import StartupError
from kvstore.store.node.node import Node
from kvstore.store.peers.network import TLS_REQUIRED_FRAME, TcpNetwork
from kvstore.store.storage.errors import StorageError

if TYPE_CHECKING:
    from kvstore.extensions.consul.federation.datacenters import Datacenters
    from kvstore.frontends.dns.server import DnsServer
    from kvstore.frontends.http.context import ServerContext
    from kvstore.security.secret_encryption import SecretCipher
    from kvstore.security.server_tls import Security


_LOG = logging.getLogger(__name__)

READY_LINE = "ready to serve client requests"
"""Logged once, when all ports respond and a new member has caught up. Scripts wait for it."""

CALL_GRACE_S = 1.0
"""The grace period for in-flight requests during shutdown."""
STOP_LIMIT_S = 20.0
"""The timeout for a graceful shutdown."""
READY_POLL_S = readiness.POLL_S
GC_THRESHOLDS = (50_000, 20, 100)
"""Makes garbage collection less frequent than Python's default. Reference counting frees nearly all
objects, and long-lived ones are frozen after startup. The oldest generation is almost never
collected, so connections and streams must break their reference cycles when they close."""

MakeNode = Callable[[NodeConfig, Metrics], Node]


def over_tcp(config: NodeConfig, metrics: Metrics, network: TcpNetwork | None = None) -> Node:
    """Creates a node that connects to its peers over TCP."""
    return Node(config, metrics, network=network or TcpNetwork())


async def run(
    config: ServerConfig,
    log: LogWriter,
    make_node: MakeNode = over_tcp,
    watchdog: Watchdog | None = None,
) -> int:
    """Runs the server until it is stopped or fails, and returns the exit code.

    A custom `make_node` must set up peer TLS itself. A `watchdog` makes sure that the process exits
    afterwards, even if a thread hangs.
    """
    stop_requested = asyncio.Event()
    listen_for_signals(stop_requested, log)
    if watchdog is not None:
        watchdog.start(stop_requested)
    if config.stop_on_stdin_eof:
        listen_for_eof(stop_requested)
    server = _Server(config, make_node)
    supervisor = Supervisor(os.environ)
    supervisor.starting()
    # Start, and serve until shutdown is requested or the member stops by itself.
    try:
        if await until(server.start(), stop_requested.wait()):
            supervisor.ready(f"serving clients as {config.node.name}")
            gc.set_threshold(*GC_THRESHOLDS)
            reason = await until(server.node.wait_stopped(), stop_requested.wait())
            code = report_stop(reason)
        else:
            code = ExitCode.STOPPED
    except ServerStopError as stop:
        _LOG.error("%s", stop.message, extra={"exit_code": int(stop.code)})
        code = stop.code
    except Exception:
        _LOG.exception("stopping because of an unexpected error; please report it")
        code = ExitCode.FAILED
    supervisor.stopping(f"stopping with exit code {int(code)}")
    if watchdog is not None:
        watchdog.begin_shutdown()
    # Shut down, with a timeout.
    try:
        async with asyncio.timeout(STOP_LIMIT_S):
            await server.stop(grace_s=0.0 if code is ExitCode.DISK_FAILED else CALL_GRACE_S)
    except TimeoutError:
        _LOG.error("graceful shutdown timed out after %g s", STOP_LIMIT_S)
        code = code or ExitCode.FAILED
    except StorageError as error:
        _LOG.error("the most recent writes may not have reached the disk: %s", error)
        code = code or ExitCode.DISK_FAILED
    except Exception:
        _LOG.exception("shutdown failed")
        code = code or ExitCode.FAILED
    _LOG.info("stopped", extra={"exit_code": int(code)})
    return code


class _Server:
    """The components of a running server, in startup order."""

    def __init__(self, config: ServerConfig, make_node: MakeNode) -> None:
        self._config = config
        self._make_node = make_node
        self._metrics = Metrics()
        self.node: Node
        """Created by `start` after the certificates have been loaded."""
        self._security: Security | None = None
        self._cipher: SecretCipher | None = None
        self._api: GrpcApi | None = None
        self._registry: Registry | None = None
        self._http: HttpServers | None = None
        self._datacenters: Datacenters | None = None
        self._dns: DnsServer | None = None
        self._grpc: GrpcServer | None = None
        self._node_started = False
        self._components = contextlib.AsyncExitStack()
        self._serving = contextlib.AsyncExitStack()
        self._on_shutdown: list[Callable[[], None]] = []
        self._exit_stack = contextlib.ExitStack()

    async def start(self) -> bool:
        """Starts all components. Raises ServerStopError.

        Returns True, so that `until` can distinguish a completed start from a shutdown request.
        """
        config = self._config
        # Detect configuration errors before the data directory is touched.
        self._log_startup()
        _check_files()
        # Imports leave no garbage, and scanning their objects would take 20 ms.
        gc.freeze()
        self._check_ports()
        with _usage(BadKeyError, "--auth-token: "):
            signed_tokens(config.logins)
        http_sockets = self._bind_http()
        metrics_sockets = self._bind(config.metrics_urls, "listen-metrics-urls")
        dns_sockets = self._bind_dns()
        extension_sockets = {
            flag: self._bind(urls, flag) for flag, urls in config.extension_urls.items()
        }
        _prepare_directory(config.node.data_dir)
        # Starting the member can take hours, so serve HTTP probes meanwhile.
        await self._read_certificates()
        await self._open_cipher()
        self._datacenters = await open_datacenters(
            config.registry_apis.remotes, self._metrics.registry
        )
        self.node = self._create_node()
        async with serving_probes(
            [*http_sockets, *metrics_sockets],
            self._tls_acceptor("http"),
            config.host_whitelist,
            lambda: self.node.waits_for,
        ):
            await self._start_node()
        self._node_started = True
        # A failed member no longer responds, so abort the rest of the startup if it fails.
        opening = self._open(http_sockets, metrics_sockets, dns_sockets, extension_sockets)
        if not await until(opening, self.node.wait_stopped()):
            reason = await self.node.wait_stopped()
            raise ServerStopError(report_stop(reason), reason.message)
        return True

    async def _open(
        self,
        http_sockets: list[Listener],
        metrics_sockets: list[Listener],
        dns_sockets: DnsSockets,
        extension_sockets: Mapping[str, Sequence[Listener]],
    ) -> bool:
        """Builds the registry and the API on top of the member, and opens the client ports."""
        config = self._config
        self._registry = Registry(self.node, config.check_networks, config.check_methods)
        self._registry.start()
        self._api = build_api(self.node, self._registry.service, config.logins, self._cipher)
        self._metrics.registry.register(CatalogCollector(self._registry.catalog))
        sides = filter(None, (config.client_tls, config.peer_tls))
        context = ComponentContext(
            self.node,
            self._registry,
            self._api,
            self._metrics,
            extension_sockets,
            self._tls_acceptor,
            tuple(dict.fromkeys(side.authorities for side in sides if side.authorities)),
            partial(self._context, self._api),
            on_shutdown=self._on_shutdown,
        )
        for component in config.components:
            if running := component(context):
                await self._components.enter_async_context(running)
        if audit_log := self._api.authenticator.audit_log:
            self._exit_stack.callback(audit_log.close)
        if config.extensive_metrics:
            self._api.table.enable_histograms()
        if not readiness.has_data(self.node):
            await self._catch_up([*http_sockets, *metrics_sockets])
        await readiness.wait_for_leader(self.node, config.ready_timeout_s)
        await readiness.wait_until_published(self.node, config.ready_timeout_s)
        if self.node.leader_id:
            await self._api.authenticator.start()
        if config.node.initial_corrupt_check:
            await self._check_corruption()
        # Open the client ports: gRPC first and HTTP last.
        self._http = HttpServers(
            config, self.node, self._metrics, self._api, context.http_context, context.middlewares
        )
        self._grpc = await start_grpc_server(
            config.grpc,
            config.client_urls,
            self._api.table,
            self._http.connect if config.http_on_client_urls else None,
            self._tls_acceptor("grpc"),
        )
        if config.dns.addresses:
            # Loaded lazily, because most servers do not need the DNS library.
            await load("kvstore.frontends.dns.server")
            from kvstore.extensions.consul.dns.prepared_queries import PreparedQueries
            from kvstore.frontends.dns.server import DnsServer

            catalog = self._registry.catalog
            queries = PreparedQueries(self.node, catalog, consul_checks, self._host)
            self._dns = DnsServer(config.dns.settings, catalog, self._datacenters, queries)
            self._dns.watch_users(self._api.authenticator)
            if audit_log:
                self._dns.audit(audit_log)
            self._metrics.registry.register(self._dns.collector())
            await self._dns.start(dns_sockets.udp, dns_sockets.tcp)
            # DNS clients cannot acknowledge a change.
            ttl_tracker = self._dns.responder.ttl_tracker
            if self.node.start_revision > 1:
                ttl_tracker.assume_all(config.dns.settings.ttl_s)
            self._registry.service.subscribers.non_acking["dns"] = ttl_tracker.clients
        for each in context.while_serving:
            await self._serving.enter_async_context(each)
        self._http.open(http_sockets, metrics_sockets, self._tls_acceptor("http"))
        await readiness.wait_for_learner(self.node)
        await self._http.wait_ready()
        # Exclude the long-lived objects created during startup from garbage collection.
        gc.collect()
        gc.freeze()
        _LOG.info(
            READY_LINE,
            extra={
                "addresses": self._grpc.addresses,
                "http": [socket_address(each) for each, _ in http_sockets],
                "dns": [socket_address(each) for each in dns_sockets.udp],
                **{
                    flag.removeprefix("listen-"): [socket_address(each) for each, _ in bound]
                    for flag, bound in extension_sockets.items()
                    if bound
                },
                "has_leader": bool(self.node.leader_id),
            },
        )
        return True

    async def _read_certificates(self) -> None:
        """Loads the TLS modules and the certificates, if any URL uses TLS."""
        config = self._config
        if config.client_tls is None and config.peer_tls is None:
            return
        await load("kvstore.security.server_tls")
        from kvstore.security.pem_files import BadFileError
        from kvstore.security.server_tls import Security

        self._security = security = Security(config.client_tls, config.peer_tls)
        with _usage(BadFileError):
            await security.open()
        self._metrics.registry.register(security)

    def _create_node(self) -> Node:
        config, metrics, security = self._config, self._metrics, self._security
        if self._make_node is not over_tcp:
            return self._make_node(config.node, metrics)
        if security is None or config.peer_tls is None:
            return over_tcp(config.node, metrics)
        network = TcpNetwork(
            server_tls=security.members(TLS_REQUIRED_FRAME), client_tls=security.dialer()
        )
        return over_tcp(config.node, metrics, network)

    async def _open_cipher(self) -> None:
        """Loads the encryption keys for secrets, if a key file is configured."""
        path = self._config.secrets_key_file
        if not path:
            return
        await load("kvstore.security.secret_encryption")
        from kvstore.security.pem_files import BadFileError
        from kvstore.security.secret_encryption import SecretCipher

        self._cipher = SecretCipher(path)
        with _usage(BadFileError):
            await self._cipher.open()

    @property
    def _host(self) -> str:
        """The host name that this member advertises to clients."""
        return urlsplit(self._config.node.advertise_client_urls[0]).hostname or ""

    def _context(self, api: GrpcApi) -> ServerContext:
        """Returns the dependencies of the HTTP handlers. aiohttp must already be loaded."""
        from kvstore.frontends.http.authentication import HttpAuthenticator
        from kvstore.frontends.http.context import ServerContext

        assert self._registry is not None
        config = self._config
        return ServerContext(
            self.node,
            self._registry.service,
            InProcessCalls(api.table),
            HttpAuthenticator(api.authenticator),
            datacenter=config.registry_apis.datacenter,
            host=self._host,
            hosts=config.host_whitelist,
            max_request_bytes=config.grpc.max_request_bytes,
            consul_kv_prefix=config.registry_apis.consul_kv_prefix,
            datacenters=self._datacenters,
            parts=api.parts,
            writing_origins=config.write_origins,
            http_writes=config.http_writes,
        )

    def _tls_acceptor(self, kind: str) -> TlsWrapper | None:
        """Returns the TLS acceptor for client ports of this kind, or None without client TLS."""
        if self._security is None or self._config.client_tls is None:
            return None
        return self._security.clients(kind)

    def _bind(self, urls: Sequence[ListenUrl], flag: str) -> list[Listener]:
        bound: list[Listener] = []
        for url in urls:
            for each in bind_all([url], flag):
                self._exit_stack.callback(each.close)
                bound.append((each, url))
        return bound

    def _bind_http(self) -> list[Listener]:
        """Binds the HTTP ports. A default port that is already in use is skipped with a warning."""
        config = self._config
        bound: list[Listener] = []
        for url in config.http_urls:
            try:
                bound += self._bind([url], "listen-client-http-urls")
            except ServerStopError as error:
                if not config.http_on_client_urls:
                    raise
                _LOG.warning("%s. HTTP is served on the client URLs only", error.message)
        return bound

    def _bind_dns(self) -> DnsSockets:
        bound = bind_dns(self._config.dns.addresses)
        for each in (*bound.udp, *bound.tcp):
            self._exit_stack.callback(each.close)
        return bound

    async def stop(self, *, grace_s: float) -> None:
        """Stops all running components, front ends first."""
        if self._api is not None:
            self._api.health.set_serving(False)
        if self._dns is not None:
            await self._dns.stop()
        if self._registry is not None:
            # Close watches immediately, so that their clients fail over to another member.
            self._registry.service.close()
        for callback in self._on_shutdown:
            callback()
        if self._grpc is not None:
            # Reject the writes that still have no leader while their clients are still connected.
            reject_timer = asyncio.get_running_loop().call_later(
                grace_s / 2, self.node.reject_leaderless_writes
            )
            await self._grpc.stop(grace_s)
            reject_timer.cancel()
        if self._datacenters is not None:
            await self._datacenters.close()
        await self._serving.aclose()
        if self._http is not None:
            self._http.cancel_requests()
        await self._components.aclose()
        if self._registry is not None:
            await self._registry.stop()
        if self._node_started:
            await self.node.stop()
        if self._http is not None:
            await self._http.stop()
        if self._security is not None:
            await self._security.close()
        self._exit_stack.close()

    def _log_startup(self) -> None:
        config = self._config
        _LOG.info(
            "starting",
            extra={
                "version": __version__,
                "protocol_version": PROTOCOL_VERSION,
                "python": platform.python_version(),
                "build": build(),
                "event_loop": type(asyncio.get_running_loop()).__module__.partition(".")[0],
                "member": config.node.name,
                "data_dir": str(config.node.data_dir),
                "listen_peer_urls": list(config.node.listen_peer_urls),
                "listen_client_urls": [url.text for url in config.client_urls],
                "initial_cluster_state": config.node.initial_cluster_state,
            },
        )
        for note in config.notes:
            _LOG.warning("%s", note)

    def _check_ports(self) -> None:
        """Checks that the gRPC and peer ports can be bound, to fail before joining the cluster."""
        peer_urls = merge_urls(map(parse_listen, self._config.node.listen_peer_urls))
        for urls, flag in (
            (self._config.client_urls, "listen-client-urls"),
            (peer_urls, "listen-peer-urls"),
        ):
            for bound in bind_all([url for url in urls if not url.is_unix], flag):
                bound.close()

    async def _start_node(self) -> None:
        try:
            await self.node.start()
        except (StartupError, StorageError) as error:
            raise ServerStopError(startup_code(error), str(error)) from error
        except OSError as error:
            peers = ", ".join(self._config.node.listen_peer_urls)
            raise ServerStopError(
                ExitCode.FAILED,
                f"cannot listen for peers on {peers}: {error.strerror or error} "
                "(--listen-peer-urls)",
            ) from error

    async def _check_corruption(self) -> None:
        """Aborts the startup if this member's data differs from that of its peers."""
        differing = await self.node.background_tasks.corruption_checker.differing()
        if differing:
            raise ServerStopError(
                ExitCode.CORRUPT,
                "InitialCorruptCheck failed: this member's data differs from that of "
                f"{', '.join(f'{each:x}' for each in differing)}, and no majority agrees with "
                "it. If the other members agree with each other (see `kvstore endpoint hashkv`), "
                f"replace this member: run `kvstore member replace {self.node.member_id:x}` on "
                "another member's host and follow the instructions.",
            )

    async def _catch_up(self, listeners: Sequence[Listener]) -> None:
        """Serves only probes and metrics until the member has caught up for the first time."""
        config = self._config
        with contextlib.ExitStack() as temporary:
            # Probes may use the client ports too. The gRPC server binds them again afterwards.
            client_listeners = [
                (temporary.enter_context(each), url)
                for url in (config.client_urls if config.http_on_client_urls else ())
                for each in bind_all([url], "listen-client-urls")
            ]
            async with serving_probes(
                [*listeners, *client_listeners],
                self._tls_acceptor("http"),
                config.host_whitelist,
                lambda: readiness.CATCHING_UP,
                self.node,
            ):
                await readiness.wait_for_data(self.node)


@contextlib.contextmanager
def _usage(kind: type[Exception], prefix: str = "") -> Iterator[None]:
    """Converts an error in a file or key that a flag refers to into a usage error."""
    try:
        yield
    except kind as problem:
        raise ServerStopError(ExitCode.USAGE, f"{prefix}{problem}") from None


def _check_files() -> None:
    """Raises the open file limit as far as possible, and checks that it is sufficient."""
    limit = raise_file_limit()
    remedy = "raise the hard limit (LimitNOFILE= in systemd, ulimit -n, or --ulimit for containers)"
    if limit < FILES_MIN:
        raise ServerStopError(
            ExitCode.USAGE,
            f"the open file limit is {limit}, but a member needs at least {FILES_MIN}, plus one "
            f"per connection; {remedy}",
        )
    if limit < FILES_RECOMMENDED:
        _LOG.warning(
            "the open file limit is only %d, which allows few client connections; %s", limit, remedy
        )


def _prepare_directory(path: Path) -> None:
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
    except FileExistsError:
        message = f"the data directory {path} is a file; set --data-dir to a directory"
        raise ServerStopError(ExitCode.DATA_DIR, message) from None
    except OSError as error:
        raise ServerStopError(
            ExitCode.DATA_DIR,
            f"cannot create the data directory {path}: {error.strerror}; set --data-dir to a "
            "writable location",
        ) from None
    if not os.access(path, os.R_OK | os.W_OK | os.X_OK):
        raise ServerStopError(
            ExitCode.DATA_DIR,
            f"the data directory {path} is not writable by this user; change its owner or set "
            "another --data-dir",
        )
    if path.stat().st_mode & 0o077:
        _LOG.warning("the data directory is accessible to other users; restrict it with chmod 700")
