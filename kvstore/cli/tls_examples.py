"""The commands that `kvstore cert` prints, which start members and connect clients with TLS."""

from __future__ import annotations

import ipaddress
import shlex
from collections.abc import Sequence
from typing import Final

from kvstore.security.pki_directory import (
    CLIENTS_AUTHORITY,
    MEMBER,
    MEMBERS_AUTHORITY,
    SERVER,
    PkiDirectory,
)
from kvstore.server.local import own_command

_CLIENT_PORT: Final = 2379
_PEER_PORT: Final = 2380
_LOCALHOST: Final = "localhost"
_NEXT_LINE: Final = " \\\n    "


def member_hosts(hosts: Sequence[str]) -> list[str]:
    """Returns one host for each member, given the normalized hosts of a certificate.

    A member can be listed by both its address and its name, so only one kind of host is used: the
    first of IPv4 addresses, IPv6 addresses, names and loopback addresses that occurs.
    """
    addresses = {host: address for host in hosts if (address := _address(host)) is not None}
    remote = {host: address for host, address in addresses.items() if not address.is_loopback}
    names = [host for host in dict.fromkeys(hosts) if host not in addresses]
    return (
        [host for host, address in remote.items() if address.version == 4]
        or list(remote)
        or [name for name in names if name != _LOCALHOST and not name.startswith("*.")]
        or [host for host, address in addresses.items() if address.version == 4]
        or [_LOCALHOST]
    )


def new_cluster_example(pki: PkiDirectory, members: Sequence[str]) -> str:
    """Returns the instructions for starting a new cluster with one member on each host."""
    names = {f"n{number}": host for number, host in enumerate(members, 1)}
    cluster = ",".join(f"{name}={_url(host, _PEER_PORT)}" for name, host in names.items())
    paragraphs = [_copy_instruction(pki)]
    for name, host in names.items():
        # On its own host, a name often resolves to a loopback address that peers cannot reach.
        bound = host if host == _LOCALHOST or _address(host) is not None else "0.0.0.0"
        lines = [
            f"{own_command()} serve {_flags({'name': name, 'initial-cluster': cluster})}",
            _flags(
                {
                    "listen-client-urls": _url(bound, _CLIENT_PORT),
                    "advertise-client-urls": _url(host, _CLIENT_PORT),
                }
            ),
            _flags(
                {
                    "listen-peer-urls": _url(bound, _PEER_PORT),
                    "initial-advertise-peer-urls": _url(host, _PEER_PORT),
                }
            ),
            *_file_flags(pki),
        ]
        paragraphs.append(
            f"To start member {name} of a new cluster, run on {host}:\n  {_NEXT_LINE.join(lines)}"
        )
    return "\n\n".join(paragraphs)


def existing_cluster_example(pki: PkiDirectory) -> str:
    """Returns the instructions for members whose other flags are not known."""
    return (
        f"{_copy_instruction(pki)}\n\nIf a host is new, add it with `kvstore member add`. Every "
        f"member needs https:// URLs and these flags:\n    {_NEXT_LINE.join(_file_flags(pki))}"
    )


def client_example(pki: PkiDirectory, stem: str, members: Sequence[str]) -> str:
    """Returns the instructions for connecting with the certificate that is named `stem`."""
    endpoints = _flags({"endpoints": ",".join(_url(host, _CLIENT_PORT) for host in members)})
    files = _flags(
        {
            "cacert": pki.certificate(CLIENTS_AUTHORITY),
            "cert": pki.certificate(stem),
            "key": pki.key(stem),
        }
    )
    return f"To connect a client:\n  {own_command()} {endpoints}{_NEXT_LINE}{files} endpoint health"


def _copy_instruction(pki: PkiDirectory) -> str:
    return (
        f"Copy {shlex.quote(str(pki.directory))} to each member's host. Omit the *ca.key files, "
        "which can issue trusted certificates."
    )


def _file_flags(pki: PkiDirectory) -> list[str]:
    """Returns a line of flags for the client port, and one for the peer port."""
    ports = (("", SERVER, CLIENTS_AUTHORITY), ("peer-", MEMBER, MEMBERS_AUTHORITY))
    return [
        _flags(
            {
                f"{prefix}cert-file": pki.certificate(stem),
                f"{prefix}key-file": pki.key(stem),
                f"{prefix}trusted-ca-file": pki.certificate(authority),
            }
        )
        for prefix, stem, authority in ports
    ]


def _flags(values: dict[str, object]) -> str:
    return " ".join(f"--{name}={shlex.quote(str(value))}" for name, value in values.items())


def _url(host: str, port: int) -> str:
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"


def _address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None
