"""Rewrites a closed store so that its pages are full.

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

from kvstore.store.storage.lmdb.engine import open_file, table_name
from kvstore.store.storage.subprocesses import enter_background, run_module

_TXN_RECORDS: Final = 100_000
_DATABASES_MAX: Final = 64


def repack(path: Path, stop: Callable[[], bool]) -> None:
    """Raises StoreFailedError or CopyCanceledError, and then leaves the file as it was.

    Verify the store first, because the result hides any corruption of its structure.
    """
    packed = path.with_suffix(".tmp")
    try:
        packed.unlink(missing_ok=True)
        run_module(__name__, path, "repacking", stop, str(packed))
        packed.replace(path)
    finally:
        packed.unlink(missing_ok=True)


def _rewrite(path: Path, target: Path) -> None:
    options = {
        "max_dbs": _DATABASES_MAX,
        "lock": False,
        "map_size": 4 * path.stat().st_size + 2**24,
    }
    with (
        closing(open_file(path, readonly=True, **options)) as old,
        closing(open_file(target, sync=False, mode=0o600, **options)) as new,
    ):
        with old.begin() as txn:
            names = [table_name(bytes(name)) for name, _ in txn.cursor()]
        for name in names:
            source, table = old.open_db(name, create=False), new.open_db(name)
            with old.begin(source) as reading:
                records, added = iter(reading.cursor()), 1
                while added:
                    with new.begin(table, write=True) as txn:
                        _, added = txn.cursor().putmulti(islice(records, _TXN_RECORDS), append=True)
                with new.begin() as txn:
                    if txn.stat(table)["entries"] != reading.stat(source)["entries"]:
                        sys.exit(f"records of table {name!r} are missing in the copy")
        new.sync(True)


if __name__ == "__main__":
    enter_background()
    _rewrite(Path(sys.argv[1]), Path(sys.argv[2]))
