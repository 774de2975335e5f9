"""Shortcuts for reading a member's snapshot and journal in tests."""

from __future__ import annotations

from collections.abc import AsyncIterator
from itertools import islice

from kvstore.store.member.data.backups import in_chunks
from kvstore.store.member.member import Member
from kvstore.store.statemachine.change_journal import JournalRecord
from kvstore.store.statemachine.reads.view import StateView


def journal_since(view: StateView, revision: int, limit: int) -> list[JournalRecord]:
    """Returns the first `limit` journal records at or after `revision`, oldest first."""
    return list(islice(view.journal(revision), limit))


def snapshot_chunks(node: Member, size: int = 32_768) -> AsyncIterator[tuple[bytes, int]]:
    """Streams the member's snapshot file as (chunk, remaining bytes) pairs."""
    return node.maintenance.backups.messages(size, in_chunks(size))
