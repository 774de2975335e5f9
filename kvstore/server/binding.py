"""Binds listening sockets, checks that there are file descriptors for their connections, and adds
TLS to them. Every error suggests a remedy."""

from __future__ import annotations

import errno
import logging
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial

from kvstore.base.network.listeners import FILES_MIN, FILES_RECOMMENDED, raise_file_limit
from kvstore.base.network.sockets import bind_tcp, bind_unix, join_host_port
from kvstore.frontends.grpc.http2.client_socket import ProtocolFactory
from kvstore.security.settings import TlsWrapper
from kvstore.server.exits import ExitCode, ServerStopError
from kvstore.server.urls import ListenUrl

Listener = tuple[socket.socket, ListenUrl]
"""A bound socket and its URL."""

_LOG = logging.getLogger(__name__)
_DNS_FLAG = "listen-dns"
_DNS_ATTEMPTS = 20
_PORT_REASONS = {
    errno.EADDRINUSE: (
        "the port is in use by another process; stop that process or set another port in --{flag}"
    ),
    errno.EACCES: "permission denied; set a port of 1024 or higher in --{flag}",
    errno.EADDRNOTAVAIL: "this host has no such address; check --{flag}",
}
_SOCKET_FILE_REASONS = {
    errno.EADDRINUSE: "another process or file has this path; set another one in --{flag}",
    errno.EACCES: "permission denied; set a path in --{flag} that this user may write to",
    errno.ENOENT: "its directory does not exist; create it, or set another path in --{flag}",
}


@dataclass(slots=True)
class DnsSockets:
    """Bound sockets. Each UDP socket has a TCP socket on the same port."""

    udp: list[socket.socket]
    tcp: list[socket.socket]


@dataclass(frozen=True, slots=True)
class Ports:
    """The sockets that are bound before the member starts, and served once it has."""

    http: Sequence[Listener]
    metrics: Sequence[Listener]
    dns: DnsSockets
    extensions: Mapping[str, Sequence[Listener]]
    """By flag name."""

    def addresses(self) -> dict[str, list[str]]:
        """Returns the addresses of each API, for the log."""
        return {
            "http": [socket_address(each) for each, _ in self.http],
            "dns": [socket_address(each) for each in self.dns.udp],
            **{
                flag.removeprefix("listen-"): [socket_address(each) for each, _ in bound]
                for flag, bound in self.extensions.items()
                if bound
            },
        }


def check_file_limit() -> None:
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


def check_free(urls: Sequence[ListenUrl], flag: str) -> None:
    """Checks that TCP ports can be bound later. Raises ServerStopError."""
    for bound in bind_all([url for url in urls if not url.is_unix], flag):
        bound.close()


def bind_listeners(urls: Sequence[ListenUrl], flag: str, stack: ExitStack) -> list[Listener]:
    """Binds the sockets of the URLs, which `stack` will close. Raises ServerStopError."""
    return [(stack.enter_context(each), url) for url in urls for each in bind_all([url], flag)]


def bind_all(urls: Sequence[ListenUrl], flag: str) -> list[socket.socket]:
    """Binds a socket to every address of the URLs, or none if any fails.

    Raises ServerStopError with a message that refers to `flag`.
    """
    with ExitStack() as stack:
        sockets = []
        for url in urls:
            port = url.port
            with _translate_errors(url, flag):
                for host, _ in url.addresses():
                    sockets.append(stack.enter_context(bind_tcp(host, port)))
                    # With port 0, reuse the port that the kernel chose for both addresses of
                    # `localhost`.
                    port = sockets[-1].getsockname()[1]
                if url.is_unix:
                    sockets.append(stack.enter_context(bind_unix(url.path)))
        stack.pop_all()
        return sockets


def bind_datagrams(
    listeners: Sequence[socket.socket], url: ListenUrl, flag: str
) -> list[socket.socket]:
    """Binds a UDP socket to the address of each TCP socket, or none if any fails."""
    with ExitStack() as stack, _translate_errors(url, flag):
        sockets = []
        for each in listeners:
            host, port = each.getsockname()[:2]
            # Do not set SO_REUSEADDR: with UDP it would let several sockets share the port.
            bound = stack.enter_context(socket.socket(each.family, socket.SOCK_DGRAM))
            if each.family == socket.AF_INET6:
                bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, host != "::")
            bound.bind((host, port))
            sockets.append(bound)
        stack.pop_all()
        return sockets


def bind_dns(addresses: Sequence[ListenUrl]) -> DnsSockets:
    """Binds UDP and TCP sockets on all addresses. Raises ServerStopError.

    With port 0, the kernel chooses the TCP port, and UDP uses the same port if it is free.
    """
    bound = DnsSockets([], [])
    with ExitStack() as stack:
        for address in addresses:
            udp, tcp = _bind_both(address)
            bound.udp += map(stack.enter_context, udp)
            bound.tcp += map(stack.enter_context, tcp)
        stack.pop_all()
    return bound


def _bind_both(address: ListenUrl) -> tuple[list[socket.socket], list[socket.socket]]:
    attempts = 1 if address.port else _DNS_ATTEMPTS
    while True:
        tcp = bind_all([address], _DNS_FLAG)
        try:
            return bind_datagrams(tcp, address, _DNS_FLAG), tcp
        except ServerStopError:
            for each in tcp:
                each.close()
            attempts -= 1
            if not attempts:
                raise


def socket_address(bound: socket.socket) -> str:
    """Returns the human-readable address of a bound socket."""
    name = bound.getsockname()
    return f"unix:{name}" if isinstance(name, str) else join_host_port(*name[:2])


@contextmanager
def _translate_errors(url: ListenUrl, flag: str) -> Iterator[None]:
    """Converts an OSError into a ServerStopError that suggests a remedy."""
    try:
        yield
    except OSError as error:
        reasons = _SOCKET_FILE_REASONS if url.is_unix else _PORT_REASONS
        known = reasons.get(error.errno or 0)
        reason = known.format(flag=flag) if known else f"{error.strerror or error}; check --{flag}"
        message = f"cannot listen on {url.text}: {reason}"
        raise ServerStopError(ExitCode.FAILED, message) from error


def tls_wrapper(
    url: ListenUrl, tls: TlsWrapper | None
) -> Callable[[ProtocolFactory], ProtocolFactory] | None:
    """Returns a wrapper that adds TLS to a listener's protocol, or None for a plaintext URL."""
    if not url.tls:
        return None
    assert tls is not None, "https URL without a certificate"
    return partial(tls.wrap, also_plain=url.allows_plaintext)
