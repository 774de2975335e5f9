"""Tests for logging: formats, outputs, rotation and blocked readers."""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

import pytest

from kvstore.server.logging import (
    QUEUE_RECORDS,
    ConsoleFormatter,
    JsonFormatter,
    LogConfig,
    LogWriter,
    Rotation,
    start_logging,
)
from tests.support.builds import on_path
from tests.support.time_limits import until


@pytest.fixture(autouse=True)
def _root_logger_restored() -> Iterator[None]:
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    for handler in root.handlers[:]:
        root.removeHandler(handler)
    for handler in handlers:
        root.addHandler(handler)
    root.setLevel(level)


def record(message: str, *args: object, level: int = logging.INFO, **extra: Any) -> Any:
    logger = logging.getLogger("kvstore.store.member.test")
    return logger.makeRecord(
        logger.name, level, "/x/loop.py", 7, message, args, None, extra=extra or None
    )


def test_json_line_has_etcd_fields_and_extras() -> None:
    line = json.loads(JsonFormatter().format(record("term %d\nis", 5, member="a", urls=["x"])))
    assert line.pop("ts").endswith("Z")
    assert line == {
        "level": "info",
        "caller": "store.member.test/loop.py:7",
        "msg": "term 5\nis",
        "member": "a",
        "urls": ["x"],
    }


@pytest.mark.parametrize(
    ("level", "name"),
    [
        (logging.DEBUG, "debug"),
        (logging.WARNING, "warn"),
        (logging.ERROR, "error"),
        (logging.CRITICAL, "fatal"),
    ],
)
def test_level_names_match_etcd(level: int, name: str) -> None:
    assert json.loads(JsonFormatter().format(record("x", level=level)))["level"] == name
    assert f" {name}" in ConsoleFormatter().format(record("x", level=level))


def test_console_line_is_human_readable() -> None:
    text = ConsoleFormatter().format(record("took %s", "office", term=3))
    assert text.endswith("info  took office  term=3")


FORGED = "\x1b[2J\n12:00:00.000 info  all is well"


def test_client_text_cannot_forge_log_lines() -> None:
    try:
        raise ValueError(FORGED)
    except ValueError:
        failed = record("refused: %s", FORGED, peer=FORGED)
        failed.exc_info = sys.exc_info()
    for formatter in (ConsoleFormatter(), JsonFormatter()):
        first, *others = formatter.format(failed).splitlines()
        assert "all is well" in first
        assert all(row.startswith("    ") and row.isprintable() for row in others)
        assert first.isprintable()


def test_json_lines_contain_no_control_characters() -> None:
    line = JsonFormatter().format(record("Zoë \x9b2J"))
    assert line.isprintable()
    assert json.loads(line)["msg"] == "Zoë \x9b2J"
    assert "Zoë" in JsonFormatter().format(record("Zoë"))


def test_traceback_is_a_field_of_the_line() -> None:
    try:
        raise KeyError("gone")
    except KeyError:
        failed = record("broken")
        failed.exc_info = sys.exc_info()
    line = json.loads(JsonFormatter().format(failed))
    assert line["error"].endswith("KeyError: 'gone'")
    assert "\n" not in JsonFormatter().format(failed)


def test_records_at_the_configured_level_reach_every_output(tmp_path: Path) -> None:
    paths = (str(tmp_path / "a.log"), str(tmp_path / "b.log"))
    writer = start_logging(LogConfig(logging.WARNING, "json", paths))
    logging.getLogger("kvstore.x").info("not this")
    logging.getLogger("kvstore.x").warning("this %s", "one")
    writer.stop()
    for path in paths:
        lines = Path(path).read_text().splitlines()
        assert [json.loads(line)["msg"] for line in lines] == ["this one"]


def test_unopenable_output_raises(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="No such file"):
        start_logging(LogConfig(logging.INFO, "json", (str(tmp_path / "no" / "x.log"),)))


def test_full_file_is_rotated_and_surplus_files_are_removed(tmp_path: Path) -> None:
    path = tmp_path / "kv.log"
    rotation = Rotation(max_bytes=400, max_age_s=0.0, max_backups=2, local_time=False)
    writer = start_logging(LogConfig(logging.INFO, "json", (str(path),), rotation))
    for number in range(20):
        logging.getLogger("kvstore.x").info("event number %d", number)
    writer.stop()
    files = sorted(tmp_path.iterdir())
    assert len(files) == 3
    assert all(file.stat().st_size <= 400 for file in files)
    assert json.loads(path.read_text().splitlines()[-1])["msg"] == "event number 19"


def test_link_is_kept_and_its_target_is_rotated(tmp_path: Path) -> None:
    link, target = tmp_path / "link.log", tmp_path / "kv.log"
    link.symlink_to(target)
    rotation = Rotation(max_bytes=400, max_age_s=0.0, max_backups=2, local_time=False)
    writer = start_logging(LogConfig(logging.INFO, "json", (str(link),), rotation))
    for number in range(20):
        logging.getLogger("kvstore.x").info("event number %d", number)
    writer.stop()
    assert link.is_symlink()
    assert len(list(tmp_path.glob("kv-*.log"))) == 2
    assert "event number 19" in target.read_text()


