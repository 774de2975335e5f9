"""Server logging: one JSON object or console line per event, written outside the event loop.

Each output has its own thread and bounded queue, so neither a slow reader of stderr nor a stalled
disk can block the server. When a queue is full, records are dropped and their number is logged.
Every item in `extra` becomes a separate field. The values of keys are never logged.
"""

from __future__ import annotations

import json
import logging
import queue
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import IO

from kvstore.base.log_rotation import rotate_log
from kvstore.base.sanitize import escape_unprintable

LEVELS: Mapping[str, int] = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warn": logging.WARNING,
    "error": logging.ERROR,
    "panic": logging.CRITICAL,
    "fatal": logging.CRITICAL,
}

QUEUE_RECORDS = 10_000
"""The queue length per output. Further records are dropped and counted."""
STOP_WAIT_S = 2.0
"""The timeout for flushing the queues when the process exits."""

_STANDARD_ATTRIBUTES = frozenset(vars(logging.LogRecord("", 0, "", 0, "", (), None))) | {
    "message",
    "asctime",
    "taskName",
}
_LEVEL_NAMES = {
    logging.DEBUG: "debug",
    logging.INFO: "info",
    logging.WARNING: "warn",
    logging.ERROR: "error",
    logging.CRITICAL: "fatal",
}


@dataclass(frozen=True, slots=True)
class Rotation:
    """Log rotation settings. A retention limit of 0 keeps all rotated files."""

    max_bytes: int
    max_age_s: float
    max_backups: int
    local_time: bool


@dataclass(frozen=True, slots=True)
class LogConfig:
    """The log level, format and outputs (`stderr`, `stdout` or file paths)."""

    level: int
    format: str
    outputs: tuple[str, ...]
    rotation: Rotation | None = None


def _fields(record: logging.LogRecord) -> dict[str, object]:
    return {name: value for name, value in vars(record).items() if name not in _STANDARD_ATTRIBUTES}


def _level(record: logging.LogRecord) -> str:
    return _LEVEL_NAMES.get(record.levelno, record.levelname.lower())


class JsonFormatter(logging.Formatter):
    """Formats records like etcd: level, ts, caller and msg, followed by the event's own fields."""

    def format(self, record: logging.LogRecord) -> str:
        when = datetime.fromtimestamp(record.created, UTC)
        line: dict[str, object] = {
            "level": _level(record),
            "ts": when.strftime("%Y-%m-%dT%H:%M:%S.%f") + "Z",
            "caller": f"{record.name.removeprefix('kvstore.')}/{record.filename}:{record.lineno}",
            "msg": record.getMessage(),
        }
        line.update(_fields(record))
        if record.exc_info and not record.exc_text:
            record.exc_text = self.formatException(record.exc_info)
        if record.exc_text:
            line["error"] = record.exc_text
        text = json.dumps(line, default=str, ensure_ascii=False)
        # JSON escapes the ASCII control characters. If other non-printable characters remain,
        # escape all non-ASCII characters.
        return text if text.isprintable() else json.dumps(line, default=str)


class ConsoleFormatter(logging.Formatter):
    """Formats the time, level, message and fields on one line.

    Tracebacks are indented, so that client-supplied text in them cannot pass for a log line.
    """

    def format(self, record: logging.LogRecord) -> str:
        when = time.strftime("%H:%M:%S", time.localtime(record.created))
        message = escape_unprintable(record.getMessage())
        parts = [f"{when}.{int(record.msecs):03d} {_level(record):5} {message}"]
        parts += [
            f"{name}={escape_unprintable(str(value))}" for name, value in _fields(record).items()
        ]
        if record.exc_info and not record.exc_text:
            record.exc_text = self.formatException(record.exc_info)
        text = "  ".join(parts)
        trace = (record.exc_text or "").splitlines()
        return "".join((text, *(f"\n    {escape_unprintable(row)}" for row in trace)))


class _File:
    """A log file that is rotated by renaming it with a timestamp."""

    def __init__(self, path: Path, rotation: Rotation | None) -> None:
        self._path = path
        self._file = path.open("a", encoding="utf-8")
        # Pipes and devices must not be rotated.
        self._rotation = rotation if path.is_file() else None
        self._size_bytes = path.stat().st_size
        self.rotation_error = ""
        """The error of the last failed rotation. Cleared once it has been logged."""

    def write(self, text: str) -> None:
        size = len(text.encode("utf-8", "backslashreplace"))
        rotation = self._rotation
        if rotation and self._size_bytes and self._size_bytes + size > rotation.max_bytes:
            self._rotate(rotation)
        self._file.write(text)
        self._size_bytes += size

    def flush(self) -> None:
        self._file.flush()

    def reopen(self) -> None:
        """Reopens the path, in case the file was moved. On failure the old file stays in use."""
        reopened = self._path.open("a", encoding="utf-8")
        self._file.close()
        self._file = reopened
        self._size_bytes = self._path.stat().st_size

    def _rotate(self, rotation: Rotation) -> None:
        """Renames the full file and opens a new one.

        On failure the old file stays in use, and rotation is retried after another `max_bytes`.
        """
        self._size_bytes = 0
        try:
            rotate_log(
                self._path,
                self.reopen,
                max_backups=rotation.max_backups,
                max_age_s=rotation.max_age_s,
                local_time=rotation.local_time,
            )
        except OSError as error:
            self.rotation_error = (
                f"cannot rotate the log file, continuing with the current one: {error}"
            )


