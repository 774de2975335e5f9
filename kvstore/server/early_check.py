"""Starts the check of a large store while the server's modules are still being imported.

The imports take half as long as the check of a million keys, so this module needs few of them.
"""

from pathlib import Path

from kvstore.store.statemachine.tables import TABLES
from kvstore.store.storage.layout import Layout
from kvstore.store.storage.lmdb.verification import verify_early


def start_store_check(data_dir: Path) -> None:
    """Does nothing unless the directory has a large store."""
    verify_early(Layout(data_dir).store, TABLES)
