"""Converts responses to table rows, and draws etcdctl-style ASCII tables."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any

from kvstore.base.timestamps import format_second
from kvstore.cli.go_format import duration, size

type Rows = tuple[Sequence[str], list[list[str]]]
type Table = Callable[[Any], Rows]


def ascii_table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Draws a table with centered uppercase headings and right-aligned cells."""
    titles = [title.upper() for title in headings]
    widths = [max(len(cell) for cell in column) for column in zip(titles, *rows, strict=True)]
    rule = "+" + "+".join("-" * (width + 2) for width in widths) + "+"
    yield rule
    yield "|" + "|".join(f" {t:^{w}} " for t, w in zip(titles, widths, strict=True)) + "|"
    yield rule
    for row in rows:
        yield "|" + "|".join(f" {c:>{w}} " for c, w in zip(row, widths, strict=True)) + "|"
    if rows:
        yield rule


def members(response: Any) -> Rows:
    """Returns the rows for a MemberListResponse."""
    headings = ("ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner")
    return headings, [
        [
            f"{member.ID:x}",
            "started" if member.name else "unstarted",
            member.name,
            ",".join(member.peerURLs),
            ",".join(member.clientURLs),
            str(member.isLearner).lower(),
        ]
        for member in response.members
    ]


def status(response: Any) -> Rows:
    """Returns the rows for a list of (endpoint, StatusResponse)."""
    headings = (
        *("Endpoint", "ID", "Version", "DB Size", "Is Leader", "Is Learner"),
        *("Raft Term", "Raft Index", "Raft Applied Index", "Errors"),
    )
    return headings, [
        [
            endpoint,
            f"{endpoint_response.header.member_id:x}",
            endpoint_response.version,
            size(endpoint_response.dbSize),
            str(endpoint_response.leader == endpoint_response.header.member_id).lower(),
            str(endpoint_response.isLearner).lower(),
            str(endpoint_response.raftTerm),
            str(endpoint_response.raftIndex),
            str(endpoint_response.raftAppliedIndex),
            ", ".join(endpoint_response.errors),
        ]
        for endpoint, endpoint_response in response
    ]


def _status_with_sizes(response: Any) -> Rows:
    """Appends columns of etcdctl 3.6. The simple format omits them, because scripts take everything
    after the ninth column as the errors."""
    headings, rows = status(response)
    for row, (_, each) in zip(rows, response, strict=True):
        unused = 100 - each.dbSizeInUse * 100 // each.dbSize if each.dbSize else 0
        row += (each.storageVersion, size(each.dbSizeInUse), f"{unused}%", size(each.dbSizeQuota))
    return (*headings, "Storage Version", "In Use", "Percentage Not In Use", "Quota"), rows


def hashes(response: Any) -> Rows:
    """Returns the rows for a list of (endpoint, HashKVResponse)."""
    return ("Endpoint", "Hash"), [
        [endpoint, str(endpoint_response.hash)] for endpoint, endpoint_response in response
    ]


def _health(response: Any) -> Rows:
    return ("Endpoint", "Health", "Took", "Error"), [
        [each.endpoint, str(each.healthy).lower(), duration(each.took_s), each.error]
        for each in response
    ]


def snapshot_status(response: Any) -> Rows:
    """Returns the row for a SnapshotStatus."""
    headings = ("Hash", "Revision", "Total Keys", "Total Size")
    row = [
        f"{response.hash:x}",
        str(response.revision),
        str(response.keys),
        size(response.size_bytes),
    ]
    return headings, [row]


def _snapshot_origin(response: Any) -> Rows:
    """Adds columns that the simple format omits, because scripts expect exactly four there."""
    headings, [row] = snapshot_status(response)
    return (*headings, "Storage Version", "Engine"), [[*row, str(response.format), response.engine]]


def listing(response: tuple[Rows, Any]) -> Rows:
    """Returns the rows of a response that its command has prepared as rows and as JSON."""
    return response[0]


def tokens(response: Any) -> Rows:
    """Returns the rows for a ListTokensResponse."""
    return ("Token", "User", "Expires"), [
        [each.name, each.user, format_second(each.expires_ms / 1000) if each.expires_ms else ""]
        for each in response.tokens
    ]


def _table_writer(table: Table) -> Callable[..., Iterator[str]]:
    return lambda response, _printer: ascii_table(*table(response))


TABLES: Mapping[str, Callable[..., Iterator[str]]] = MappingProxyType(
    {
        "members": _table_writer(members),
        "status": _table_writer(_status_with_sizes),
        "hash": _table_writer(hashes),
        "health": _table_writer(_health),
        "tokens": _table_writer(tokens),
        "listing": _table_writer(listing),
        "snapshot_status": _table_writer(_snapshot_origin),
    }
)
"""Table writers by response kind. Other kinds do not support table output."""
