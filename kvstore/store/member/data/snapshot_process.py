"""The subprocess that copies the live store for a follower (see `process_image`).

One thread writes the image while another verifies the store. The member frames the image as a
snapshot file, so the follower need not know that it is not sent one.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from threading import Thread
from typing import Final

from kvstore.store.statemachine.membership import conf_state
from kvstore.store.statemachine.meta import load_state
from kvstore.store.statemachine.tables import TABLES
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.lmdb.verification import verify_in_full
from kvstore.store.storage.process_image import ProcessImage, announce, fail, produce
from kvstore.store.storage.snapshot import SnapshotHeader, encode_header, parse_header
from kvstore.store.storage.snapshot_stream import FramedImage
from kvstore.store.storage.store import EngineInfo, ReadTxn

_WHOLE_FILE_RATIO_MAX: Final = 1.125
"""A file with few free pages is sent as it is, because that is faster than leaving them out."""


def describe(txn: ReadTxn, cluster_id: int, engine: EngineInfo) -> SnapshotHeader:
    """Returns the header of a snapshot of this transaction."""
    state = load_state(txn)
    conf = conf_state(state.members.values())
    return SnapshotHeader(state.applied_index, state.applied_term, conf, cluster_id, engine)


def start_snapshot(
    path: Path, cluster_id: int, verified: Sequence[str], on_exit: Callable[[], None]
) -> FramedImage:
    """Starts a snapshot of the store file at `path`. Raises StorageError.

    The subprocess skips the `verified` tables, which the caller verifies in a cheaper way.
    """
    request = json.dumps([cluster_id, verified]).encode()
    image = ProcessImage(__name__, path, "sending a snapshot", on_exit, request)
    return FramedImage(parse_header(path, image.metadata), image)


def _write_image(path: Path, request: bytes) -> None:
    cluster_id, verified = json.loads(request)
    with (
        closing(LmdbStore(path, TABLES, read_only=True)) as store,
        closing(store.begin_file_copy()) as whole_file,
    ):
        txn = whole_file.txn
        size_bytes = store.image_bytes(txn)
        write: Callable[[int], None] = partial(store.copy_to_descriptor, txn)
        if whole_file.size_bytes <= size_bytes * _WHOLE_FILE_RATIO_MAX:
            size_bytes, write = whole_file.size_bytes, whole_file.write_to
        announce(size_bytes, encode_header(describe(txn, cluster_id, store.engine)))
        _copy_and_verify(write, path, verified)


def _copy_and_verify(write: Callable[[int], None], path: Path, verified: Sequence[str]) -> None:
    """Ends the process on any error, because a transaction cannot be closed during its copy."""

    def copy() -> None:
        try:
            write(sys.stdout.fileno())
        except Exception as error:
            fail(error)

    copying = Thread(target=copy)
    copying.start()
    try:
        verify_in_full(path, TABLES, without=verified)
    except Exception as error:
        fail(error)
    copying.join()


if __name__ == "__main__":
    produce(_write_image)
