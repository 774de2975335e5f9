"""Builds the writes with which an operator configures or ends self-preservation."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from kvstore.model.names import ServiceName, self_preservation_key, settings_key
from kvstore.registry.catalog import SelfPreservationRecord
from kvstore.registry.expiry import CONFIRMED
from kvstore.store.statemachine import ANY_REVISION, BatchAction, BatchItem


def settings_write(service: ServiceName, values: Mapping[str, Any]) -> BatchItem:
    """Returns the write that replaces a service's settings. Empty `values` delete them."""
    key = settings_key(service)
    if not values:
        return BatchItem(key, ANY_REVISION, BatchAction.DELETE)
    return BatchItem(key, ANY_REVISION, BatchAction.PUT_KEEP, _json({"guard": dict(values)}))


def end_write(service: ServiceName, record: SelfPreservationRecord, *, confirm: bool) -> BatchItem:
    """Returns the write that ends self-preservation (see `expiry`)."""
    key = self_preservation_key(service)
    if not confirm:
        return BatchItem(key, record.revision, BatchAction.DELETE)
    value = _json({**record.fields, "state": CONFIRMED})
    return BatchItem(key, record.revision, BatchAction.PUT_KEEP, value)


def _json(data: Mapping[str, Any]) -> bytes:
    return json.dumps(data, sort_keys=True, separators=(",", ":")).encode()
