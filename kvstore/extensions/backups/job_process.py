"""The subprocess that runs one backup job for `job`.

Its standard input is a socket. It reads a request as a line of JSON, followed by the snapshot for
`save`, and writes the response as a line of JSON. It cancels the job when the socket closes.

After an upgrade in place, a member of the previous version runs this module until it is restarted,
so newer fields of a request are optional.
"""

from __future__ import annotations

import hashlib
import json
import os
import select
import shutil
import signal
import socket
import sys
import tempfile
import threading
import time
from contextlib import suppress
from io import BufferedReader
from pathlib import Path
from typing import IO, Any, Final

from kvstore.extensions.backups.destination import Destination, open_destination
from kvstore.extensions.backups.manifest import Manifest
from kvstore.extensions.backups.objects import CHUNK_BYTES, BackupError, UnreadableObjectError
from kvstore.extensions.backups.retention import expired
from kvstore.extensions.backups.selection import latest_of

_NICE: Final = 10
_CLEANUP_S: Final = 3.0
_INCOMPLETE_AGE_S: Final = 24 * 3600.0
"""The minimum age of an incomplete backup that is removed. It allows for clock skew."""
_SYNC_BYTES: Final = 4 << 20
"""The temporary file is synced in small steps, so that the log never waits behind a large flush."""
_MAX_WARNINGS: Final = 10

_canceled: Final = threading.Event()
_warnings: Final[list[str]] = []
"""Returned with the response, for the member's log."""


def run_job(request: dict[str, Any], source: BufferedReader) -> object:
    """Runs a request and returns its result. Raises BackupError."""
    settings = request["settings"]
    destination = open_destination(
        settings["destination"],
        s3_endpoint=settings["s3_endpoint"],
        s3_sse=settings.get("s3_sse", ""),
        s3_sse_kms_key_id=settings.get("s3_sse_kms_key_id", ""),
        key_file=settings["encryption_key_file"],
        warn=_warnings.append,
    )
    if request["operation"] == "check":
        return check_latest(
            destination, request["cluster_id"], request["lineage"], request["read_s"]
        )
    operation = {"find_last": _find_last, "save": _save, "prune": _prune}[request["operation"]]
    return operation(destination, request, source)


def _find_last(destination: Destination, request: dict[str, Any], _: BufferedReader) -> object:
    now = time.time()
    # A wrong clock must not postpone the next backup.
    own = [each for each in _own_backups(destination, request) if each.time <= now]
    if not own:
        return None
    return {"name": own[-1].name, "revision": own[-1].revision, "age_s": now - own[-1].time}


def _own_backups(destination: Destination, request: dict[str, Any]) -> list[Manifest]:
    """Lists this cluster's scheduled backups. `_prune` reports the ones that cannot be read."""
    try:
        backups = destination.backups(lambda _warning: None)
    except UnreadableObjectError:
        return []
    own = request["cluster_id"], request["lineage"]
    return [each for each in backups if (each.cluster_id, each.lineage) == own and not each.manual]


def _site(peer_urls: list[str]) -> str:
    """Identifies the URLs within this host's network stack. Host names are not unique enough."""
    try:
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text()
        network = Path("/proc/self/ns/net").readlink()
    except OSError:
        return ""
    return hashlib.sha256(f"{boot_id} {network} {peer_urls}".encode()).hexdigest()[:16]


def _save(destination: Destination, request: dict[str, Any], source: BufferedReader) -> object:
    size_bytes = int(source.readline() or 0)
    if not size_bytes:
        raise BackupError("the member sent no snapshot")
    taken_at, directory = time.time(), request["scratch_dir"]
    try:
        # The file has no name, so it disappears even if this process is killed.
        with tempfile.TemporaryFile(dir=directory) as file:
            _receive(source, size_bytes, file, directory, request["reserved_bytes"])
            # Neither step may prevent the backup. `_prune` repeats both, and reports a failure.
            with suppress(BackupError):  # Partial files may be what fills the destination.
                _remove_incomplete(destination, request, taken_at)
            times = [taken_at]
            with suppress(BackupError):
                times += (
                    each.first_time or each.time for each in _own_backups(destination, request)
                )
            manifest = destination.store(
                Path(f"/proc/self/fd/{file.fileno()}"),
                cluster_id=request["cluster_id"],
                time=taken_at,
                lineage=request["lineage"],
                interval_s=request["settings"].get("interval_s", 0.0),
                first_time=min(times),
                site=_site(request.get("peer_urls", [])),
                check=_raise_if_canceled,
            )
    except OSError as error:
        raise BackupError(
            f"cannot write a temporary snapshot to {directory}: {error.strerror}"
        ) from None
    return {"name": manifest.name, "revision": manifest.revision}


