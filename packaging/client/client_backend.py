"""The build backend of kvstore-client: setuptools, run on a copy of the client's source.

The copy holds the public packages and every module that they import, so no list of internal modules
needs maintenance. A source archive already is such a copy. Files are copied unchanged, so that
installing the client over the same version of kvstore changes nothing.
"""

from __future__ import annotations

import ast
import shutil
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from typing import Any

from setuptools import build_meta

HERE = Path(__file__).resolve().parent
PUBLIC = ("kvstore.client", "kvstore.integrations", "kvstore.errors", "kvstore.pb")


def imports_of(path: Path) -> Iterator[str]:
    """Yields the dotted names that a file imports, also inside functions."""
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def client_modules(root: Path) -> dict[str, Path]:
    """Returns the files of the public packages and of the modules that they need, by module."""
    sources = {
        ".".join(path.relative_to(root).with_suffix("").parts).removesuffix(".__init__"): path
        for path in (root / "kvstore").rglob("*.py")
    }
    needed: dict[str, Path] = {}
    pending = [name for name in sources if ".".join(name.split(".")[:2]) in PUBLIC]
    while pending:
        name = pending.pop()
        if name.startswith("kvstore") and name not in needed:
            pending.append(name.rpartition(".")[0])
            if name in sources:
                needed[name] = sources[name]
                pending += imports_of(sources[name])
    return needed


def copy_source(root: Path, target: Path) -> None:
    """Copies the client's part of the checkout `root` into the directory `target`."""
    data = [root / name for name in ("LICENSE", "kvstore/py.typed")]
    for path in (*client_modules(root).values(), *data, *root.glob("kvstore/pb/*.pyi")):
        copy = target / path.relative_to(root)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, copy)


@contextmanager
def _in_source() -> Iterator[None]:
    """Changes to a directory with the project files and the client's source."""
    if (HERE / "PKG-INFO").exists():  # an unpacked source archive
        yield
        return
    with tempfile.TemporaryDirectory() as directory, chdir(directory):
        for name in ("pyproject.toml", "README.md", "MANIFEST.in", "client_backend.py"):
            shutil.copyfile(HERE / name, name)
        copy_source(HERE.parents[1], Path(directory))
        yield


def build_wheel(
    wheel_directory: str, config_settings: Any = None, metadata_directory: str | None = None
) -> str:
    """Builds the pure Python wheel."""
    output = str(Path(wheel_directory).resolve())
    with _in_source():
        return build_meta.build_wheel(output, config_settings)


def build_sdist(sdist_directory: str, config_settings: Any = None) -> str:
    """Builds a source archive that needs no checkout, and does not name the user who built it."""
    output = Path(sdist_directory).resolve()
    output.mkdir(parents=True, exist_ok=True)
    with _in_source(), tempfile.TemporaryDirectory() as scratch:
        name = build_meta.build_sdist(scratch, config_settings)
        with (
            tarfile.open(Path(scratch, name)) as source,
            tarfile.open(output / name, "w:gz") as target,
        ):
            for member in source:
                member.mode = 0o755 if member.isdir() else 0o644
                member.uid = member.gid = 0
                member.uname = member.gname = ""
                target.addfile(member, source.extractfile(member))
    return name
