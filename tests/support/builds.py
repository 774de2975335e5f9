"""Selects the build under test: the sources, or the compiled build with KVSTORE_BUILD=compiled."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
from pathlib import Path

__all__ = ("BUILDS", "ROOT", "adopt", "choose", "chosen", "environment", "keep_source", "on_path")

ROOT = Path(__file__).resolve().parents[2]
COMPILED = ROOT / "build" / "compiled"
BUILDS = ("compiled", "source")
VARIABLE = "KVSTORE_BUILD"


def chosen() -> str:
    """Returns the selected entry of BUILDS, "source" by default."""
    return os.environ.get(VARIABLE) or "source"


def on_path() -> dict[str, str]:
    """Returns the environment variables that make a Python process import the selected build."""
    if chosen() == "source":
        return {"PYTHONPATH": str(ROOT)}
    # Without PYTHONSAFEPATH, `python -m` in the project directory would import the sources.
    return {"PYTHONPATH": f"{COMPILED}{os.pathsep}{ROOT}", "PYTHONSAFEPATH": "1"}


def environment(**more: str) -> dict[str, str]:
    """Returns this process's environment plus the build's variables and `more`."""
    return {**os.environ, **on_path(), **more}


def choose(build: str) -> None:
    """Selects the build for servers started from now on. Raises ValueError if it is missing."""
    if build not in BUILDS:
        raise ValueError(f"{VARIABLE}={build}: expected {' or '.join(BUILDS)}")
    check = [ROOT / "scripts" / "compile", "--check"]
    if build == "compiled" and subprocess.run(check, check=False).returncode != 0:
        raise ValueError("the compiled build is missing or out of date: run `make compiled`")
    os.environ[VARIABLE] = build


def adopt() -> None:
    """Makes this process and its children use the selected build.

    Must be called before any project module is imported.
    """
    os.environ.update(on_path())
    if chosen() == "compiled":
        sys.path.insert(0, str(COMPILED))
        # Import now, because pytest later moves the project directory to the front of the path.
        for package in ("raft", "kvstore"):
            importlib.import_module(package)


def keep_source(package: str) -> None:
    """Imports one package from source regardless of the selected build.

    Must be called before the package is imported. No compiled module may import it.
    """
    if chosen() == "compiled":
        loaded = [name for name in sys.modules if name.startswith(f"{package}.")]
        if any(not str(sys.modules[name].__file__).endswith(".py") for name in loaded):
            raise RuntimeError(
                f"{package} was already imported from the compiled build: run these tests "
                "separately"
            )
        importlib.import_module(package).__path__ = [str(ROOT.joinpath(*package.split(".")))]
