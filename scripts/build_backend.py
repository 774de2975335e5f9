"""The build backend: setuptools, plus mypyc if KVSTORE_COMPILE=1 is set."""

from __future__ import annotations

import io
import os
import re
import shlex
import shutil
import signal
import sys
import sysconfig
import tarfile
from pathlib import Path
from typing import Any

from setuptools import build_meta
from setuptools.build_meta import (
    build_editable,
    get_requires_for_build_editable,
    get_requires_for_build_sdist,
    prepare_metadata_for_build_editable,
    prepare_metadata_for_build_wheel,
)

__all__ = (
    "build_editable",
    "build_sdist",
    "build_wheel",
    "get_requires_for_build_editable",
    "get_requires_for_build_sdist",
    "get_requires_for_build_wheel",
    "prepare_metadata_for_build_editable",
    "prepare_metadata_for_build_wheel",
)

PINS = Path(__file__).resolve().parents[1] / "requirements-build.lock"


def should_compile() -> bool:
    """Returns whether to compile. Exits if KVSTORE_COMPILE is invalid or a tool is missing."""
    requested = os.environ.get("KVSTORE_COMPILE", "")
    if requested not in ("", "0", "1"):
        sys.exit(f"invalid KVSTORE_COMPILE={requested}: use 0 for pure Python or 1 to compile")
    if requested != "1":
        return False
    # Without these checks, the build would fail only after mypyc has generated all C files.
    remedy = "or unset KVSTORE_COMPILE for pure Python"
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")[0]
    if shutil.which(compiler) is None:
        sys.exit(f"cannot find the C compiler {compiler}: install it, {remedy}")
    if not (header := Path(sysconfig.get_path("include"), "Python.h")).exists():
        sys.exit(f"cannot find {header}: install Python's headers, {remedy}")
    return True


def build_sdist(sdist_directory: str, config_settings: Any = None) -> str:
    """Builds a source archive whose modes and owners do not depend on those of the checkout."""
    name = build_meta.build_sdist(sdist_directory, config_settings)
    path = Path(sdist_directory, name)
    original = io.BytesIO(path.read_bytes())
    with tarfile.open(fileobj=original) as source, tarfile.open(path, "w:gz") as target:
        for member in source:
            member.mode = 0o755 if member.mode & 0o100 else 0o644
            member.uid = member.gid = 0
            member.uname = member.gname = ""
            target.addfile(member, source.extractfile(member))
    return name


def get_requires_for_build_wheel(config_settings: Any = None) -> list[str]:
    """Returns mypyc's packages if the build needs them."""
    if not should_compile():
        return []
    return re.findall(r"^[\w-]+==[\d.]+", PINS.read_text(), re.MULTILINE)


def build_wheel(
    wheel_directory: str, config_settings: Any = None, metadata_directory: str | None = None
) -> str:
    """Builds a pure Python wheel, or a compiled one with KVSTORE_COMPILE=1."""
    # Exit immediately on Ctrl-C. After a KeyboardInterrupt, the threads would compile the
    # remaining files.
    if should_compile() and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    return build_meta.build_wheel(wheel_directory, config_settings, metadata_directory)
