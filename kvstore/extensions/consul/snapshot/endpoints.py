"""Handlers for `/v1/snapshot`, which `consul snapshot save` and `restore` call."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus

from kvstore.api.context import ExtensionContext
from kvstore.base.audit_events import READ
from kvstore.base.audit_notes import note_kind
from kvstore.base.tasks import shielded
from kvstore.errors import EtcdError
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.acl.access import Authorizer
from kvstore.extensions.consul.catalog.node_keys import NodeKeys
from kvstore.extensions.consul.http.consistency import confirm_read
from kvstore.extensions.consul.http.request import ConsulRequest
from kvstore.extensions.consul.http.response import ConsulResult, to_api_error
from kvstore.extensions.consul.model.keys import key_text
from kvstore.extensions.consul.snapshot.archive import (
    KEY,
    encode_record,
    read_archive,
    read_records,
    write_archive,
)
from kvstore.extensions.consul.snapshot.restore import Records, Restore
from kvstore.extensions.consul.snapshot.state import StateReader, validate
from kvstore.extensions.consul.storage import kv_prefix
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.model.names import ValidationError
from kvstore.store.statemachine.auth.acl import Access

_LOG = logging.getLogger(__name__)


class SnapshotEndpoints:
    """Saves and restores snapshots, one at a time, because each is held in memory."""

    def __init__(self, context: ExtensionContext, node_keys: NodeKeys) -> None:
        self._context = context
        self._member = context.member
        self._store = context.store
        self._node_keys = node_keys
        self._busy = False
        self._applying: asyncio.Task[ApiError | None] | None = None
        self.routes = {("GET", "snapshot"): self._save, ("PUT", "snapshot"): self._restore}

    async def stop(self) -> None:
        """Interrupts a restore that is in progress."""
        if self._applying is not None and self._applying.cancel():
            _LOG.warning("shutdown interrupted the restore of a Consul snapshot; restore it again")
            await asyncio.wait([self._applying])

    def _require_management(self) -> None:
        Authorizer(self._context).require_privileged("acl", "", Access.WRITE)

    @contextmanager
    def _exclusive(self) -> Iterator[None]:
        if self._busy or (self._applying is not None and not self._applying.done()):
            raise ApiError(
                HTTPStatus.TOO_MANY_REQUESTS,
                "this member is already saving or restoring a snapshot; retry later",
            )
        self._busy = True
        try:
            yield
        finally:
            self._busy = False

    async def _save(self, req: ConsulRequest) -> ConsulResult:
        note_kind(READ)
        self._require_management()
        with self._exclusive():
            await confirm_read(self._context, req)
            revision, term = self._store.revision, self._member.term
            records = await self._encoded_records(revision)
            now_ms = self._member.wall_ms()
            archive = await asyncio.to_thread(write_archive, records, revision, term, now_ms)
        self._require_management()
        return ConsulResult(body=archive, index=revision, content_type="application/x-gzip")

    async def _encoded_records(self, revision: int) -> list[bytes]:
        records: list[bytes] = []
        size = 0
        reader = StateReader(self._context, kv_prefix(self._context), revision)
        async for stored in reader.records():
            if stored.ephemeral:
                continue
            records.append(encode_record(stored.record))
            size += len(records[-1])
            if size > limits.SNAPSHOT_BYTES_MAX or len(records) > limits.SNAPSHOT_RECORDS_MAX:
                raise ApiError(
                    HTTPStatus.INTERNAL_SERVER_ERROR,
                    f"cannot save the snapshot: the data exceeds {limits.SNAPSHOT_BYTES_MAX} bytes "
                    f"or {limits.SNAPSHOT_RECORDS_MAX} records; use `kvstore snapshot save`",
                )
        return records

    async def _restore(self, req: ConsulRequest) -> ConsulResult:
        self._require_management()
        with self._exclusive():
            restore = Restore(self._context, self._node_keys)
            try:
                archive = await req.body(limits.SNAPSHOT_ARCHIVE_BYTES_MAX)
                await restore.plan(await _parse(archive, self._store.max_request_bytes))
            except ValidationError as error:
                raise ApiError(HTTPStatus.BAD_REQUEST, f"nothing was restored: {error}") from None
            self._require_management()
            # A client that disconnects must not leave the restore half done.
            self._applying = asyncio.create_task(_apply(restore), name="consul restore")
            failure = await shielded(self._applying)
        if failure is not None:
            raise failure
        headers = {"Warning": f'299 - "{_skipped(restore)}"'} if restore.skipped else {}
        return ConsulResult(body=b"", content_type="", headers=headers)


async def _parse(archive: bytes, json_bytes_max: int) -> Records:
    """Validates a whole archive and returns its records. Raises `ValidationError`."""
    records: Records = {}
    async for record in time_sliced(read_records(await asyncio.to_thread(read_archive, archive))):
        # Checked before parsing, which blocks the event loop and multiplies the size in memory.
        if record.kind != KEY and len(record.value) > json_bytes_max:
            raise ValidationError(
                f"the snapshot's {record.kind.decode()} {key_text(record.name[:200])!r} has "
                f"{len(record.value)} bytes; raise --max-request-bytes"
            )
        validate(record)
        if records.setdefault((record.kind, record.name), record) is not record:
            raise ValidationError(f"the snapshot contains {record.name[:200]!r} twice")
    return records


async def _apply(restore: Restore) -> ApiError | None:
    """Applies a restore and logs the outcome, because the client may have disconnected."""
    _LOG.info("restoring a Consul snapshot")
    try:
        await restore.apply()
    except EtcdError as error:
        text = f"the snapshot may be partly restored: {error.message}; restore it again to finish"
        _LOG.warning("Consul API: %s", text)
        return ApiError(to_api_error(error).status, text)
    if restore.skipped:
        _LOG.warning("restored a Consul snapshot; %s", _skipped(restore))
    else:
        _LOG.info("restored a Consul snapshot")
    return None


def _skipped(restore: Restore) -> str:
    return f"skipped {restore.skipped} keys or services that a lock, lease or other API holds"
