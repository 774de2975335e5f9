"""A running member, for an extension's part of it."""

from kvstore.store.member.callbacks import awaited
from kvstore.store.member.indexes.indexer import Indexer
from kvstore.store.member.indexes.key_change import KeyChange
from kvstore.store.member.leases.calls import Renewal
from kvstore.store.member.limits import ENOUGH_FREE_DISK_BYTES, MAX_RENEWALS_PER_CALL, SLICE_S
from kvstore.store.member.maintenance.cleanup import (
    Ages,
    cleaning_up,
    earliest_clock_ms,
    median_clock_ms,
)
from kvstore.store.member.member import Member
from kvstore.store.member.peer_rpc import BACKUP_STATUS, MALFORMED_REQUEST
from kvstore.store.member.reads.metered_read import read_metered
from kvstore.store.member.results import ReadResult
from kvstore.store.member.stages import Stage, TraceScope
from kvstore.store.member.users import Users
from kvstore.store.storage.subprocesses import start_module

__all__ = (
    "Ages",
    "BACKUP_STATUS",
    "ENOUGH_FREE_DISK_BYTES",
    "Indexer",
    "KeyChange",
    "MALFORMED_REQUEST",
    "MAX_RENEWALS_PER_CALL",
    "Member",
    "ReadResult",
    "Renewal",
    "SLICE_S",
    "Stage",
    "TraceScope",
    "Users",
    "awaited",
    "cleaning_up",
    "earliest_clock_ms",
    "median_clock_ms",
    "start_module",
    "read_metered",
)
