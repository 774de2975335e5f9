"""Reads the addresses at which a gateway listens, and finds out whether they are free."""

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
    errno.EADDRINUSE: "another program listens there; end it, or name another port",
    errno.EACCES: "only root may listen there; take a port from 1024 on",
    errno.EADDRNOTAVAIL: "this machine has no such address; 0.0.0.0 stands for all that it has",
}


def parse_addresses(texts: Iterable[str], *, has_certificate: bool) -> tuple[Listen, ...]:
    """Reads `0.0.0.0:8080`, `[::]:8080`, `:8080`, `localhost:8080` or `http://0.0.0.0:8080`.

    If there is a certificate, all addresses are encrypted that do not begin with http://. Raises
    BadConfig.
    """
    found = tuple(_parse(text, has_certificate=has_certificate) for text in texts)
    if not found:
        raise BadConfig("say where callers reach the gateway, such as 0.0.0.0:8080")
    if len(found) > ADDRESSES_MAX:
        raise BadConfig(f"{len(found)} addresses; {ADDRESSES_MAX} are allowed")
    ways = {each.port: each.is_secure for each in found}
    for each in found:
        if ways[each.port] is not each.is_secure:
            raise BadConfig(f"port {each.port} is either encrypted or not, at all addresses")
    if len(set(found)) < len(found):
        raise BadConfig("an address is there twice")
    if has_certificate and not any(ways.values()):
        raise BadConfig("--tls-cert is for nobody: all addresses begin with http://")
    return found


def _parse(text: str, *, has_certificate: bool) -> Listen:
    scheme, _, rest = text.strip().lower().rpartition("://")
    host, _, port = rest.removesuffix("/").rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if scheme not in _SCHEMES or not re.fullmatch(r"[0-9]{1,6}", port):
        raise BadConfig(f"{text!r:.100} is not an address to listen at, such as 0.0.0.0:8080")
    is_secure = scheme == "https" if scheme else has_certificate
    if is_secure and not has_certificate:
        raise BadConfig(f"{text} needs a certificate: give --tls-cert and --tls-key")
    return Listen(_ip(host), check_port(int(port)), is_secure)


def _ip(host: str) -> str:
    if host in _EVERYWHERE:
        return "0.0.0.0"
    if is_ip(host):
        return host
    try:
        found = socket.getaddrinfo(host, None, socket.AF_INET, socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        raise BadConfig(f"{host:.100} is no address of this machine, nor a name for one") from None
    return str(found[0][4][0])


def parse_range(text: str) -> range:
    """Reads `20000-20999`. An empty text means no ports. Raises BadConfig."""
    if not text.strip():
        return range(0)
    parts = re.fullmatch(r"\s*([0-9]{1,6})\s*-\s*([0-9]{1,6})\s*", text)
    if parts is None or int(parts[1]) > int(parts[2]):
        raise BadConfig(f"{text!r:.80} is not a range of ports such as 20000-20999")
    return range(check_port(int(parts[1])), check_port(int(parts[2])) + 1)


def port_names(listen: Iterable[Listen]) -> dict[str, int]:
    """Returns the ports under the names with which they are registered: `http` and `https`. Further
    ports of a kind also have their number."""
    found: dict[str, int] = {}
    for port, is_secure in dict.fromkeys((each.port, each.is_secure) for each in listen):
        name = "https" if is_secure else "http"
        found[f"{name}-{port}" if name in found else name] = port
    return found


def take(reserved: ReservedAddresses, listen: Iterable[Listen]) -> None:
    """Reserves all these addresses, so that they stay ours while Envoy is started again. Raises
    StartError."""
    for each in listen:
        if why := _why_not(each) or ("" if reserved.take(each.ip, (each.port,)) else _TAKEN):
            where = spelled(each.ip, each.port)
            raise StartError(AgentExit.FAILED, f"--listen: cannot have {where}: {why}")
        reserved.claims.add_public(each.ip, each.port)


_TAKEN: Final = _WHY[errno.EADDRINUSE]


def _why_not(listen: Listen) -> str:
    """Says why nobody can listen at an address. Empty if somebody can."""
    family = socket.AF_INET6 if ":" in listen.ip else socket.AF_INET
    with socket.socket(family) as probe:
        # Connections that have just ended do not matter.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((listen.ip, listen.port))
            probe.listen()
        except OSError as error:
            code = error.errno or 0
            return _WHY.get(code, os.strerror(code))
    return ""


def url(listen: Listen, host: str) -> str:
    """Returns the URL that callers use."""
    scheme, usual = ("https", 443) if listen.is_secure else ("http", 80)
    return f"{scheme}://{host}/" if listen.port == usual else f"{scheme}://{host}:{listen.port}/"
