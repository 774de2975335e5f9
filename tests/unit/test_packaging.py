"""Tests for the build: pinned dependencies, when it compiles, and the package description."""

from __future__ import annotations

import importlib.util
import os
import re
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path
from types import ModuleType

import pytest

import kvstore
from kvstore.base.versions import build_id, version_text
from tests.support import commits

ROOT = Path(__file__).resolve().parents[2]


def load(path: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location(f"loaded_{Path(path).stem}", ROOT / path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture
def backend(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> ModuleType:
    """Returns the build backend, patched so that the host appears able to compile."""
    module = load("scripts/build_backend.py")
    (tmp_path / "Python.h").touch()
    monkeypatch.setenv("KVSTORE_COMPILE", "1")
    monkeypatch.setenv("CC", f"{sys.executable} -pthread")
    monkeypatch.setattr(module.sysconfig, "get_path", lambda _: str(tmp_path))
    return module


def test_build_dependencies_are_pinned(backend: ModuleType) -> None:
    pins = backend.get_requires_for_build_wheel()
    assert all(re.fullmatch(r"[\w-]+==[\d.]+", pin) for pin in pins)
    assert {"mypy", "types-protobuf"} <= {pin.partition("==")[0] for pin in pins}
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    (setuptools,) = project["build-system"]["requires"]
    assert f"{setuptools} " in (ROOT / "requirements-dev.lock").read_text()


def test_dependencies_of_the_previous_release_are_locked() -> None:
    """The upgrade tests run that version in the development environment."""
    commit = commits.PREVIOUS_RELEASE
    command = ["git", "show", f"{commit}:pyproject.toml"]
    with commits.in_history(commit):
        shown = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    needed = tomllib.loads(shown.stdout)["project"]["dependencies"]
    locks = "".join((ROOT / f"requirements-{kind}.lock").read_text() for kind in ("build", "dev"))
    locked = re.findall(r"(?m)^([\w.-]+)==", locks)
    needed = [each for each in needed if "python_version < '3.14'" not in each]
    names = {re.split(r"[^\w.-]", each)[0].lower().replace(".", "-") for each in needed}
    assert names <= {*locked}


def test_all_locked_requirements_have_hashes() -> None:
    for lock in ROOT.glob("requirements-*.lock"):
        for entry in re.split(r"\n(?=\S)", lock.read_text().strip()):
            assert entry.startswith(("#", "-r ")) or "--hash=sha256:" in entry, entry


def test_compiling_without_its_tools_is_an_error(backend, monkeypatch, tmp_path):
    (tmp_path / "Python.h").unlink()
    with pytest.raises(SystemExit, match="install Python's headers, or unset KVSTORE_COMPILE"):
        backend.get_requires_for_build_wheel()
    monkeypatch.setenv("CC", "no-such-compiler -pthread")
    with pytest.raises(SystemExit, match="cannot find the C compiler no-such-compiler: install"):
        backend.get_requires_for_build_wheel()


def test_pure_python_needs_no_compiler(backend, monkeypatch):
    monkeypatch.setenv("CC", "no-such-compiler")
    monkeypatch.setenv("KVSTORE_COMPILE", "0")
    assert backend.get_requires_for_build_wheel() == []
    monkeypatch.delenv("KVSTORE_COMPILE")
    assert backend.get_requires_for_build_wheel() == []


@pytest.mark.parametrize("value", ["false", "yes", "2"])
def test_invalid_compile_variable_is_an_error(backend, monkeypatch, tmp_path, value):
    monkeypatch.setenv("KVSTORE_COMPILE", value)
    monkeypatch.chdir(tmp_path)
    for hook in (backend.get_requires_for_build_wheel, lambda: backend.build_wheel(str(tmp_path))):
        with pytest.raises(SystemExit, match=f"invalid KVSTORE_COMPILE={value}: use 0"):
            hook()


@pytest.mark.slow
def test_the_default_wheel_is_pure_python(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("KVSTORE_COMPILE", raising=False)
    source = tmp_path / "source"
    listed = subprocess.run(["git", "ls-files"], cwd=ROOT, capture_output=True, text=True)
    if listed.returncode != 0:
        pytest.skip("not a git checkout")
    for name in listed.stdout.splitlines():
        if (ROOT / name).is_file() and not name.startswith(("tests/", "docs/", "benchmarks/")):
            (source / name).parent.mkdir(parents=True, exist_ok=True)
            (source / name).write_bytes((ROOT / name).read_bytes())
    subprocess.run(
        [sys.executable, "-c", f"import build_backend as b; b.build_wheel({str(tmp_path)!r})"],
        cwd=source,
        env={**os.environ, "PYTHONPATH": "scripts"},
        check=True,
    )
    (wheel,) = tmp_path.glob("*.whl")
    assert wheel.name.endswith("-py3-none-any.whl")
    with zipfile.ZipFile(wheel) as packed:
        tops = {name.partition("/")[0] for name in packed.namelist()}
        assert tops == {"kvstore", "raft", f"kvstore-{kvstore.__version__}.dist-info"}
        assert not [name for name in packed.namelist() if name.endswith((".c", ".so", ".h"))]


def test_the_build_id_depends_only_on_the_sources(tmp_path, monkeypatch):
    def identify(directory, files):
        for name, text in files.items():
            (tmp_path / directory / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / directory / name).write_text(text)
        monkeypatch.setattr(kvstore, "__file__", str(tmp_path / directory / "kvstore/__init__.py"))
        return build_id.__wrapped__()

    sources = {"kvstore/store/a.py": "a = 1", "raft/b.py": "b = 1"}
    assert build_id() in version_text()
    original = identify("checkout", sources)
    assert identify("installed", {**sources, "raft/b.so": "x", "other/c.py": "c"}) == original
    for name in sources:
        assert identify("changed", {**sources, name: "changed"}) != original


def test_the_chart_has_the_version_of_the_package():
    chart = (ROOT / "deploy/helm/kvstore/Chart.yaml").read_text()
    assert (
        re.findall(r'(?m)^(?:version|appVersion): "?([\w.]+)', chart) == [kvstore.__version__] * 2
    )


def test_the_changelog_starts_with_the_version_of_the_package():
    versions = re.findall(r"(?m)^## (\S+)", (ROOT / "CHANGELOG.md").read_text())
    assert versions[0] == kvstore.__version__


def test_long_description_has_no_relative_links(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    text = load("setup.py").long_description()
    readme = (ROOT / "README.md").read_text()
    assert "](docs/" in readme
    assert [to for to in re.findall(r"\]\(([^)]*)\)", text) if not to.startswith("http")] == []
    assert "The Python client also" in text
    assert text.count("\n") == readme.count("\n")


def test_development_lock_has_every_runtime_package() -> None:
    run, dev, build = (
        set(re.findall(r"(?m)^([\w.-]+)==", (ROOT / f"requirements-{each}.lock").read_text()))
        for each in ("run", "dev", "build")
    )
    assert run and run <= dev | build  # the development lock includes the build lock
