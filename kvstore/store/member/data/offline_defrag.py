"""Defragments the store of a stopped member, with the steps that a running member takes."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

from kvstore.store.member.config import MemberConfig
from kvstore.store.member.data.member_files import MemberFiles
from kvstore.store.member.host import OsHost
from kvstore.store.statemachine import StateMachine
from kvstore.store.storage.access import check_access
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.errors import StorageError
from kvstore.store.storage.layout import Layout


def defragment(data_dir: Path) -> tuple[int, int]:
    """Returns the store's size in bytes before and after. Raises StorageError or OSError."""
    layout, disk = Layout(data_dir), OsDisk()
    check_access(layout, writable=True)
    layout.reject_etcd_directory(disk)
    if not disk.exists(layout.store_mark):
        raise StorageError("it is not a member's data directory; check --data-dir")
    if (owner := layout.store_mark.stat().st_uid) != os.geteuid():
        raise StorageError(
            f"its files belong to uid {owner}, which could not use the new ones; run the command "
            "as that user"
        )
    config = MemberConfig("", data_dir, (), (), (), {})
    with closing(MemberFiles.lock(config, OsHost())) as files:
        if not files.store_trusted():
            raise StorageError(
                "the store may be incomplete; start the member, which rebuilds it, and then run "
                "`kvstore defrag`"
            )
        before_bytes = disk.size(layout.store)
        files.resume_freeze()
        files.verify_store()
        # This rejects the store of a newer version, which a copy might not preserve.
        StateMachine(files.open_store(), files.machine_config)
        try:
            files.copy_store(repack=True)
            files.take_next_store()
        finally:
            files.drop_next_store()
        files.close_store_clean()
        return before_bytes, disk.size(layout.store)
