"""The catalog's in-memory tables other than instances: mesh resources, sidecar addresses and Consul
node records."""

from __future__ import annotations

from itertools import count
from typing import Any, NamedTuple

from kvstore.model import names
from kvstore.model.names import ServiceName

_VERSIONS = count()


class StoredResource(NamedTuple):
    """A stored resource."""

    value: bytes
    created: int
    """The key's create revision."""
    revision: int
    """The key's mod revision."""
    version: int = 1
    """The number of writes since the key was created."""


class StoredKey(NamedTuple):
    """A Consul node record or the leased key of a TTL check."""

    value: bytes
    created: int
    """The key's create revision."""
    revision: int
    """The key's mod revision."""
    lease: int


class ResourceTable:
    """Resources by key, as unparsed bytes.

    Only `kvstore.extensions.mesh` parses them, so a corrupt resource cannot affect the registry.
    """

    def __init__(self) -> None:
        self.by_key: dict[bytes, StoredResource] = {}
        self.revision = 0
        """No resource has been changed or deleted after this revision."""

    def put(self, key: bytes, kv: Any, revision: int) -> None:
        """Applies a resource's current state. `kv` is None if it was deleted."""
        self.revision = max(self.revision, revision)
        if kv is None:
            self.by_key.pop(key, None)
        else:
            self.by_key[key] = StoredResource(kv.value, kv.create_revision, revision, kv.version)


class AddressTables:
    """Sidecar addresses and Consul node records."""

    def __init__(self) -> None:
        self.addresses: dict[ServiceName, str] = {}
        self.nodes: dict[str, tuple[bytes, bytes]] = {}
        """The key and value of each node record, by lowercase node name."""
        self.nodes_version = next(_VERSIONS)
        """Changes whenever `nodes` does. It never repeats, even after a reload."""
        self.consul_keys: dict[bytes, StoredKey] = {}

    def put(self, key: bytes, kv: Any) -> None:
        """Applies a key's current state. `kv` is None if it was deleted. Raises
        `ValidationError`."""
        if key.startswith(names.ADDRESSES_PREFIX):
            service = names.service_of_key(key, names.ADDRESSES_PREFIX)
            self.addresses.pop(service, None)
            if kv is not None:
                self.addresses[service] = kv.value.decode("ascii", "replace")
        elif key.startswith(names.CONSUL_CATALOG_PREFIX):
            self._put_consul_key(key, kv)

    def _put_consul_key(self, key: bytes, kv: Any) -> None:
        stored = None
        if kv is None:
            self.consul_keys.pop(key, None)
        else:
            stored = StoredKey(kv.value, kv.create_revision, kv.mod_revision, kv.lease)
            self.consul_keys[key] = stored
        if key.startswith(names.NODES_PREFIX):
            name = names.node_of_key(key).lower()
            self.nodes_version = next(_VERSIONS)
            if stored is not None:
                self.nodes[name] = key, stored.value
            elif self.nodes.get(name, (b"",))[0] == key:  # ignore a name that differs in case
                del self.nodes[name]
