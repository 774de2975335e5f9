"""Tests for the build: pinned dependencies, the pure Python fallback and the package
description."""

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
    monkeypatch.setenv("KVSTORE_PLAIN_BECAUSE", "")
    monkeypatch.setenv("CC", f"{sys.executable} -pthread")
    monkeypatch.setattr(module.sysconfig, "get_path", lambda _: str(tmp_path))
    monkeypatch.setattr(module.platform, "machine", lambda: "x86_64")
    return module


def test_build_dependencies_are_pinned(backend: ModuleType) -> None:
    assert backend.why_plain() == ""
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


def test_pure_python_build_reports_the_reason(
    backend: ModuleType, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "Python.h").unlink()
    assert backend.why_plain() == "Python's headers were not found"
    monkeypatch.setenv("CC", "no-such-compiler -pthread")
    assert backend.why_plain() == "no C compiler was found"
    monkeypatch.setattr(backend.platform, "machine", lambda: "s390x")
    assert backend.why_plain() == "this platform or Python version is not supported by the compiler"
    monkeypatch.setenv("KVSTORE_COMPILE", "0")
    assert backend.why_plain() == "built with KVSTORE_COMPILE=0"
    assert backend.get_requires_for_build_wheel() == []

    assert build_id() in version_text()
    monkeypatch.setattr(kvstore, "__file__", str(tmp_path / "__init__.py"))
    assert "(" not in version_text()
    (tmp_path / "why_plain.txt").write_text("no C compiler was found\n")
    assert re.search(r"^Build: \w+ \(no C compiler was found\)$", version_text(), re.M)


@pytest.mark.parametrize("value", ["false", "yes", "2"])
def test_invalid_compile_variable_is_an_error(backend, monkeypatch, tmp_path, value):
    monkeypatch.setenv("KVSTORE_COMPILE", value)
    monkeypatch.chdir(tmp_path)
    for hook in (backend.get_requires_for_build_wheel, lambda: backend.build_wheel(str(tmp_path))):
        with pytest.raises(SystemExit, match=f"invalid KVSTORE_COMPILE={value}: use 0"):
            hook()


@pytest.mark.slow
def test_compiler_failure_falls_back_to_pure_python(tmp_path: Path) -> None:
    """Runs the real backend with a C compiler that always fails."""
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
        env={**os.environ, "PYTHONPATH": "scripts", "KVSTORE_COMPILE": "1", "CC": "false"},
        check=True,
    )
    assert list(source.glob("build/c/*.c")), "the build failed before it reached the C compiler"
    (wheel,) = tmp_path.glob("*.whl")
    assert wheel.name.endswith("-py3-none-any.whl")
    with zipfile.ZipFile(wheel) as packed:
        assert (
            packed.read("kvstore/why_plain.txt") == b"compiling failed; pip install -v shows why\n"
        )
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
