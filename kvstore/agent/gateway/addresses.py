"""Parses and reserves a gateway's listen addresses."""

from __future__ import annotations

import errno
import os
import re
import socket
from collections.abc import Iterable
from typing import Final

from kvstore.agent.config import BadConfig, Listen, check_port
from kvstore.agent.envoy.addresses import ReservedAddresses, is_ip, spelled
from kvstore.agent.exits import AgentExit, StartError
from kvstore.agent.gateway.limits import ADDRESSES_MAX

__all__ = ("parse_addresses", "parse_range", "port_names", "take", "url")

_EVERYWHERE: Final = ("", "*")
_SCHEMES: Final = ("", "http", "https")
_WHY: Final = {
    errno.EADDRINUSE: "address already in use; stop the other process or choose another port",
    errno.EACCES: "permission denied; use a port of 1024 or higher, or run as root",
    errno.EADDRNOTAVAIL: "not an address of this host; use 0.0.0.0 for all addresses",
}


def parse_addresses(texts: Iterable[str], *, has_certificate: bool) -> tuple[Listen, ...]:
    """Parses `0.0.0.0:8080`, `[::]:8080`, `:8080`, `localhost:8080` or `http://0.0.0.0:8080`.

    With a certificate, every address uses TLS unless it starts with http://. Raises BadConfig.
    """
    found = tuple(_parse(text, has_certificate=has_certificate) for text in texts)
    if not found:
        raise BadConfig("at least one address is required, such as 0.0.0.0:8080")
    if len(found) > ADDRESSES_MAX:
        raise BadConfig(f"too many addresses: {len(found)} (maximum {ADDRESSES_MAX})")
    ways = {each.port: each.is_secure for each in found}
    for each in found:
        if ways[each.port] is not each.is_secure:
            raise BadConfig(f"port {each.port} cannot serve both TLS and plaintext")
    if len(set(found)) < len(found):
        raise BadConfig("duplicate address")
    if has_certificate and not any(ways.values()):
        raise BadConfig("--tls-cert is unused because all addresses start with http://")
    return found


def _parse(text: str, *, has_certificate: bool) -> Listen:
    scheme, _, rest = text.strip().lower().rpartition("://")
    host, _, port = rest.removesuffix("/").rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if scheme not in _SCHEMES or not re.fullmatch(r"[0-9]{1,6}", port):
        raise BadConfig(
            f"invalid listen address {text!r:.100}: use HOST:PORT, such as 0.0.0.0:8080"
        )
    is_secure = scheme == "https" if scheme else has_certificate
    if is_secure and not has_certificate:
        raise BadConfig(f"{text} requires a certificate; set --tls-cert and --tls-key")
    return Listen(_ip(host), check_port(int(port)), is_secure)


def _ip(host: str) -> str:
    if host in _EVERYWHERE:
        return "0.0.0.0"
    if is_ip(host):
        return host
    try:
        found = socket.getaddrinfo(host, None, socket.AF_INET, socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        raise BadConfig(f"cannot resolve {host:.100} to an IP address") from None
    return str(found[0][4][0])


def parse_range(text: str) -> range:
    """Parses a port range such as `20000-20999`. An empty string means no ports. Raises
    BadConfig."""
    if not text.strip():
        return range(0)
    parts = re.fullmatch(r"\s*([0-9]{1,6})\s*-\s*([0-9]{1,6})\s*", text)
    if parts is None or int(parts[1]) > int(parts[2]):
        raise BadConfig(f"invalid port range {text!r:.80}: use FROM-TO, such as 20000-20999")
    return range(check_port(int(parts[1])), check_port(int(parts[2])) + 1)


def port_names(listen: Iterable[Listen]) -> dict[str, int]:
    """Returns the ports by registered name: `http` and `https`, with a `-PORT` suffix for
    additional ones."""
    found: dict[str, int] = {}
    for port, is_secure in dict.fromkeys((each.port, each.is_secure) for each in listen):
        name = "https" if is_secure else "http"
        found[f"{name}-{port}" if name in found else name] = port
    return found


def take(reserved: ReservedAddresses, listen: Iterable[Listen]) -> None:
    """Reserves the addresses so that they stay bound across Envoy restarts. Raises StartError."""
    for each in listen:
        if why := _why_not(each) or ("" if reserved.take(each.ip, (each.port,)) else _TAKEN):
            where = spelled(each.ip, each.port)
            raise StartError(AgentExit.FAILED, f"--listen: cannot bind {where}: {why}")
        reserved.claims.add_public(each.ip, each.port)


_TAKEN: Final = _WHY[errno.EADDRINUSE]


def _why_not(listen: Listen) -> str:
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
            return _WHY.get(code, os.strerror(code))
    return ""


def url(listen: Listen, host: str) -> str:
    """Returns the URL for clients, omitting a default port."""
    scheme, usual = ("https", 443) if listen.is_secure else ("http", 80)
    return f"{scheme}://{host}/" if listen.port == usual else f"{scheme}://{host}:{listen.port}/"
