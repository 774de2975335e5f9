"""Copies a store so that its pages are full.

LMDB merges a page only when less than a quarter of it is used, and its own copies keep pages as
they are. This runs in a subprocess, because it would take the GIL for every record.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Final

from kvstore.store.storage.limits import MAP_BYTES_MIN
from kvstore.store.storage.lmdb.engine import open_file, table_name
from kvstore.store.storage.subprocesses import enter_background, run_module

_TXN_RECORDS: Final = 100_000
_DATABASES_MAX: Final = 64


def repack(path: Path, target: Path, stop: Callable[[], bool]) -> None:
    """Writes the last commit of a store, which may be open, to a new file and syncs it.

    Verify the store first, because the result hides any corruption of its structure. Raises
    StoreFailedError or CopyCanceledError, and then leaves no file.
    """
    try:
        run_module(__name__, path, "repacking", stop, str(target))
    except BaseException:
        target.unlink(missing_ok=True)
        raise


def _rewrite(path: Path, target: Path) -> None:
    options = {"max_dbs": _DATABASES_MAX, "map_size": 4 * path.stat().st_size + MAP_BYTES_MIN}
    with (
        closing(open_file(path, readonly=True, **options)) as old,
        closing(open_file(target, sync=False, lock=False, mode=0o600, **options)) as new,
    ):
        with old.begin() as txn:
            names = [table_name(bytes(name)) for name, _ in txn.cursor()]
        sources = {name: old.open_db(name, create=False) for name in names}
        with old.begin() as reading:
            for name, source in sources.items():
                table = new.open_db(name)
                records, added = iter(reading.cursor(source)), 1
                while added:
                    with new.begin(table, write=True) as txn:
                        _, added = txn.cursor().putmulti(islice(records, _TXN_RECORDS), append=True)
                with new.begin() as txn:
                    if txn.stat(table)["entries"] != reading.stat(source)["entries"]:
                        sys.exit(f"records of table {name!r} are missing in the copy")
        new.sync(True)


if __name__ == "__main__":
    enter_background(is_awaited=True)
    _rewrite(Path(sys.argv[1]), Path(sys.argv[2]))