def _receive(
    source: BufferedReader, left_bytes: int, file: IO[bytes], directory: str, reserved_bytes: int
) -> None:
    """Writes the snapshot and its checksum to a file, unless the member needs the space."""
    digest, unsynced_bytes = hashlib.sha256(), 0
    while left_bytes:
        if shutil.disk_usage(directory).free < left_bytes + reserved_bytes:
            raise BackupError(
                f"cannot write a temporary snapshot to {directory}: it needs "
                f"{left_bytes + reserved_bytes:,} free bytes; free some space on this disk"
            )
        chunk = source.read(min(left_bytes, CHUNK_BYTES))
        if not chunk:
            raise BackupError("the member sent an incomplete snapshot")
        digest.update(chunk)
        file.write(chunk)
        left_bytes -= len(chunk)
        unsynced_bytes += len(chunk)
        if unsynced_bytes >= _SYNC_BYTES:
            os.fdatasync(file.fileno())
            unsynced_bytes = 0
    file.write(digest.digest())
    file.flush()


def _prune(destination: Destination, request: dict[str, Any], _: BufferedReader) -> object:
    settings, verified = request["settings"], destination.manifest(request["verified"])
    backups = expired(
        destination.backups(_warnings.append),
        verified,
        count=settings["retain_count"],
        age_s=settings["retain_age_s"],
        first_revision=request.get("first_revision", 0),
    )
    errors = []
    for each in backups:
        _raise_if_canceled()  # an operator may have stopped the member to keep its backups
        try:
            destination.delete(each)
        except BackupError as error:  # One protected backup must not keep all older ones.
            errors.append(error)
    if errors:
        raise errors[0]
    _remove_incomplete(destination, request, verified.time)
    return [each.name for each in backups]


def _remove_incomplete(destination: Destination, request: dict[str, Any], now: float) -> None:
    destination.remove_incomplete(
        cluster_id=request["cluster_id"],
        before=now - _INCOMPLETE_AGE_S - request["settings"]["timeout_s"],
    )


def _raise_if_canceled() -> None:
    """Not called after verification, so a backup that a restore may have seen is not withdrawn."""
    if _canceled.is_set():
        raise BackupError("the backup was canceled")


def _cancel_on_close(channel: socket.socket) -> None:
    """Lets the job remove its partial backup, and exits even if that hangs."""
    poll = select.poll()
    poll.register(channel, select.POLLHUP)
    poll.poll()
    _canceled.set()
    time.sleep(_CLEANUP_S)
    os._exit(1)


def _main() -> None:
    os.nice(_NICE)
    # A signal to the member's process group also stops the member, which then closes the socket.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    channel = socket.socket(fileno=sys.stdin.fileno())
    channel.setblocking(True)
    threading.Thread(target=_cancel_on_close, args=(channel,), daemon=True).start()
    source = channel.makefile("rb")
    if not (request := source.readline()):
        return
    try:
        response = {"result": run_job(json.loads(request), source)}
    except BackupError as error:
        response = {"error": str(error)}
    except Exception as error:  # A traceback would corrupt the member's JSON log.
        response = {"error": f"unexpected error, please report it: {error!r}"}
    response["warnings"] = _warnings[:_MAX_WARNINGS]
    channel.sendall(json.dumps(response).encode() + b"\n")


# ---- readability --------------------------------------------------------------------------------
# Checks that a cluster's latest backup can be found, decrypted and decompressed.


_ATTEMPTS: Final = 2
"""Retention can delete a backup between the listing and the read."""


def check_latest(
    destination: Destination, cluster_id: int, lineage: str, read_s: float
) -> dict[str, Any]:
    """Returns the fields of a `BackupCheck` message. Reads for about `read_s` at most."""
    for _ in range(_ATTEMPTS):
        result: dict[str, Any] = {}
        try:
            own = [
                each
                for each in destination.backups()
                if each.cluster_id == cluster_id and each.lineage in ("", lineage)
            ]
            if own:
                latest = latest_of(own, cluster_id, destination.location)
                result = {"name": latest.name, "revision": latest.revision}
                result["complete"] = _read(destination, latest, time.monotonic() + read_s)
        except BackupError as error:
            result["error"] = str(error)
        else:
            break
    return result


def _read(destination: Destination, manifest: Manifest, deadline: float) -> bool:
    """Returns whether it reached the end. It always reads the first chunk, which tests the key."""
    with destination.open(manifest) as file:
        while file.read(CHUNK_BYTES):
            if time.monotonic() > deadline:
                return False
    return True


if __name__ == "__main__":
    try:
        _main()
    except ConnectionError:
        os._exit(1)  # the member has canceled the job
    os._exit(0)
