"""The build backend: setuptools, plus mypyc unless KVSTORE_COMPILE=0 is set.

If compilation is not possible, the package is pure Python and `kvstore --version` gives the reason.
"""

from __future__ import annotations

import io
import os
import platform
import re
import shlex
import shutil
import signal
import sys
import sysconfig
import tarfile
import traceback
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
ARCHITECTURES = ("x86_64", "aarch64", "arm64")
"""The architectures for which mypyc's packages have Linux and macOS wheels."""
NEWEST_PYTHON = (3, 14)
"""The newest Python version for which they have wheels."""
NOTICE = """
Compiling kvstore, which takes about seven minutes on a slow two-core host.
The compiled build handles 20 to 40% more key-value requests and registrations.
To skip this, press Ctrl-C and run the command again with KVSTORE_COMPILE=0.
"""


def why_plain() -> str:
    """Returns why compilation is not possible, or an empty string if it is."""
    requested = os.environ.get("KVSTORE_COMPILE", "")
    if requested not in ("", "0", "1"):
        sys.exit(f"invalid KVSTORE_COMPILE={requested}: use 0 for pure Python or 1 to compile")
    if requested == "0":
        return "built with KVSTORE_COMPILE=0"
    if (
        platform.python_implementation() != "CPython"
        or sys.version_info[:2] > NEWEST_PYTHON
        or sys.platform not in ("linux", "darwin")
        or platform.machine() not in ARCHITECTURES
    ):
        return "this platform or Python version is not supported by the compiler"
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")
    if shutil.which(compiler[0]) is None:
        return "no C compiler was found"
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        return "Python's headers were not found"
    return ""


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
    """Returns mypyc's packages if compilation is possible."""
    if why_plain():
        return []
    return re.findall(r"^[\w-]+==[\d.]+", PINS.read_text(), re.MULTILINE)


def show_notice() -> None:
    """Prints `NOTICE` on the terminal if there is one, because installers hide a build's output."""
    try:
        with open("/dev/tty", "r+b", buffering=0) as terminal:
            terminal.write(NOTICE.encode())
    except OSError:
        sys.stderr.write(NOTICE)


def build_wheel(
    wheel_directory: str, config_settings: Any = None, metadata_directory: str | None = None
) -> str:
    """Builds a compiled wheel, falling back to a pure Python wheel that records the reason."""
    reason = why_plain()
    if not reason:
        # Exit immediately on Ctrl-C. After a KeyboardInterrupt, the threads would compile the
        # remaining files, and setuptools would report an error that causes the fallback below.
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, signal.SIG_DFL)
        # The scripts that set the variable print their own notice.
        if not os.environ.get("KVSTORE_COMPILE"):
            show_notice()
        os.environ["KVSTORE_COMPILE"] = "1"  # for setup.py
        try:
            return build_meta.build_wheel(wheel_directory, config_settings, metadata_directory)
        except Exception, SystemExit:
            # Whatever the cause, a slower installation is better than none.
            traceback.print_exc()
            reason = "compiling failed; pip install -v shows why"
    os.environ["KVSTORE_PLAIN_BECAUSE"] = reason
    return build_meta.build_wheel(wheel_directory, config_settings, metadata_directory)
