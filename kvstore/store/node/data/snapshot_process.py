"""The subprocess that copies the live store for a follower (see `process_image`).

LMDB writes the image while another thread verifies the store. The member frames the image as a
snapshot file, so the follower receives the same bytes as if it were sent one.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from threading import Thread

from kvstore.store.statemachine.membership import conf_state
from kvstore.store.statemachine.meta import load_state
from kvstore.store.statemachine.tables import TABLES
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.lmdb.verification import verify_in_full
from kvstore.store.storage.process_image import ProcessImage, announce, fail, produce
from kvstore.store.storage.snapshot import SnapshotHeader, encode_header, parse_header
from kvstore.store.storage.snapshot_stream import FramedImage
from kvstore.store.storage.store import EngineInfo, ReadTxn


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
    with closing(LmdbStore(path, TABLES, read_only=True)) as store, closing(store.read()) as txn:

        def copy() -> None:
            try:
                store.copy_to_descriptor(txn, sys.stdout.fileno())
            except Exception as error:
                fail(error)

        header = describe(txn, cluster_id, store.engine)
        announce(store.image_bytes(txn), encode_header(header))
        copying = Thread(target=copy)
        copying.start()
        try:
            verify_in_full(path, TABLES, without=verified)
        except Exception as error:
            fail(error)  # The transaction cannot be closed while it is being copied.
        copying.join()


if __name__ == "__main__":
    produce(_write_image)
