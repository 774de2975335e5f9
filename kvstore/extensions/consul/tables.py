"""Consul's tables in the catalog. DNS serves node records even if the Consul API is off."""

from __future__ import annotations

from typing import Final

from kvstore.model.names import CONSUL_CATALOG_PREFIX, NODES_PREFIX, node_of_key
from kvstore.registry.catalog_tables import TableSpec

TABLES: Final = (
    TableSpec(CONSUL_CATALOG_PREFIX),  # node records and the keys of TTL checks
    TableSpec(NODES_PREFIX, name_of=lambda key: node_of_key(key).lower()),
)
