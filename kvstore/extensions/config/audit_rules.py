"""What the audit log records about the Config service. It never records values or messages."""

from __future__ import annotations

from itertools import islice
from typing import Any, Final

from kvstore.base.audit_events import (
    CHANGE,
    ITEMS_MAX,
    AuditRule,
    AuditRules,
    Fields,
    service_rules,
)
from kvstore.model.user_keys import as_directory


def _prefix(request: Any, _response: Any) -> Fields:
    return {"key": as_directory(request.prefix), "prefix": True}


def _apply(request: Any, response: Any) -> Fields:
    return _changes(request, response) | {"prune": request.prune}


def _rollback(request: Any, response: Any) -> Fields:
    target = {"to_version": request.number} if request.HasField("number") else {}
    return _changes(request, response) | target


def _is_real_run(request: Any) -> bool:
    return not request.options.dry_run


def _changes(request: Any, response: Any) -> Fields:
    fields = _prefix(request, response)
    if response is not None and response.result.HasField("version"):
        changes, version = response.result.changes, response.result.version
        names = [each.name for each in islice(changes, ITEMS_MAX)]
        fields["names"] = names + [b""] * (len(changes) - len(names))  # The rest is only counted.
        fields |= {"version": version.number, "revision": version.revision}
    return fields


_READ: Final = AuditRule(None, _prefix)

AUDIT_RULES: Final = AuditRules(
    service_rules(
        "kvstore.config.v1.Config",
        "ListPrefixes",
        Export=_READ,
        ListVersions=_READ,
        GetVersion=_READ,
        Apply=AuditRule(CHANGE, _apply, _is_real_run),
        Rollback=AuditRule(CHANGE, _rollback, _is_real_run),
        DeleteHistory=AuditRule(CHANGE, _prefix),
    )
)
