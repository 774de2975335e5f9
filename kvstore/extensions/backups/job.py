"""Runs backup jobs in a subprocess (`job_process`).

Compression, encryption and all access to the destination happen there. The member's event loop only
forwards the snapshot, and a destination that hangs blocks none of the member's threads.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import socket
import subprocess
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from dataclasses import asdict, dataclass
from typing import Any, Final, cast

from kvstore.api.context import ExtensionContext
from kvstore.errors import EtcdError, detach
from kvstore.extensions.backups.lineage import LINEAGE_KEY, lineage_in, new_value, read_request
from kvstore.extensions.backups.schedule import GoodBackup
from kvstore.store.member.limits import ENOUGH_FREE_DISK_BYTES
from kvstore.store.statemachine.auth.principal import MEMBER
from kvstore.store.statemachine.command import ABSENT, BatchAction, BatchItem
from kvstore.store.storage.subprocesses import start_module

_LOG = logging.getLogger(__name__)

_CHUNK_BYTES: Final = 4096
"""Blocks of a backup are multiples of this size, so they are passed on without a copy."""
_MAX_RESPONSE_BYTES: Final = 16 * 1024**2
_LIST_TIMEOUT_S: Final = 60.0
_CLEANUP_S: Final = 5.0


class JobError(Exception):
    """A backup job failed."""


@dataclass(frozen=True, slots=True)
class BackupSettings:
    """The values of the `--backup-*` flags."""

    destination: str
    interval_s: float
    retain_count: int
    retain_age_s: float
    timeout_s: float
    encryption_key_file: str = ""
    s3_endpoint: str = ""
    s3_sse: str = ""
    s3_sse_kms_key_id: str = ""


class BackupJobs:
    """The operations on one member's destination. They raise JobError or EtcdError."""

    def __init__(self, context: ExtensionContext, settings: BackupSettings) -> None:
        self._store = context.store
        self._member = context.member
        self._settings = settings

    async def find_last(self) -> GoodBackup | None:
        """Returns this cluster's newest backup in the destination."""
        timeout_s = min(self._settings.timeout_s, _LIST_TIMEOUT_S)
        lineage = await self._read_lineage()
        found = await self._run("find_last", timeout_s, lineage=lineage)
        if found is None or found["revision"] > self._store.revision:
            return None  # A later revision predates a restore, or this member is behind.
        return GoodBackup(**found)

    async def save(self) -> tuple[str, int]:
        """Stores and verifies a backup. Returns its name and revision."""
        lineage = await self._ensure_lineage()
        members = self._member.members.values()
        saved = await self._run(
            "save",
            self._settings.timeout_s,
            self._send,
            lineage=lineage,
            peer_urls=sorted(
                url for each in members if not each.is_learner for url in each.peer_urls
            ),
            scratch_dir=str(self._member.data_dir),
            reserved_bytes=ENOUGH_FREE_DISK_BYTES,
        )
        return saved["name"], saved["revision"]

    async def prune(self, verified: str) -> list[str]:
        """Deletes the backups that the one named `verified` replaces. Returns their names."""
        deleted: list[str] = await self._run(
            "prune",
            self._settings.timeout_s,
            verified=verified,
            first_revision=self._store.first_revision,
        )
        return deleted

    async def check(self, read_s: float) -> dict[str, Any]:
        """Tries to read the latest backup. Returns the fields of a `BackupCheck` message."""
        lineage = await self._read_lineage()
        try:
            return dict(
                await self._run("check", _LIST_TIMEOUT_S + read_s, lineage=lineage, read_s=read_s)
            )
        except JobError as error:
            return {"error": str(error)}

    async def _read_lineage(self) -> str:
        return lineage_in(await self._store.range(read_request()))

    async def _ensure_lineage(self) -> str:
        """Returns the lineage, or "" if it cannot be created, as when the store is full."""
        await self._store.linearize()
        if not await self._read_lineage():
            item = BatchItem(LINEAGE_KEY, ABSENT, BatchAction.PUT_KEEP, new_value())
            try:
                await self._store.write_batch([item], MEMBER)
            except EtcdError as error:
                detach(error)
        return await self._read_lineage()

    async def _send(self, writer: asyncio.StreamWriter) -> None:
        """Writes the snapshot's length on one line, and then the snapshot."""

        def reject(warning: str) -> None:
            # Stored as the latest backup, it would hide a better one.
            raise JobError(warning)

        def pack(data: memoryview, remaining: int) -> list[tuple[memoryview, int]]:
            return [(data, remaining)]

        chunks = self._store.stream_backup(_CHUNK_BYTES, pack, reject)
        is_first = True
        async with contextlib.aclosing(cast("AsyncGenerator[tuple[memoryview, int]]", chunks)) as c:
            async for data, remaining in c:
                if is_first:
                    writer.write(b"%d\n" % (len(data) + remaining))
                    is_first = False
                writer.write(data)
                await writer.drain()

    async def _run(
        self,
        operation: str,
        timeout_s: float,
        send: Callable[[asyncio.StreamWriter], Awaitable[None]] | None = None,
        **arguments: object,
    ) -> Any:
        """Runs an operation in a new process and returns its result."""
        request = {
            "operation": operation,
            "settings": asdict(self._settings),
            "cluster_id": self._member.cluster_id,
            **arguments,
        }
        ours, theirs = socket.socketpair()
        with ours, theirs, _started(theirs):
            theirs.close()
            reader, writer = await asyncio.open_connection(
                sock=ours.dup(), limit=_MAX_RESPONSE_BYTES
            )
            sending = asyncio.ensure_future(_send_request(writer, request, send))
            receiving = asyncio.ensure_future(reader.readline())
            try:
                async with asyncio.timeout(timeout_s):
                    await asyncio.wait([sending, receiving], return_when=asyncio.FIRST_COMPLETED)
                    if sending.done():
                        sending.result()
                    response = json.loads(await receiving)
            except TimeoutError:
                raise JobError(
                    f"no result after {timeout_s:g} s; check {self._settings.destination}, or "
                    "raise --backup-timeout"
                ) from None
            except ValueError, OSError:
                raise JobError("the backup process exited without a result") from None
            finally:
                sending.cancel()
                receiving.cancel()
                writer.transport.abort()
                await asyncio.gather(sending, receiving, return_exceptions=True)
        for warning in response.get("warnings", ()):
            _LOG.warning("%s", warning)
        if "error" in response:
            raise JobError(response["error"])
        return response["result"]


async def _send_request(
    writer: asyncio.StreamWriter,
    request: dict[str, Any],
    send: Callable[[asyncio.StreamWriter], Awaitable[None]] | None,
) -> None:
    writer.write(json.dumps(request).encode() + b"\n")
    if send is not None:
        await send(writer)


@contextlib.contextmanager
def _started(channel: socket.socket) -> Iterator[None]:
    """Starts the job process with `channel` as its standard input, and ends it on exit."""
    try:
        process = start_module(
            "kvstore.extensions.backups.job_process",
            stdin=channel.fileno(),
            stdout=subprocess.DEVNULL,
            stderr=None,
        )
    except OSError as error:
        raise JobError(f"cannot start the backup process: {error.strerror}") from None
    try:
        yield
    finally:
        # A process that is stuck on a network file system may not exit for a long time.
        threading.Thread(target=_reap, args=(process,), name="backup reaper", daemon=True).start()


def _reap(process: subprocess.Popen[bytes]) -> None:
    """Gives the process time to notice its closed input and remove its partial backup."""
    try:
        process.wait(_CLEANUP_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
