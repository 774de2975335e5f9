"""What the audit log records about ZooKeeper nodes: paths and ACLs, without their secrets."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from kvstore.base.audit_events import CHANGE, AuditRule, AuditRules, is_real_run, listed, set_fields

_LETTERS: Final = [
    "".join(letter for bit, letter in enumerate("rwcda") if perms >> bit & 1) for perms in range(32)
]


def without_secrets(path: str) -> str:
    """Dubbo names nodes with percent-encoded URLs. Omits their credentials and parameters."""
    head, separator, url = path.partition("%3A%2F%2F")
    return head + separator + url.partition("%3F")[0].rpartition("%40")[2]


def acl_entries(acl: Iterable[Any]) -> list[str]:
    """Formats entries as SCHEME:ID:PERMISSIONS. Omits the password or hash after a user name."""
    return [
        f"{each.scheme}:{_subject(each.scheme, each.id)}:{_LETTERS[each.perms & 31]}"
        for each in acl
    ]


def _subject(scheme: str, id_: str) -> str:
    """ZooKeeper ignores the ID of `auth`, but users often put their credentials there."""
    if scheme == "digest":
        return id_.partition(":")[0]
    return "" if scheme == "auth" else id_


_IMPORTED: Final = listed(
    "nodes acls=nodes overwrite",
    "outcomes=results",
    nodes=lambda nodes: [without_secrets(each.path) for each in nodes],
    acls=lambda nodes: [",".join(acl_entries(each.acl)) for each in nodes],
    outcomes=lambda results: [set_fields(each, "reason children") for each in results],
)
AUDIT_RULES: Final = AuditRules(
    {
        "/kvstore.zookeeper.v1.ZooKeeper/ImportNodes": AuditRule(CHANGE, _IMPORTED, is_real_run),
        "/kvstore.zookeeper.v1.ZooKeeper/RaiseRevision": AuditRule(CHANGE, listed("revision")),
    }
)
