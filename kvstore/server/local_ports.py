"""The layout of a local cluster: its ports and other settings that are fixed at first start.

The layout is saved in the cluster's directory, because members store each other's URLs.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvstore.base.extension import installed
from kvstore.base.network.sockets import bind_tcp

DEFAULT_BASE_PORT = 2379
MAX_NODES = 7
"""etcd's recommended maximum, because every write waits for a majority."""

_FIRST_STEP = 20_000
_NARROW_STEP = 10
_EPHEMERAL_PORT_MIN = 32_768
"""The start of Linux's ephemeral port range, where a stopped member could lose its port."""
_ATTEMPTS = 50
_FILE = "local.json"


class LayoutError(Exception):
    """The requested ports or number of members cannot be used."""


@dataclass(frozen=True, slots=True)
class MemberPorts:
    """One member's name and ports."""

    name: str
    client: int
    peer: int
    http: int

    @property
    def dns(self) -> int:
        """The member's DNS port, if DNS is enabled."""
        return self.http + 1

    @property
    def all(self) -> tuple[int, int, int]:
        return (self.client, self.peer, self.http)


@dataclass(frozen=True, slots=True)
class Layout:
    """The members of a local cluster. `note` explains any deviation from the default ports."""

    members: tuple[MemberPorts, ...]
    note: str = ""
    tls: bool = False
    """Whether peers and clients use TLS. Fixed at the first start, because members store URLs."""
    secrets_key_file: str = ""
    """The encryption key file for secrets and identities. If empty, a generated one is used."""
    omitted_apis: frozenset[str] = frozenset()
    """The optional registry APIs whose ports are in use. Not saved."""

    @property
    def scheme(self) -> str:
        return "https" if self.tls else "http"

    def registry_apis(self, index: int) -> dict[str, int]:
        """Returns the ports of the registry APIs that a member serves with --frontends."""
        ports = registry_api_ports(index)
        return {name: ports[name] for name in ports if name not in self.omitted_apis}

    def save(self, directory: Path) -> None:
        """Saves the layout in the cluster's directory."""
        rows = [[each.name, each.client, each.peer, each.http] for each in self.members]
        fields = {"members": rows, "tls": self.tls, "secrets_key_file": self.secrets_key_file}
        (directory / _FILE).write_text(json.dumps(fields, indent=1) + "\n")


REGISTRY_APIS: Final = {each.name: each.local_port for each in installed() if each.local_port}
"""The extensions that --frontends enables."""


def registry_api_ports(index: int) -> dict[str, int]:
    """Returns the ports of a member's registry APIs. Index 0 gets the default ports."""
    return {name: port.number + _NARROW_STEP * index for name, port in REGISTRY_APIS.items()}


def port_free(port: int) -> bool:
    """Returns whether the port is free on the loopback address."""
    try:
        bind_tcp("127.0.0.1", port).close()
    except OSError:
        return False
    return True


def choose_layout(
    directory: Path,
    nodes: int,
    base_port: int | None,
    free: Callable[[int], bool] = port_free,
    *,
    tls: bool = False,
) -> Layout:
    """Loads the layout saved in `directory`, or chooses one with free ports. Raises LayoutError.

    If `base_port` is None, a new cluster uses the default port, or another one if that is in use. A
    cluster that was created with TLS keeps using it, regardless of `tls`.
    """
    stored = _load(directory)
    if stored is not None:
        if tls and not stored.tls:
            raise LayoutError(
                f"cannot enable TLS: the cluster in {directory} was created without TLS, and its "
                "members have stored http:// URLs; choose another --data directory"
            )
        return _check_stored(stored, directory, nodes, base_port, free)
    if not 1 <= nodes <= MAX_NODES:
        raise LayoutError(f"--nodes is {nodes}, but must be from 1 to {MAX_NODES}")
    preferred = _members(nodes, base_port or DEFAULT_BASE_PORT)
    busy = _busy_ports(preferred, free)
    if not busy:
        return Layout(preferred, tls=tls)
    if base_port is not None:
        raise LayoutError(
            f"port {busy[0]} is in use; stop the process that uses it, or set another --base-port"
        )
    for attempt in range(1, _ATTEMPTS + 1):
        other = _members(nodes, DEFAULT_BASE_PORT + 100 * attempt)
        if not _busy_ports(other, free):
            return Layout(
                other,
                f"port {busy[0]} is in use, so the client ports are "
                f"{', '.join(str(each.client) for each in other)} instead",
                tls,
            )
    raise LayoutError("no free ports found near the default ports; set --base-port")


def _members(nodes: int, base: int) -> tuple[MemberPorts, ...]:
    """Assigns etcd's conventional ports (2379, 22379, 32379).

    If these would reach the ephemeral range, the members' ports are ten apart instead.
    """
    offsets = [0] + [_FIRST_STEP + 10_000 * i for i in range(nodes - 1)]
    if base + offsets[-1] + 3 >= _EPHEMERAL_PORT_MIN:
        offsets = [_NARROW_STEP * i for i in range(nodes)]
    if not base >= 1 or base + offsets[-1] + 2 > 65_535:
        raise LayoutError(f"--base-port is {base}, but all ports must be between 1 and 65535")
    return tuple(
        MemberPorts(f"node{number}", base + offset, base + offset + 1, base + offset + 2)
        for number, offset in enumerate(offsets, start=1)
    )


def _busy_ports(members: Sequence[MemberPorts], free: Callable[[int], bool]) -> list[int]:
    return [port for member in members for port in member.all if not free(port)]


def _load(directory: Path) -> Layout | None:
    try:
        text = (directory / _FILE).read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise LayoutError(f"cannot read {directory / _FILE}: {error.strerror}") from None
    try:
        document = json.loads(text)
        rows = document["members"]
        keys = str(document.get("secrets_key_file", ""))
        members = tuple(
            MemberPorts(str(name), int(client), int(peer), int(http))
            for name, client, peer, http in rows
        )
    except ValueError, KeyError, TypeError, OverflowError, RecursionError:
        raise LayoutError(
            f"{directory / _FILE} is not a valid layout file; remove the directory to start over, "
            "or choose another --data directory"
        ) from None
    return Layout(members, tls=document.get("tls") is True, secrets_key_file=keys)


def _check_stored(
    stored: Layout,
    directory: Path,
    nodes: int,
    base_port: int | None,
    free: Callable[[int], bool],
) -> Layout:
    if len(stored.members) != nodes:
        raise LayoutError(
            f"the cluster in {directory} has {len(stored.members)} members, not {nodes}; use "
            f"--nodes {len(stored.members)}, or choose another --data directory"
        )
    if base_port is not None and stored.members[0].client != base_port:
        raise LayoutError(
            f"the cluster in {directory} was created with base port {stored.members[0].client}, "
            "which cannot be changed; omit --base-port, or choose another --data directory"
        )
    busy = _busy_ports(stored.members, free)
    if busy:
        raise LayoutError(
            f"port {busy[0]} is in use, but the cluster in {directory} needs it; stop the "
            "process that uses it (possibly another `kvstore local`), or choose another --data "
            "directory"
        )
    return stored
