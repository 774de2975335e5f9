"""Decides which of the registry's leases continue after a restore. Performs no I/O.

A restore ends leases so that their holders learn that they may have lost state, and write it again.
That suits a process that owns its registration, because it registers again when a heartbeat fails.
Other instances are kept alive by something that cannot do that, such as a script that sends only
heartbeats, or the cluster's own health checks. Their leases continue, which is safe because the
registry has granted them for one record, and they guard no lock.
"""

from __future__ import annotations

from kvstore.model.instances import decode
from kvstore.model.names import CONSUL_CATALOG_PREFIX, SERVICES_PREFIX, ValidationError, split_key
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.registry.ownership import token_of


def keeps_lease(pair: KeyValue) -> bool:
    """Returns whether the lease of a restored key can still be renewed."""
    if pair.key.startswith(CONSUL_CATALOG_PREFIX):
        return True
    if not pair.key.startswith(SERVICES_PREFIX):
        return False
    try:
        instance = decode(pair.value, split_key(pair.key))
    except ValidationError:
        return False
    is_granted_by_registry = instance.lease == pair.lease
    return is_granted_by_registry and (bool(instance.checks) or not token_of(instance))
