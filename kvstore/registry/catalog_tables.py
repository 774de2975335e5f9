"""What the catalog keeps in memory beside instances, each under the key that it has in the store.

These are the documents of the mesh, the addresses where sidecars take calls to services, and what
clients of Consul say of machines.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from kvstore.model import names
from kvstore.model.names import ServiceName

__all__ = ("Documents", "Places", "Stored")


class Stored(NamedTuple):
    """One document."""

    value: bytes
    created: int
    """The key's create revision."""
    revision: int
    """Its mod revision."""
    version: int = 1
    """How often the key has been written since it was created."""


class Documents:
    """All documents of the mesh, as bytes.

    `kvstore.mesh` reads them. The registry does not, so one that is damaged does no harm here.
    """

    def __init__(self) -> None:
        self.by_key: dict[bytes, Stored] = {}
        self.revision = 0
        """No document has changed, or was deleted, after this revision."""

    def put(self, key: bytes, kv: Any, revision: int) -> None:
        """Takes over a document as it is now; `kv` is None when it was deleted."""
        self.revision = max(self.revision, revision)
        if kv is None:
            self.by_key.pop(key, None)
        else:
            self.by_key[key] = Stored(kv.value, kv.create_revision, revision, kv.version)


class Places:
    """Where sidecars take calls to services, and Consul's machines."""

    def __init__(self) -> None:
        self.addresses: dict[ServiceName, str] = {}
        self.nodes: dict[str, tuple[bytes, bytes]] = {}
        """Key and value, by the node's name in lower case."""

    def put(self, key: bytes, kv: Any) -> None:
        """Takes over a key as it is now; `kv` is None when it was deleted. Raises Invalid."""
        if key.startswith(names.ADDRESSES_PREFIX):
            service = names.service_of_key(key, names.ADDRESSES_PREFIX)
            self.addresses.pop(service, None)
            if kv is not None:
                self.addresses[service] = kv.value.decode("ascii", "replace")
        elif key.startswith(names.NODES_PREFIX):
            name = names.node_of_key(key).lower()
            if kv is not None:
                self.nodes[name] = key, kv.value
            elif self.nodes.get(name, (b"",))[0] == key:  # not one that is only written alike
                del self.nodes[name]
