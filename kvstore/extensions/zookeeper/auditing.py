"""Describes ZooKeeper requests for the logs: paths, but never data or credentials."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, Final

from kvstore.base.audit_events import (
    CHANGE,
    DENIED,
    FAILED,
    ITEMS_MAX,
    OK,
    UNKNOWN,
    Actor,
    AuditSink,
    Fields,
)
from kvstore.extensions.zookeeper.audit_rules import acl_entries, without_secrets
from kvstore.extensions.zookeeper.messages import Multi, OpCode, Request, Write
from kvstore.store.statemachine.znodes.types import (
    Check,
    Code,
    Create,
    CreateMode,
    Operation,
    SetAcl,
)

API: Final = "zookeeper"
_ACL_ENTRIES_MAX: Final = 4096
"""The ACL entries that are listed for one multi. Its nodes get equal shares."""
_MODES: Final = {each.value: each.name.lower() for each in CreateMode}
_RESULTS: Final[dict[int, str]] = {
    Code.OK: OK,
    Code.NO_AUTH: DENIED,
    Code.SESSION_CLOSED_REQUIRE_SASL: DENIED,
    Code.CONNECTION_LOSS: UNKNOWN,
}


def record(
    log: AuditSink,
    actor: Actor,
    prefix: bytes,
    request: Request,
    code: int,
    zxid: int,
    paths: Sequence[str],
    session_id: int = 0,
) -> None:
    """Records a write, or a request of any kind that was denied."""
    # The key lets --audit-log-include-prefixes and --audit-log-exclude-prefixes select the tree.
    fields: Fields = {"key": prefix, "prefix": True}
    subject: Request | Operation = request
    if isinstance(request, Multi):
        # A multi can have 50,000 operations and this does not yield, so stop at the last listed.
        writes = len(request.opcodes) - request.opcodes.count(OpCode.CHECK)
        listed = list(
            islice(
                (each for each in enumerate(request.operations) if type(each[1]) is not Check),
                min(writes, ITEMS_MAX),
            )
        )
        fields["nodes"] = [
            {"operation": _name(each), "path": _path(each, paths, at)}
            | _details(each, code, min(ITEMS_MAX, _ACL_ENTRIES_MAX // len(listed)))
            for at, each in listed
        ]
        if writes > ITEMS_MAX:
            fields["nodes_omitted"] = writes - ITEMS_MAX
    elif isinstance(request, Write):
        subject = request.operation
        fields["path"] = _path(subject, paths, 0)
        fields |= _details(subject, code, ITEMS_MAX)
    elif (path := getattr(request, "path", None)) is not None:
        fields["path"] = without_secrets(path)
    if session_id:
        fields["session"] = f"{session_id:#x}"
    if code:
        fields["error"] = Code(code).name
    else:
        fields["revision"] = zxid
    log.record(CHANGE, actor, _name(subject), _RESULTS.get(code, FAILED), fields)


def summary(request: Any) -> tuple[str, Iterator[dict[str, str]]]:
    """Returns the operation and the paths of a slow request."""
    subject = getattr(request, "operation", request)
    parts: Any = getattr(request, "operations", None) or getattr(request, "reads", (subject,))
    return _name(subject), (
        {"path": without_secrets(each.path)} for each in parts if hasattr(each, "path")
    )


def _details(operation: Operation, code: int, acl_entries_max: int) -> Fields:
    """Returns the node type and the ACL, unless the request was rejected and may be invalid."""
    fields: Fields = {}
    if _RESULTS.get(code) in (OK, UNKNOWN):
        if isinstance(operation, Create):
            fields["mode"] = _MODES.get(operation.flags, "invalid")
        if isinstance(operation, Create | SetAcl):
            fields["acl"] = acl_entries(operation.acl[:acl_entries_max])
            if len(operation.acl) > acl_entries_max:
                fields["acl_omitted"] = len(operation.acl) - acl_entries_max
    return fields


def _name(subject: object) -> str:
    name = type(subject).__name__
    return name[0].lower() + name[1:]


def _path(operation: Operation, paths: Sequence[str], index: int) -> str:
    """Prefers the path of the result, which includes a sequence number."""
    return without_secrets((paths[index] if index < len(paths) else "") or operation.path)
