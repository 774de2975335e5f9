"""Determines which members can run an instance's checks in a mixed-version cluster."""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.errors import EtcdError
from kvstore.model.checks.spec import Check, is_extended, sets_tls
from kvstore.registry.catalog import Catalog
from kvstore.registry.errors import NO_CHECKERS, NO_EXTENDED_CHECKERS, NO_TLS_CHECKERS


def capable_members(catalog: Catalog, checks: Sequence[Check]) -> frozenset[int]:
    """Returns the members that run checks and support all settings of these."""
    if any(map(is_extended, checks)):
        return catalog.extended_checkers
    return catalog.tls_checkers if any(map(sets_tls, checks)) else catalog.checkers


def unsupported_error(catalog: Catalog, checks: Sequence[Check]) -> EtcdError:
    """Returns the error that explains why `capable_members` is empty."""
    if not catalog.checkers:
        return NO_CHECKERS
    return NO_EXTENDED_CHECKERS if any(map(is_extended, checks)) else NO_TLS_CHECKERS
