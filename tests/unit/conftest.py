"""Keeps the files of unit tests in memory, because most of them start members that call fsync."""

import os
import tempfile
from pathlib import Path

import pytest

_MEMORY = "/dev/shm"
_ON_DISK = Path(__file__).parent / "store" / "storage"


def _is_usable(directory: str) -> bool:
    if not os.access(directory, os.W_OK):
        return False
    system = os.statvfs(directory)
    return system.f_bavail * system.f_frsize > 4 * 2**30 and not system.f_flag & os.ST_NOEXEC


@pytest.fixture
def tmp_path(request):
    """With `--basetemp`, this is pytest's own fixture, which keeps the files of failed tests."""
    needs_disk = request.config.option.basetemp or request.path.is_relative_to(_ON_DISK)
    if needs_disk or not _is_usable(_MEMORY):
        yield request.getfixturevalue("tmp_path")
        return
    with tempfile.TemporaryDirectory(prefix="kvstore-test-", dir=_MEMORY) as directory:
        yield Path(directory)
