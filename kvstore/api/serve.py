"""`ExtensionContext.serve`: HTTP APIs, RPCs, DNS names, TCP listeners and middlewares."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING, Any

from kvstore.api.tcp_listener import BoundSocket, TcpListener
from kvstore.base.async_import import load
from kvstore.frontends.grpc.in_process import InProcessCalls
from kvstore.frontends.grpc.service import GrpcService, RpcService

if TYPE_CHECKING:
    from kvstore.api.additions import Additions, AddNames, OpenRoutes
    from kvstore.base.network.listeners import MakeProtocol
    from kvstore.base.network.origins import OriginPolicy
    from kvstore.base.slow_requests import SlowRequestLog
    from kvstore.errors import EtcdError
    from kvstore.frontends.grpc.call import Method, SessionHandler, UnaryHandler
    from kvstore.frontends.grpc.services.method_table import GrpcApi
    from kvstore.frontends.http.application import Application, Middleware
    from kvstore.store.member.member import Member

type OpenApplication = Callable[[], Awaitable[Application]]


class ServeApi:
    """What an extension offers to clients. A component adds it before any client port opens.

    The HTTP and DNS modules take long to import. Their operations therefore take a function that
    the server calls once it needs the result, and that imports the code with `load`.
    """

    def __init__(
        self,
        member: Member,
        api: GrpcApi,
        additions: Additions,
        sockets_of: Callable[[str, str], Sequence[BoundSocket]],
        origin_policy: OriginPolicy,
    ) -> None:
        """`sockets_of` takes the NAME of a flag --listen-NAME, and the kind of its port for TLS."""
        self._member = member
        self._table = api.table
        self._interceptors = api.interceptors
        self._additions = additions
        self._sockets_of = sockets_of
        self.origin_policy = origin_policy
        """The Host names and the origins that HTTP requests may have."""

    # ---- when to run -----------------------------------------------------------------------

    def while_serving(self, work: AbstractAsyncContextManager[object]) -> None:
        """Enters `work` once the member has caught up and its client port is open, and exits it
        after that port has closed. The last one that was added is exited first."""
        self._additions.while_serving.append(work)

    def on_shutdown(self, callback: Callable[[], None]) -> None:
        """Calls `callback` when the shutdown begins, to close streams so that their clients fail
        over to another member."""
        self._additions.on_shutdown.append(callback)

    # ---- HTTP ------------------------------------------------------------------------------

    def http_api(self, name: str, open_application: OpenApplication) -> None:
        """Serves an application on the addresses of --listen-NAME, which must be in
        `Extension.listeners`. The member does not start unless it is that of an `AuthenticatedApi`.
        """
        self.while_serving(self._serving_http(name, open_application))

    @asynccontextmanager
    async def _serving_http(
        self, name: str, open_application: OpenApplication
    ) -> AsyncIterator[None]:
        await load("kvstore.frontends.http.server")
        from kvstore.frontends.http.application import AuthenticatedApplication
        from kvstore.frontends.http.server import HttpServer

        application = await open_application()
        if not isinstance(application, AuthenticatedApplication):
            raise TypeError(
                f"cannot serve --listen-{name}: its application does not authenticate requests; "
                "create it with AuthenticatedApi.application"
            )
        server = HttpServer(application, name, self._additions.middlewares, self.slow_requests)
        try:
            await server.prepare()
            for bound, add_tls in self._sockets_of(name, "http"):
                await server.start([bound], add_tls)
            yield
        finally:
            await server.stop()

    def http_routes(self, open_routes: OpenRoutes) -> None:
        """Adds routes to the member's own HTTP port. Their handlers must pass each request to an
        `AuthenticatedApi`."""
        self._additions.http_routes.append(open_routes)

    def middleware(self, middleware: Middleware, *, outermost: bool = False) -> None:
        """Wraps the handlers of all HTTP APIs, by default inside the earlier middlewares."""
        middlewares = self._additions.middlewares
        middlewares.insert(0 if outermost else len(middlewares), middleware)

    # ---- RPCs ------------------------------------------------------------------------------

    def rpcs(self, service: RpcService) -> None:
        """Serves the `@rpc` methods of a service. Each RPC needs a rule in `Extension.rpcs`."""
        GrpcService(self._member, self._interceptors, service).register(self._table)

    def unary_rpc(self, path: str, handler: UnaryHandler) -> None:
        """Serves an RPC whose handler works with encoded messages, and needs no task."""
        self._interceptors.unary(self._table, path, handler)

    def bidirectional_rpc(self, path: str, handler: SessionHandler) -> None:
        """Serves a stream of encoded messages, which is closed if the member loses its leader. The
        handler must call `AccessApi.authenticate_call`."""
        self._interceptors.session(self._table, path, handler, needs_leader=True)

    def rpc_client(self) -> InProcessCalls:
        """Returns a new client of this member's RPCs. They check the permissions of the caller
        that it names, and are audited, so this is the simplest way to act for a client."""
        return InProcessCalls(self._table)

    def rpc_methods(self) -> Iterable[Method]:
        """Returns the RPCs that are served so far. A component may wrap their handlers."""
        return self._table

    def subscribe_to_early_denials(self, callback: Callable[[Any, EtcdError], None]) -> None:
        """Passes the source and the error of each large request that is denied before it is read,
        and so reaches no handler, to `callback`."""
        self._table.early_denial_subscribers.append(callback)

    def rpc_traffic(self) -> dict[object, tuple[str, int, int]]:
        """Returns the peer, the requests started and the frames sent of each gRPC connection."""
        return {key: each for read in self._table.traffic for key, each in read().items()}

    # ---- other protocols -------------------------------------------------------------------

    def dns_names(self, add_names: AddNames) -> None:
        """Enters `add_names(names)` before the DNS server starts, if this member has one, and exits
        it after the server has stopped."""
        self._additions.dns_names.append(add_names)

    def tcp_listener(self, name: str, connect: MakeProtocol) -> TcpListener:
        """Starts accepting connections on the addresses of --listen-NAME, with TLS where they have
        it. Call it in work that runs `while_serving`, and close the result."""
        return TcpListener(name, self._sockets_of(name, name), connect)

    @property
    def slow_requests(self) -> SlowRequestLog:
        """The log to which a protocol other than HTTP and gRPC reports its slow requests."""
        return self._table.slow_requests
