"""The rules by which `snapshot restore-prefix` and `make-mirror` write the mesh's data."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvstore.base.parsing.go_values import json_object
from kvstore.extensions.mesh.quotas.names import (
    CLIENTS_PREFIX,
    GATEWAY_PREFIX,
    PLANS_PREFIX,
    QUOTAS_PREFIX,
    USAGE_PREFIX,
)
from kvstore.model.key_copies import (
    AS_IS,
    LOCAL,
    Copy,
    Excluded,
    KeyOwner,
    PendingWrites,
    Row,
    Rule,
)
from kvstore.model.names import ADDRESSES_PREFIX, MESH_PREFIX
from kvstore.pb.kv_pb2 import KeyValue

_IDENTITY: Final = b"/kvstore/identity/"


class MeshKeyOwner(KeyOwner):
    """Mesh resources, API keys, certificate authorities, sidecar addresses and traffic reports."""

    def rows(self) -> Sequence[Row]:
        counted = Excluded("counts what the running cluster has granted")
        return (
            Row.of(MESH_PREFIX, AS_IS),
            Row(PLANS_PREFIX, Rule(_check_plan), AS_IS, GATEWAY_PREFIX),
            Row(CLIENTS_PREFIX, Rule(_check_client, rank=1), AS_IS, GATEWAY_PREFIX),
            Row.of(QUOTAS_PREFIX, counted),
            Row.of(USAGE_PREFIX, counted),
            Row(
                _IDENTITY + b"authorities",
                Rule(_check_authorities),
                Excluded("each cluster has its own certificate authority"),
                _IDENTITY,
            ),
            Row.of(_IDENTITY + b"issued/", counted),
            Row.of(ADDRESSES_PREFIX, LOCAL),
            Row.of(b"/kvstore/figures/", LOCAL),
        )


def _check_plan(pending: PendingWrites, copy: Copy) -> str:
    clients = [] if copy.original else pending.scan(CLIENTS_PREFIX)
    return "an API key uses this plan" if copy.key in map(_plan_key, clients) else ""


def _check_client(pending: PendingWrites, copy: Copy) -> str:
    return "" if not copy.original or pending.get(_plan_key(copy.original)) else "has no plan"


def _plan_key(record: KeyValue) -> bytes:
    return PLANS_PREFIX + f"{json_object(record.value).get('plan')}".encode(errors="replace")


def _check_authorities(pending: PendingWrites, copy: Copy) -> str:
    return "running workloads trust this certificate authority" if pending.get(copy.key) else ""
