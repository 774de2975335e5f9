"""The catalog, its write path and its permissions, for an extension's part of a member."""

from kvstore.model.registration import after_register
from kvstore.registry.authorization import PRINCIPAL, may_read, note_instance, note_key, permit_key
from kvstore.registry.cached_lookups import CachedLookups
from kvstore.registry.catalog import Catalog
from kvstore.registry.catalog_entries import (
    CatalogEntry,
    Delta,
    SelfPreservationRecord,
)
from kvstore.registry.catalog_tables import TableSpec
from kvstore.registry.changes import IF_TERM, InstanceUpdate, WriteBatcher
from kvstore.registry.errors import CONTENDED, NO_CHECKERS, TERM_ENDED, no_instance, not_written
from kvstore.registry.explanations import ExplainContext, Explanation, explain
from kvstore.registry.health.reserve import GROWTH_BYTES_MAX, put_in_reserve
from kvstore.registry.health.secrets import decrypt_checks, encrypt_checks
from kvstore.registry.history import HistoryEvent
from kvstore.registry.lifecycle import CRITICAL_TOO_LONG, after_override, after_report, deregistered
from kvstore.registry.limits import RESPONSE_COPIES, WRITE_BATCH_ITEMS
from kvstore.registry.lookups import LookupResult
from kvstore.registry.ownership import with_token
from kvstore.registry.response_cache import (
    ANY_SERVICE,
    ANY_UNREPORTED,
    CacheSection,
    within_account,
)
from kvstore.registry.selection import EVERYTHING, HEALTHY, Selection
from kvstore.registry.service import RegistryService, address_and_ports
from kvstore.registry.watch.subscribers import AckTracker
from kvstore.registry.write_path import ConflictError, WritePath
from kvstore.store.member.indexes.key_change import StoredKey

__all__ = (
    "ANY_SERVICE",
    "ANY_UNREPORTED",
    "AckTracker",
    "CONTENDED",
    "CRITICAL_TOO_LONG",
    "CacheSection",
    "CachedLookups",
    "Catalog",
    "CatalogEntry",
    "ConflictError",
    "Delta",
    "EVERYTHING",
    "ExplainContext",
    "Explanation",
    "GROWTH_BYTES_MAX",
    "HEALTHY",
    "HistoryEvent",
    "IF_TERM",
    "InstanceUpdate",
    "LookupResult",
    "NO_CHECKERS",
    "PRINCIPAL",
    "RegistryService",
    "Selection",
    "SelfPreservationRecord",
    "StoredKey",
    "TERM_ENDED",
    "TableSpec",
    "WRITE_BATCH_ITEMS",
    "WriteBatcher",
    "WritePath",
    "address_and_ports",
    "after_override",
    "after_register",
    "after_report",
    "decrypt_checks",
    "deregistered",
    "encrypt_checks",
    "explain",
    "may_read",
    "no_instance",
    "not_written",
    "note_instance",
    "note_key",
    "permit_key",
    "put_in_reserve",
    "with_token",
    "RESPONSE_COPIES",
    "within_account",
)
