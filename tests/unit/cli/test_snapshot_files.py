"""Tests for `snapshot status` and `restore` with compressed and malformed files."""

from __future__ import annotations

import bz2
import gzip
import hashlib
import io
import lzma
import os
import shutil
import struct
import subprocess
import sys
import tarfile
import zipfile
import zlib
from collections.abc import Callable
from contextlib import chdir, closing
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from kvstore.cli.main import cli
from kvstore.store.backup import bbolt_format, buckets, unpacking
from kvstore.store.backup.bbolt_writer import BoltWriter, in_memory
from kvstore.store.backup.exporting import exported_buckets
from kvstore.store.member.config import MemberConfig
from kvstore.store.statemachine import StateMachine
from tests.support.memory_store import MemoryStore
from tests.unit.store.statemachine.kit import Bench


def with_hash(content: bytes) -> bytes:
    return content + hashlib.sha256(content).digest()


@pytest.fixture(scope="module")
def backup() -> bytes:
    bench = Bench(MemoryStore(StateMachine.TABLES))
    bench.put(b"colour", b"green")
    with closing(bench.store.read()) as txn:
        return with_hash(b"".join(BoltWriter(exported_buckets(txn)).chunks()))


@pytest.fixture(autouse=True)
def _small_wal_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allocating a segment of the default size takes longer than the rest of a restore."""
    config = partial(MemberConfig, wal_segment_bytes=1024**2)
    monkeypatch.setattr("kvstore.store.member.data.restore.MemberConfig", config)


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def snapshot(command: str, content: bytes, *flags: str) -> Result:
    Path("file").write_bytes(content)
    return CliRunner().invoke(cli, ["snapshot", command, "file", *flags])


def zipped(*contents: bytes) -> bytes:
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("folder/", b"")
        for number, content in enumerate(contents):
            archive.writestr(f"../{number}", content)
    return out.getvalue()


def tarred(content: bytes, name: str = "backup/db") -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        for each, data in (("README", b"nightly"), (name, content)):
            info = tarfile.TarInfo(each)
            info.size = len(data)
            archive.addfile(info, io.BytesIO(data))
    return out.getvalue()


PACKERS: dict[str, Callable[[bytes], bytes]] = {
    "gz": gzip.compress,
    "zst": unpacking.zstd.compress,  # type: ignore[attr-defined]
    "bz2": bz2.compress,
    "xz": lzma.compress,
    "zip": zipped,
    "tar": tarred,
}


def packed(content: bytes, formats: str) -> bytes:
    for name in formats.split("."):
        content = PACKERS[name](content)
    return content


@pytest.fixture(scope="module")
def outputs(backup: bytes, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Returns the output of each command for the uncompressed backup."""
    with chdir(tmp_path_factory.mktemp("uncompressed")):
        restored = snapshot("restore", backup, "--data-dir=data").output
        assert restored.startswith("Restored revision 2 ")
        return {"status": snapshot("status", backup).output, "restore": restored}


@pytest.mark.parametrize("formats", [*PACKERS, "tar.gz", "tar.zst", "gz.tar", "tar.gz.zip"])
def test_compressed_backup_gives_the_same_results(
    outputs: dict[str, str], backup: bytes, formats: str
) -> None:
    assert snapshot("status", packed(backup, formats)).output == outputs["status"]
    result = snapshot("restore", packed(backup, formats), "--data-dir=data")
    assert result.output == outputs["restore"]
    assert sorted(path.name for path in Path().iterdir()) == ["data", "file"]
    assert not Path("data/member/scratch").exists()


