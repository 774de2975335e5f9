"""Renders Jinja2 templates to files, replacing them atomically where possible.

Templates are sandboxed, because their author may not be trusted to run commands as this user. They
can read only their variables and other templates in their directory. Undefined names are errors,
because a configuration without its servers is worse than a stale one.
"""

from __future__ import annotations

import errno
import os
import secrets
import stat
import sys
from collections.abc import Mapping, Sequence
from io import FileIO
from pathlib import Path
from traceback import walk_tb
from typing import Final

from jinja2 import FileSystemLoader, StrictUndefined, TemplateError
from jinja2.sandbox import ImmutableSandboxedEnvironment

from kvstore.agent.on_change.instance_data import InstanceData
from kvstore.agent.on_change.settings import ServiceArgument
from kvstore.base.atomic_files import create_new, replacing, sync_file

TEMPLATE_BYTES_MAX: Final = 1024**2

_NEW_FILE: Final = 0o644
_CANNOT_REPLACE: Final = (errno.EBUSY, errno.EROFS, errno.EACCES, errno.EPERM)
"""Errors that prevent an atomic replacement.

The file may be a Docker bind mount (EBUSY), its directory may be read-only (EROFS) or owned by
another user (EACCES), or preserving its owner may require root (EPERM).
"""


class BadTemplateError(Exception):
    """A template cannot be loaded or rendered. The message includes the file and line."""


class TemplateFile:
    """A template and its output file."""

    def __init__(self, source: Path, out: Path | None) -> None:
        """If `out` is None, the output goes to stdout. Raises BadTemplateError or OSError."""
        if (size := source.stat().st_size) > TEMPLATE_BYTES_MAX:
            raise BadTemplateError(
                f"{source} is too large: {size} bytes (maximum {TEMPLATE_BYTES_MAX})"
            )
        if out is not None and out.exists() and not out.is_file():
            raise BadTemplateError(f"{out} is not a regular file")
        self.source = source
        self.out = out
        environment = ImmutableSandboxedEnvironment(
            loader=FileSystemLoader(source.parent, encoding="utf-8-sig"),
            undefined=StrictUndefined,
            trim_blocks=True,
            lstrip_blocks=True,
            keep_trailing_newline=True,
            autoescape=False,  # the result is not HTML
        )
        try:
            self._template = environment.get_template(source.name)
        except (TemplateError, UnicodeDecodeError) as error:
            raise self._bad(error) from None

    def render(self, services: Mapping[ServiceArgument, Sequence[InstanceData]]) -> bool:
        """Renders the template. Returns False if the file is unchanged. Raises BadTemplateError or
        OSError."""
        try:
            text = self._template.render(
                services={service.text: instances for service, instances in services.items()},
                instances=[each for instances in services.values() for each in instances],
            )
        except Exception as error:  # an expression in the template may raise anything
            raise self._bad(error) from None
        content = text.encode("utf-8", "replace")
        if self.out is None:
            sys.stdout.buffer.write(content)
            sys.stdout.buffer.flush()
            return True
        return replace_file(self.out, content)

    def _bad(self, error: Exception) -> BadTemplateError:
        line = getattr(error, "lineno", None) or _line_in(error, str(self.source))
        location = f"{self.source}:{line}" if line else str(self.source)
        return BadTemplateError(f"{location}: {error}")


def _line_in(error: Exception, file: str) -> int:
    """Returns the template line at which an expression failed, which Jinja2 adds to the
    traceback."""
    lines = [
        line for frame, line in walk_tb(error.__traceback__) if frame.f_code.co_filename == file
    ]
    return lines[-1] if lines else 0


def replace_file(path: Path, content: bytes) -> bool:
    """Writes a file, preserving its mode and owner. Returns False if the content is unchanged.

    The update is atomic unless the file can only be written in place. Symbolic links are followed,
    not replaced. Raises OSError.
    """
    path = path.resolve()
    try:
        before, old = path.stat(), path.read_bytes()
    except FileNotFoundError:
        _replace(path, content, None)
        return True
    if old == content:
        return False
    try:
        _replace(path, content, before)
    except OSError as error:
        if error.errno not in _CANNOT_REPLACE:
            raise
        _overwrite(path, content, old)
    return True


def _replace(path: Path, content: bytes, before: os.stat_result | None) -> None:
    """Atomically replaces the file, whose current metadata is `before`.

    The temporary name starts with a dot, so that servers that load a whole directory ignore it.
    """
    # Use a random name, because another process may be writing the same file.
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}.new")
    with replacing(path, create_new(temporary, _NEW_FILE if before is None else 0o600)) as file:
        if before is not None:
            own = os.fstat(file.fileno())
            if (own.st_uid, own.st_gid) != (before.st_uid, before.st_gid):
                os.fchown(file.fileno(), before.st_uid, before.st_gid)
            os.fchmod(file.fileno(), stat.S_IMODE(before.st_mode))
        file.write(content)
        sync_file(file)


def _overwrite(path: Path, content: bytes, old: bytes) -> None:
    """Overwrites the file in place, as a fallback for when it cannot be replaced.

    A reader may see partial content, and a crash may leave it that way. The next start repairs
    that, because it compares the whole content and always runs the command.
    """
    with path.open("r+b", buffering=0) as file:
        try:
            _write_all(file, content)
        except OSError:  # on a full disk, the old content's blocks are still allocated
            _write_all(file, old)
            raise


def _write_all(file: FileIO, content: bytes) -> None:
    file.seek(0)
    rest = memoryview(content)
    while rest:
        rest = rest[file.write(rest) :]
    file.truncate()  # last, so that the old blocks stay allocated until the write succeeds
    os.fsync(file.fileno())
