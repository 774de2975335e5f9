"""Binds listening sockets, with actionable error messages, and adds TLS to them."""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial

from kvstore.base.sockets import bind_tcp, bind_unix
from kvstore.frontends.grpc.http2.client_socket import ProtocolFactory
from kvstore.security.settings import TlsWrapper
from kvstore.server.exits import ExitCode, ServerStopError
from kvstore.server.urls import ListenUrl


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
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            bound = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
            if family == socket.AF_INET6:
                bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, host != "::")
            bound.bind((host, port))
            sockets.append(bound)
        stack.pop_all()
        return sockets


def socket_address(bound: socket.socket) -> str:
    """Returns the human-readable address of a bound socket."""
    name = bound.getsockname()
    if isinstance(name, str):
        return f"unix:{name}"
    host, port = name[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


@contextmanager
def _translate_errors(url: ListenUrl, flag: str) -> Iterator[None]:
    """Converts an OSError into a ServerStopError that suggests a remedy."""
    try:
        yield
    except OSError as error:
        reason = {
            errno.EADDRINUSE: (
                "the port is in use by another process; stop that process or set another port in "
                f"--{flag}"
            ),
            errno.EACCES: f"permission denied; set a port of 1024 or higher in --{flag}",
            errno.EADDRNOTAVAIL: f"this host has no such address; check --{flag}",
        }.get(error.errno or 0, error.strerror or str(error))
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