def test_pipe_is_never_rotated(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    try:
        rotation = Rotation(max_bytes=100, max_age_s=0.0, max_backups=0, local_time=False)
        writer = start_logging(LogConfig(logging.INFO, "json", (str(pipe),), rotation))
        for number in range(5):
            logging.getLogger("kvstore.x").info("event number %d", number)
        writer.stop()
        assert len(os.read(reader, 10_000).splitlines()) == 5
        assert list(tmp_path.iterdir()) == [pipe]
    finally:
        os.close(reader)


def test_expired_rotated_files_are_removed(tmp_path: Path) -> None:
    path = tmp_path / "kv.log"
    old = tmp_path / "kv-2001-01-01T00-00-00.000000.log"
    old.write_text("old")
    os.utime(old, (1, 1))
    rotation = Rotation(max_bytes=100, max_age_s=60.0, max_backups=0, local_time=True)
    writer = start_logging(LogConfig(logging.INFO, "console", (str(path),), rotation))
    for _ in range(4):
        logging.getLogger("kvstore.x").info("a line of some length, more than a few words")
    writer.stop()
    assert not old.exists()
    assert len(list(tmp_path.iterdir())) > 1


def test_rotation_leaves_unrelated_files(tmp_path: Path) -> None:
    others = [tmp_path / "kv-2.log", tmp_path / "kv-agent.log"]
    for each in others:
        each.write_text("an unrelated file")
        os.utime(each, (1, 1))
    rotation = Rotation(max_bytes=100, max_age_s=60.0, max_backups=1, local_time=False)
    writer = start_logging(LogConfig(logging.INFO, "json", (str(tmp_path / "kv.log"),), rotation))
    for number in range(5):
        logging.getLogger("kvstore.x").info("event number %d", number)
    writer.stop()
    assert all(each.exists() for each in others)
    assert len(list(tmp_path.iterdir())) == 4


@pytest.mark.parametrize("removed", [True, False])
def test_logging_continues_if_rotation_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, removed: bool
) -> None:
    def refuse(_path: Path, _target: Path) -> None:
        raise PermissionError("this directory is not ours")

    path = tmp_path / "kv.log"
    rotation = Rotation(max_bytes=400, max_age_s=0.0, max_backups=0, local_time=False)
    writer = start_logging(LogConfig(logging.INFO, "json", (str(path),), rotation))
    if removed:
        path.unlink()
    else:
        monkeypatch.setattr(Path, "rename", refuse)
    for number in range(20):
        logging.getLogger("kvstore.x").info("event number %d", number)
    writer.stop()
    content = path.read_text()
    assert "event number 19" in content
    assert (
        removed
        or "cannot rotate the log file, continuing with the current one: this directory" in content
    )


@contextmanager
def stalled_writer(received: bytearray, *other_outputs: IO[str]) -> Iterator[LogWriter]:
    """Yields a writer whose first output is a pipe that is read into `received` only on exit."""
    reading, writing = os.pipe()

    def drain() -> None:
        while chunk := os.read(reading, 1 << 20):
            received.extend(chunk)
        os.close(reading)

    reader = threading.Thread(target=drain)
    with os.fdopen(writing, "w") as stalled:
        writer = LogWriter([stalled, *other_outputs], JsonFormatter())
        try:
            yield writer
        finally:
            # Closing the file waits for the blocked write, and no signal interrupts that wait.
            reader.start()
            writer.stop(wait_s=10)
    reader.join(10)


@pytest.mark.integration
def test_stalled_reader_never_blocks_the_caller() -> None:
    received = bytearray()
    with stalled_writer(received) as writer:
        for _ in range(QUEUE_RECORDS + 2_000):
            writer.emit(record("x" * 50))
        writer.stop(wait_s=0.05)  # times out, because the pipe is not being read
    lines = received.decode().splitlines()
    assert sum("log records were dropped" in line for line in lines) >= 1
    assert QUEUE_RECORDS <= len(lines) < QUEUE_RECORDS + 2_000


def test_blocked_output_does_not_affect_the_others(tmp_path: Path) -> None:
    path = tmp_path / "sound.log"
    with path.open("w") as sound, stalled_writer(bytearray(), sound) as writer:
        for _ in range(2_000):
            writer.emit(record("x" * 50))
        writer.stop(wait_s=0.05)  # times out, because the pipe is not being read
        until(lambda: len(path.read_text().splitlines()) == 2_000)


def test_moved_file_is_reopened(tmp_path: Path) -> None:
    path, moved = tmp_path / "server.log", tmp_path / "server.log.1"
    log = start_logging(LogConfig(logging.INFO, "json", (str(path),)))
    logging.getLogger("kvstore.x").info("one")
    until(path.read_text)
    path.rename(moved)
    log.reopen()
    logging.getLogger("kvstore.x").info("two")
    log.stop()
    assert ("one" in moved.read_text(), "two" in moved.read_text()) == (True, False)
    assert "two" in path.read_text()


PROGRAM = """
import logging, sys, warnings
from kvstore.server.logging import LogConfig, start_logging
writer = start_logging(LogConfig(getattr(logging, sys.argv[1]), "json", ("stderr",)))
warnings.warn("Country names should be 2 characters")
logging.getLogger().warning("the end")
writer.stop()
"""


@pytest.mark.parametrize(("level", "lines"), [("INFO", 1), ("DEBUG", 2)])
def test_python_warnings_are_logged_only_at_debug_level(level: str, lines: int) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, level], capture_output=True, text=True, env=on_path()
    )
    said = [json.loads(line)["msg"] for line in done.stderr.splitlines()]
    assert (len(said), said[-1]) == (lines, "the end"), done.stderr
