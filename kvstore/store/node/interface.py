"""A running member, for an extension's part of it."""

from kvstore.store.node.callbacks import awaited
from kvstore.store.node.leases.calls import Renewal
from kvstore.store.node.limits import ENOUGH_FREE_DISK_BYTES, MAX_RENEWALS_PER_CALL, SLICE_S
from kvstore.store.node.maintenance.cleanup import (
    Ages,
    cleaning_up,
    earliest_clock_ms,
    median_clock_ms,
)
from kvstore.store.node.node import Node
from kvstore.store.node.peer_rpc import BACKUP_STATUS, MALFORMED_REQUEST
from kvstore.store.node.reads.metered import read_metered
from kvstore.store.node.results import ReadResult
from kvstore.store.node.stages import Stage, TraceScope
from kvstore.store.node.users import Users, is_denied
from kvstore.store.storage.subprocesses import start_module

__all__ = (
    "Ages",
    "BACKUP_STATUS",
    "ENOUGH_FREE_DISK_BYTES",
    "MALFORMED_REQUEST",
    "MAX_RENEWALS_PER_CALL",
    "Node",
    "ReadResult",
    "Renewal",
    "SLICE_S",
    "Stage",
    "TraceScope",
    "Users",
    "awaited",
    "cleaning_up",
    "earliest_clock_ms",
    "is_denied",
    "median_clock_ms",
    "start_module",
    "read_metered",
)