def _own_record(text: str) -> logging.LogRecord:
    return logging.LogRecord(__name__, logging.WARNING, __file__, 0, text, None, None)


class _OutputWriter:
    """One output with its writer thread, so that a blocked output does not affect the others."""

    def __init__(self, output: IO[str] | _File, formatter: logging.Formatter) -> None:
        self._output = output
        self._formatter = formatter
        self._queue: queue.Queue[logging.LogRecord | None] = queue.Queue(QUEUE_RECORDS)
        self._dropped = 0
        self._reopen = False
        self._thread = threading.Thread(target=self._work, name="log-writer", daemon=True)
        self._thread.start()

    def put(self, record: logging.LogRecord) -> None:
        """Queues a record, or counts it as dropped if the queue is full."""
        try:
            self._queue.put_nowait(record)
        except queue.Full:
            self._dropped += 1

    def reopen(self) -> None:
        """Reopens the log file before the next record is written."""
        self._reopen = True

    def stop(self, deadline: float) -> None:
        """Flushes the queue, waiting no longer than `deadline`."""
        try:
            self._queue.put(None, timeout=max(0.0, deadline - time.monotonic()))
        except queue.Full:
            return
        self._thread.join(max(0.0, deadline - time.monotonic()))

    def _work(self) -> None:
        while (record := self._queue.get()) is not None:
            if self._reopen:
                self._reopen = False
                self._reopen_file()
            self._write(record)
            if self._dropped:
                dropped, self._dropped = self._dropped, 0
                text = f"{dropped} log records were dropped because the output is too slow"
                self._write(_own_record(text))

    def _reopen_file(self) -> None:
        if isinstance(self._output, _File):
            try:
                self._output.reopen()
            except OSError as error:
                text = f"cannot reopen the log file, continuing with the current one: {error}"
                self._write(_own_record(text))

    def _write(self, record: logging.LogRecord) -> None:
        try:
            line = self._formatter.format(record) + "\n"
        except Exception as error:  # a formatting error must not kill the thread
            line = f"unprintable log record from {record.name}: {error!r}\n"
        output = self._output
        try:
            output.write(line)
            output.flush()
        except OSError, ValueError:
            # There is nowhere to report this. The other outputs still receive the record.
            return
        if isinstance(output, _File) and output.rotation_error:
            text, output.rotation_error = output.rotation_error, ""
            self._write(_own_record(text))


class LogWriter(logging.Handler):
    """The root logger's handler, which passes records to the writer threads."""

    def __init__(self, outputs: Sequence[IO[str] | _File], formatter: logging.Formatter) -> None:
        super().__init__()
        self._writers = [_OutputWriter(output, formatter) for output in outputs]

    def emit(self, record: logging.LogRecord) -> None:
        # Format the message now, because its arguments may change before it is written.
        record.msg = record.getMessage()
        record.args = None
        for writer in self._writers:
            writer.put(record)

    def reopen(self) -> None:
        """Reopens the log files before the next record, for external log rotation."""
        for writer in self._writers:
            writer.reopen()

    def stop(self, wait_s: float = STOP_WAIT_S) -> None:
        """Flushes the queues, waiting at most `wait_s` seconds."""
        deadline = time.monotonic() + wait_s
        for writer in self._writers:
            writer.stop(deadline)


def start_logging(config: LogConfig) -> LogWriter:
    """Directs all logging to the configured outputs. Raises OSError if a file cannot be opened."""
    streams: dict[str, IO[str]] = {"stderr": sys.stderr, "stdout": sys.stdout}
    outputs = [
        streams[name] if name in streams else _File(Path(name), config.rotation)
        for name in config.outputs
    ]
    formatter = JsonFormatter() if config.format == "json" else ConsoleFormatter()
    writer = LogWriter(outputs, formatter)
    logging.basicConfig(level=config.level, handlers=[writer], force=True)
    # Python warnings would go to stderr as non-JSON lines, and are irrelevant to operators.
    logging.captureWarnings(True)
    logging.getLogger("py.warnings").setLevel(
        logging.ERROR if config.level > logging.DEBUG else logging.DEBUG
    )
    if config.level < logging.INFO:
        logging.getLogger("asyncio").setLevel(logging.INFO)
    return writer
