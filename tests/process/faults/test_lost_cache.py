"""Loss of unsynced page cache contents without a reboot.

The disks are local image files, mounted in a private mount namespace. This requires root and a
kernel with loop devices.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.builds import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(120)]

_MOUNTS = """
set -e
cd "$1"; mkdir -p room disk
mount -t tmpfs -o size=8M tmpfs room
truncate -s "$2" room/image
mkfs.ext4 -q -I 256 -O ^has_journal room/image
mount -o loop room/image disk
touch mounted
exec "$3" -c "$4"
"""

_HEAD = """
import os, subprocess, sys, time
from pathlib import Path
from kvstore.store.storage.errors import StoreCorruptError
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.page_cache import cache_id
from kvstore.store.storage.store import TableSpec

DISK = Path("disk").resolve()
PATH = DISK / "store.mdb"

def opened():
    return LmdbStore(PATH, [TableSpec("t")], map_bytes=1 << 30)

def fill(store, megabytes):
    for number in range(megabytes):
        txn = store.write()
        txn.put("t", b"%d" % number, os.urandom(1 << 20))
        txn.commit()
        txn.close()

def send_to_disk():
    # Start writeback without waiting for the result, as the kernel does after 30 seconds.
    from kvstore.store.storage.page_cache import _function
    fd = os.open(PATH, os.O_RDONLY)
    _function("sync_file_range")(fd, 0, 0, 2)
    os.close(fd)
    time.sleep(1)
"""


def on_a_disk(directory: Path, size: str, script: str) -> str:
    """Runs a script with a disk of the given size, backed by only 8 MB, and returns its output."""
    if not all(map(shutil.which, ("unshare", "mkfs.ext4"))):
        pytest.skip("needs unshare and mkfs.ext4")
    done = subprocess.run(
        ["unshare", "--mount", "sh", "-c", _MOUNTS, "sh", str(directory), size]
        + [sys.executable, _HEAD + script],
        capture_output=True,
        text=True,
        check=False,
        env={"PYTHONPATH": str(ROOT), "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"},
    )
    if not (directory / "mounted").exists():
        pytest.skip(f"cannot mount a disk here: {done.stderr.strip()}")
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_remounted_disk_has_a_different_cache_id(tmp_path: Path) -> None:
    """The ID changes even though the path, the file and the boot are the same."""
    output = on_a_disk(
        tmp_path,
        "6M",
        """
PATH.write_bytes(b"x")
names = [cache_id(PATH), cache_id(PATH)]
for _ in range(3):
    subprocess.check_call(["umount", str(DISK)])
    subprocess.check_call(["mount", "-o", "loop", "room/image", str(DISK)])
    names.append(cache_id(PATH))
print(all(names), names[0] == names[1], len(set(names)))
""",
    )
    assert output == "True True 4\n"


def test_open_store_detects_failed_writeback(tmp_path: Path) -> None:
    output = on_a_disk(
        tmp_path,
        "100M",
        """
store = opened()
fill(store, 20)
store.check_written()
send_to_disk()
for attempt in store.check_written, lambda: store.copy_to(Path("copy")):
    try:
        attempt()
    except StoreCorruptError as error:
        print(error)
""",
    )
    assert output.count("is corrupt in its on-disk pages: a write failed") == 2


def test_failed_writeback_after_a_kill_is_reported_once_at_the_next_start(tmp_path: Path) -> None:
    output = on_a_disk(
        tmp_path,
        "100M",
        """
if not os.fork():
    fill(opened(), 20)
    os._exit(0)
os.wait()
send_to_disk()
for _ in range(2):
    try:
        opened().close()
        print("opened")
    except StoreCorruptError as error:
        print("refused")
""",
    )
    assert output == "refused\nopened\n"
