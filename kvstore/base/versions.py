"""The version of kvstore, and the version of the etcd protocol that it implements."""

from __future__ import annotations

import platform
from functools import cache
from importlib.util import find_spec
from pathlib import Path

import kvstore
from kvstore import __version__

PROTOCOL_VERSION = "3.6.0"
"""Reported by Status and /version. Clients use it to detect supported features."""


def build() -> str:
    """Returns `compiled` if the hot-path modules are C extensions, otherwise `source`."""
    core = find_spec("raft.core")
    return "source" if core and str(core.origin).endswith(".py") else "compiled"


@cache
def build_id() -> str:
    """Returns the version and a hash of the sources, as they were at the first call."""
    from hashlib import sha256

    root, digest = Path(kvstore.__file__).parents[1], sha256()
    for path in sorted(each for top in ("kvstore", "raft") for each in root.glob(f"{top}/**/*.py")):
        digest.update(path.read_bytes())
    return f"{__version__}+{digest.hexdigest()[:12]}"


def version_text() -> str:
    """Returns the output of `--version`, in etcd's format."""
    return "\n".join(
        (
            f"kvstore Version: {__version__}",
            f"etcd Protocol Version: {PROTOCOL_VERSION}",
            f"etcd Version: {PROTOCOL_VERSION}",  # the line that scripts for etcd look for
            f"Build ID: {build_id()}",
            f"Python Version: {platform.python_version()}",
            f"Build: {build()}",
            f"OS/Arch: {platform.system().lower()}/{platform.machine()}",
        )
    )
