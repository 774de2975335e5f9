"""Parses and reserves a gateway's listen addresses."""

from __future__ import annotations

import errno
import os
import re
import socket
from collections.abc import Iterable
from typing import Final

from kvstore.agent.config import ConfigError, ListenAddress, check_port
from kvstore.agent.exits import AgentExit, StartError
from kvstore.extensions.mesh.agent.envoy.addresses import ReservedAddresses, format_address
from kvstore.model.checks.addresses import is_ip

ADDRESSES_MAX: Final = 32
"""Maximum number of listen addresses."""

_WILDCARDS: Final = ("", "*")
_SCHEMES: Final = ("", "http", "https")
_BIND_ERRORS: Final = {
    errno.EADDRINUSE: "address already in use; stop the other process or choose another port",
    errno.EACCES: "permission denied; use a port of 1024 or higher, or run as root",
    errno.EADDRNOTAVAIL: "not an address of this host; use 0.0.0.0 for all addresses",
}


def parse_addresses(values: Iterable[str], *, has_certificate: bool) -> tuple[ListenAddress, ...]:
    """Parses `0.0.0.0:8080`, `[::]:8080`, `:8080`, `localhost:8080` or `http://0.0.0.0:8080`.

    With a certificate, every address uses TLS unless it starts with http://. Raises ConfigError.
    """
    addresses = tuple(_parse(text, has_certificate=has_certificate) for text in values)
    if not addresses:
        raise ConfigError("at least one address is required, such as 0.0.0.0:8080")
    if len(addresses) > ADDRESSES_MAX:
        raise ConfigError(f"too many addresses: {len(addresses)} (maximum {ADDRESSES_MAX})")
    tls_by_port = {each.port: each.is_secure for each in addresses}
    for each in addresses:
        if tls_by_port[each.port] is not each.is_secure:
            raise ConfigError(f"port {each.port} cannot serve both TLS and plaintext")
    if len(set(addresses)) < len(addresses):
        raise ConfigError("duplicate address")
    if has_certificate and not any(tls_by_port.values()):
        raise ConfigError("--tls-cert is unused because all addresses start with http://")
    return addresses


def _parse(text: str, *, has_certificate: bool) -> ListenAddress:
    scheme, _, rest = text.strip().lower().rpartition("://")
    host, _, port = rest.removesuffix("/").rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if scheme not in _SCHEMES or not re.fullmatch(r"[0-9]{1,6}", port):
        raise ConfigError(
            f"invalid listen address {text!r:.100}: use HOST:PORT, such as 0.0.0.0:8080"
        )
    is_secure = scheme == "https" if scheme else has_certificate
    if is_secure and not has_certificate:
        raise ConfigError(f"{text} requires a certificate; set --tls-cert and --tls-key")
    return ListenAddress(_ip(host), check_port(int(port)), is_secure)


def _ip(host: str) -> str:
    if host in _WILDCARDS:
        return "0.0.0.0"
    if is_ip(host):
        return host
    try:
        resolved = socket.getaddrinfo(host, None, socket.AF_INET, socket.SOCK_STREAM)
    except OSError, UnicodeError:
        raise ConfigError(f"cannot resolve {host:.100} to an IP address") from None
    return str(resolved[0][4][0])


def parse_range(text: str) -> range:
    """Parses a port range such as `20000-20999`. An empty string means no ports. Raises
    ConfigError."""
    if not text.strip():
        return range(0)
    parts = re.fullmatch(r"\s*([0-9]{1,6})\s*-\s*([0-9]{1,6})\s*", text)
    if parts is None or int(parts[1]) > int(parts[2]):
        raise ConfigError(f"invalid port range {text!r:.80}: use FROM-TO, such as 20000-20999")
    return range(check_port(int(parts[1])), check_port(int(parts[2])) + 1)


def port_names(listen: Iterable[ListenAddress]) -> dict[str, int]:
    """Returns the ports by registered name: `http` and `https`, with a `-PORT` suffix for
    additional ones."""
    ports: dict[str, int] = {}
    for port, is_secure in dict.fromkeys((each.port, each.is_secure) for each in listen):
        name = "https" if is_secure else "http"
        ports[f"{name}-{port}" if name in ports else name] = port
    return ports


def reserve(reserved: ReservedAddresses, listen: Iterable[ListenAddress]) -> None:
    """Reserves the addresses so that they stay bound across Envoy restarts. Raises StartError."""
    for each in listen:
        if reason := _bind_error(each) or (
            "" if reserved.reserve(each.ip, (each.port,)) else _TAKEN
        ):
            address = format_address(each.ip, each.port)
            raise StartError(AgentExit.FAILED, f"--listen: cannot bind {address}: {reason}")
        reserved.claims.add_public(each.ip, each.port)


_TAKEN: Final = _BIND_ERRORS[errno.EADDRINUSE]


def _bind_error(listen: ListenAddress) -> str:
    """Returns the reason that an address cannot be bound, or an empty string if it can."""
    family = socket.AF_INET6 if ":" in listen.ip else socket.AF_INET
    with socket.socket(family) as probe:
        # Ignore connections in TIME_WAIT.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((listen.ip, listen.port))
            probe.listen()
        except OSError as error:
            code = error.errno or 0
            return _BIND_ERRORS.get(code, os.strerror(code))
    return ""


def url(listen: ListenAddress, host: str) -> str:
    """Returns the URL for clients, omitting a default port."""
    scheme, default_port = ("https", 443) if listen.is_secure else ("http", 80)
    return (
        f"{scheme}://{host}/"
        if listen.port == default_port
        else f"{scheme}://{host}:{listen.port}/"
    )