@pytest.mark.parametrize("formats", PACKERS)
def test_truncated_archive_is_rejected(backup: bytes, formats: str) -> None:
    content = packed(backup, formats)
    result = snapshot("restore", content[: len(content) // 2], "--data-dir=data")
    assert result.exit_code == 1
    assert result.output.startswith("Error: file cannot be used: ")
    assert not Path("data").exists()


def test_standard_input(backup: bytes) -> None:
    result = CliRunner().invoke(cli, ["snapshot", "restore", "-"], input=packed(backup, "zip"))
    assert result.output.startswith("Restored revision 2 ")


@pytest.mark.parametrize("name", ["-", "pipe"])
def test_stalled_pipe_is_read_to_its_end(backup: bytes, name: str) -> None:
    Path("whole").write_bytes(backup)
    os.mkfifo("pipe")
    write = "(head -c 3 whole; sleep 1; tail -c +4 whole)" + (" |" if name == "-" else " >pipe &")
    script = f'{write} "$0" -m kvstore.cli.main snapshot restore {name}'
    output = subprocess.check_output(["sh", "-c", script, sys.executable], text=True)
    assert output.startswith("Restored revision 2 ")


def test_pipe_whose_descriptor_exceeds_the_limit_of_select(backup: bytes) -> None:
    script = (
        'ulimit -n 2048; for n in {3..1100}; do eval "exec $n</dev/null"; done; '
        'exec "$0" -m kvstore.cli.main snapshot restore /dev/stdin'
    )
    output = subprocess.check_output(["bash", "-ec", script, sys.executable], input=backup)
    assert output.startswith(b"Restored revision 2 ")


def test_error_for_an_empty_name_does_not_suggest_the_root_directory() -> None:
    result = CliRunner().invoke(cli, ["--endpoints=127.0.0.1:1", "snapshot", "save", ""])
    assert ". is a directory; specify a file path, or ./ for a destination" in result.stderr


def test_ambiguous_archives_are_rejected(backup: bytes) -> None:
    assert "several backups" in snapshot("status", zipped(backup, backup)).output
    assert "data directory" in snapshot("status", tarred(b"", "member/wal/0-0.wal")).output


@pytest.mark.patches
def test_decompression_is_bounded(backup: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "more than 4 layers" in snapshot("status", packed(backup, "gz.gz.gz.gz.gz")).output
    assert "does not contain a backup" in snapshot("status", gzip.compress(bytes(10**6))).output
    header = tarfile.TarInfo("huge")
    header.type, header.size = tarfile.XHDTYPE, 2**32
    assert "headers of the tar file" in snapshot("status", header.tobuf() + bytes(17 << 20)).output
    monkeypatch.setattr(unpacking, "_SLACK_BYTES", 4096)
    assert "unpacks to more than" in snapshot("status", gzip.compress(backup + bytes(10**6))).output


@pytest.mark.parametrize("head", [tarred(b""), gzip.compress(b"")], ids=["tar", "gzip"])
def test_a_small_file_cannot_unpack_to_gigabytes(head: bytes) -> None:
    content = packed(head, "zst") + packed(bytes(2**24), "zst") * 100
    assert len(content) < 100_000
    assert "unpacks to more than" in snapshot("status", content).output


def bolt_file(*bodies: tuple[int, int, bytes]) -> bytes:
    """Returns a bbolt file whose pages, starting at 2, have these kinds, element counts and
    bodies."""
    content = b"".join(bbolt_format.pack_meta(number, 2, 2 + len(bodies)) for number in (0, 1))
    for number, (kind, count, body) in enumerate(bodies, 2):
        content += (bbolt_format.HEADER.pack(number, kind, count, 0) + body).ljust(
            bbolt_format.PAGE_BYTES, b"\0"
        )
    return with_hash(content)


def journal_file(records: bytes) -> bytes:
    journal = in_memory(buckets.KVSTORE_JOURNAL, [(b"k", zlib.compress(records))])
    return with_hash(b"".join(BoltWriter([journal]).chunks()))


MALFORMED = {
    "overlap": bolt_file(
        (bbolt_format.LEAF, 2, struct.pack("<8I", 1, 32, 1, 16, 1, 17, 1, 16) + b"ab" + bytes(16))
    ),
    "more than once": bolt_file(
        (bbolt_format.BRANCH, 2, bbolt_format.BRANCH_ELEMENT.pack(0, 0, 3) * 2),
        (bbolt_format.LEAF, 0, b""),
    ),
    "too many records": journal_file(b"\xdd\x7f\xff\xff\xff"),
    "cannot decode a record": journal_file(b"\x91\x92\xdd\x00\x10\x00\x00" + b"\xc0" * 2**20),
}


@pytest.mark.parametrize("command", ["status", "restore"])
@pytest.mark.parametrize("reason", MALFORMED)
def test_both_commands_reject_a_malformed_file(command: str, reason: str) -> None:
    result = snapshot(command, MALFORMED[reason])
    assert result.exit_code == 1
    assert reason in result.output


def test_a_file_without_hash_and_log_is_restored_with_a_warning(backup: bytes) -> None:
    status = snapshot("status", backup[:-32])
    assert status.exit_code == 0
    assert "--skip-hash-check" in status.stderr
    restored = snapshot("restore", backup[:-32], "--skip-hash-check")
    assert restored.exit_code == 0
    assert "Warning: etcd's WAL" in restored.stderr


def test_prepared_directories_survive_a_failure_and_are_usable(backup: bytes) -> None:
    for name in ("data", "log"):
        Path(name, "lost+found").mkdir(parents=True)
        Path(name).chmod(0o750)
    flags = ("--data-dir=data", "--wal-dir=log")
    assert snapshot("restore", b"not a backup", *flags).exit_code == 1
    assert snapshot("restore", b"not a backup", "--data-dir=new/nested").exit_code == 1
    found = sorted(map(str, Path().rglob("*")))
    assert found == ["data", "data/lost+found", "file", "log", "log/lost+found"]
    assert snapshot("restore", backup, *flags).exit_code == 0
    assert Path("data").stat().st_mode & 0o777 == 0o750


def test_a_restored_directory_is_private(backup: bytes) -> None:
    assert snapshot("restore", backup, "--data-dir=data").exit_code == 0
    for path in (Path("data"), *Path("data").rglob("*")):
        assert path.stat().st_mode & 0o777 == (0o700 if path.is_dir() else 0o600), path


def test_a_backup_is_not_mixed_with_messages() -> None:
    command = [sys.executable, "-m", "kvstore.cli.main", "--endpoints=127.0.0.1:1"]
    command += ["snapshot", "save", "-"]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    assert done.returncode == 128
    assert b"redirect standard error elsewhere" in done.stdout


def test_a_peer_url_that_serve_rejects_is_not_restored(backup: bytes) -> None:
    result = snapshot("restore", backup, "--initial-advertise-peer-urls=10.0.0.1:2380")
    assert "invalid peer URL" in result.output
    assert not Path("default.etcd").exists()


@pytest.mark.patches
def test_status_works_on_a_full_backup_volume(
    backup: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = shutil.disk_usage(tmp_path)

    def disk_usage(path: str | Path) -> object:
        return usage._replace(free=0) if Path(path).is_relative_to(tmp_path.resolve()) else usage

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)
    assert snapshot("status", packed(backup, "gz")).exit_code == 0


@pytest.mark.parametrize("command", ["status - <&-", "save - >&-"])
def test_a_closed_standard_stream_is_an_error_without_a_traceback(command):
    script = f'"$0" -m kvstore.cli.main snapshot {command}'
    done = subprocess.run(
        ["sh", "-c", script, sys.executable], capture_output=True, text=True, check=False
    )
    assert done.returncode != 0
    assert done.stderr.endswith("is closed; specify a file\n")
