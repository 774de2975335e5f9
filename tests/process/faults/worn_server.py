"""A server with small log segments and frequent snapshots, on a disk that may have a bad sector.

Run it as `python -m tests.process.faults.worn_server serve …`. With UNREADABLE=OFFSET:PATH, every
read of that byte of the file fails, whatever name the file has later.
"""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from kvstore.cli.main import main
from kvstore.server import daemon


def shrink_files() -> None:
    member = daemon.Member
    sizes = {"wal_segment_bytes": 64 * 1024, "snapshot_min_wal_bytes": 0, "snapshot_count": 50}
    daemon.Member = lambda config, *args, **more: member(replace(config, **sizes), *args, **more)


def fail_reads(path: str, bad_offset: int) -> None:
    bad_file = os.fstat(os.open(path, os.O_RDONLY))  # stays open, so that no file reuses the inode

    def failing(read: Callable[..., Any]) -> Callable[..., Any]:
        def checked(fd: int, wanted: Any, offset: int) -> Any:
            size = wanted if isinstance(wanted, int) else sum(map(len, wanted))
            if offset <= bad_offset < offset + size and os.path.samestat(os.fstat(fd), bad_file):
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            return read(fd, wanted, offset)

        return checked

    os.pread, os.preadv = failing(os.pread), failing(os.preadv)


if __name__ == "__main__":
    shrink_files()
    offset, _, path = os.environ.get("UNREADABLE", "").partition(":")
    if path:
        fail_reads(path, int(offset))
    sys.argv[0] = "kvstore"
    main()
